/** Formats quantities for display. An unknown value is a dash, never zero. */

type Quantity = number | null | undefined;
export const UNKNOWN = "–";

export function formatNumber(value: Quantity): string {
  return value == null ? UNKNOWN : String(value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));
}

export function formatBytes(bytes: Quantity): string {
  if (bytes == null) return UNKNOWN;
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${formatNumber(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function formatDuration(seconds: Quantity): string {
  if (seconds == null) return UNKNOWN;
  if (seconds < 1) return `${formatNumber(seconds * 1000)} ms`;
  if (seconds < 60) return `${formatNumber(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 2 * 86_400 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} days`;
}

/** Describe a Unix time in seconds relative to another. */
export function formatRelative(at: number, now: number): string {
  const seconds = Math.round(Math.abs(now - at));
  if (seconds < 10) return "just now";
  return at < now ? `${formatDuration(seconds)} ago` : `in ${formatDuration(seconds)}`;
}

export const formatClock = (at: number) => new Date(at * 1000).toTimeString().slice(0, 8);
/** Format a Unix time in the browser's time zone, as in "2027-01-31 14:05:09 CET". The agent's messages use UTC. */
export const formatDate = (at: number) => `${new Date(at * 1000).toLocaleString("sv")} ${formatZone(at)}`;
const ZONE_FORMAT = new Intl.DateTimeFormat("en-GB", { timeZoneName: "short" });
/** Name the browser's time zone at a Unix time. */
export const formatZone = (at: number) =>
  ZONE_FORMAT.formatToParts(at * 1000).find(({ type }) => type === "timeZoneName")!.value;
/** Rewrite the UTC times in a message of the agent in the browser's zone. A quoted time is part of a command. */
export const localizeTimes = (text: string) =>
  text.replace(/(?<!['"])(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d) UTC/g, (_all, day, time) =>
    formatDate(Date.parse(`${day}T${time}Z`) / 1000),
  );
export const formatCount = (count: number, noun: string) => `${count} ${noun}${count === 1 ? "" : "s"}`;
export const stackOf = (service: string) => service.split(".")[0]!;

/** Drop the cluster's registry and the digest from an image reference. Without a tag, keep the digest's start. */
export function shortenImage(image: string): string {
  const [name = "", digest] = image.replace(/^(swarmlet\.internal|docker\.io(\/library)?)\//, "").split("@sha256:");
  return digest && !/:[^/]+$/.test(name) ? `${name}@${digest.slice(0, 12)}` : name;
}

export const formatOption = (name: string, value: string) => (value ? ` ${name} ${quote(value)}` : "");
export const formatFlag = (name: string, isSet: unknown) => (isSet ? ` ${name}` : "");

/** Quote an argument for a POSIX shell, so that a copied command cannot run anything else. */
export function quote(argument: string): string {
  return /^[\w@%+=:,./-]+$/.test(argument) ? argument : `'${argument.replaceAll("'", `'\\''`)}'`;
}
