/** Describes stored variables, and prepares typed values, whose whitespace no plan shows. */
import type { GetRoutes } from "../api/schema";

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

const NAMES_SHOWN_MAX = 8;

/** Say which changes of stored variables are not deployed, or return "". */
export function describePendingChanges(view?: GetRoutes["/v1/stacks/{stack}/env/changes"]): string {
  if (!view) return "";
  if (!view.is_known) return "Changes of the stored variables may not be deployed.";
  const count = view.changes.length;
  if (!count) return "";
  const names = view.changes.map(({ name, action }) => (action === "unset" ? `${name} (removed)` : name));
  const remainder = count > NAMES_SHOWN_MAX ? ` and ${count - NAMES_SHOWN_MAX} more` : "";
  const subject = count === 1 ? "1 change is" : `${count} changes are`;
  return `${subject} not deployed: ${names.slice(0, NAMES_SHOWN_MAX).join(", ")}${remainder}.`;
}
