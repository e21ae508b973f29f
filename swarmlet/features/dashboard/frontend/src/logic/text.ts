/** Searches, merges and parses lines of text. */

/** Return whether a text contains every word of a search, ignoring case. */
export function matchesSearch(text: string, search: string): boolean {
  const lowered = text.toLowerCase();
  return search
    .toLowerCase()
    .split(/\s+/)
    .every((word) => lowered.includes(word));
}

/** Return whether to show a log line. Live and archived logs share this, so that a search finds the same in both. */
export const matchesLine = (line: { stream: string; text: string }, search: string, onlyErrors: boolean) =>
  !(onlyErrors && line.stream === "stdout") && matchesSearch(stripEscapes(line.text), search);

/** Return an RE2 pattern for a search's longest word. RE2 cannot require several words in any order. */
export function buildWordPattern(search: string): string {
  const longest = search.split(/\s+/).sort((a, b) => b.length - a.length)[0];
  return longest ? `(?i)${longest.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")}` : "";
}

/** Remove terminal escape sequences, control characters and overrides of the text direction. */
export function stripEscapes(text: string): string {
  return text.replace(
    /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g,
    "",
  );
}

/** Merge log lines by time and keep the newest. Lines with the same time keep their order. */
export function mergeLines<Line extends { at: number }>(lines: Line[], added: Line[], limit: number): Line[] {
  return lines
    .concat(added)
    .sort((a, b) => a.at - b.at)
    .slice(-limit);
}

/** Split a command into words as a POSIX shell does, without expanding anything. Return null if a quote is open. */
export function splitWords(text: string): string[] | null {
  const word = /(?:'[^']*'|"(?:[^"\\]|\\.)*"|\\.|[^\s'"\\])+/g;
  if (text.replace(word, "").trim()) return null;
  const quoted = /'([^']*)'|"((?:[^"\\]|\\.)*)"|\\(.)/g;
  const unquote = (_all: string, single?: string, double?: string, escaped?: string) =>
    single ?? escaped ?? double!.replace(/\\(["\\])/g, "$1");
  return (text.match(word) ?? []).map((found) => found.replace(quoted, unquote));
}

/** Encode a text's UTF-8 bytes in base64. */
export const encodeBase64 = (text: string) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));
