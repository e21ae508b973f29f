/** Prepares typed values of variables and secrets, whose whitespace no plan shows. */

/** Drop the line breaks after a value of one line, which come from pressing Enter. A key file keeps its last one. */
export function dropFinalBreaks(value: string): string {
  const line = /^([^\n]*)\n+$/.exec(value)?.[1];
  return line ?? value;
}

/** Describe the whitespace around a value that the user may not see, or return "". */
export function describeWhitespace(value: string): string {
  const stored = dropFinalBreaks(value);
  if (/^\s|[ \t]$/.test(stored)) return "It begins or ends with whitespace, which is stored too.";
  if (stored !== value) return "The line break at its end is not stored.";
  return stored.includes("\n") ? "It is stored with its line breaks." : "";
}
