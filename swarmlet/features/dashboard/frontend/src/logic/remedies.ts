/** Finds the control of a form that an error is about. */
import type { Problem } from "../api/http";

export interface Blame {
  /** The control's position among the fields. */
  index: number;
  /** What to show beside the control. */
  remark: string;
  /** The whole error, with the control's label in place of the field's path. */
  message: string;
}

export const formatSentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1).replace(/\.?$/, ".");

/** Return the field whose value is invalid or that removes the cause. Of several with one path, the visible one wins. */
export function findBlame(
  fields: { label: string; path?: string }[],
  isVisible: (index: number) => boolean,
  problem?: Problem,
): Blame | undefined {
  function locate(blamedPath?: string | null): number | undefined {
    // An item of a list, such as `options.files.0`, belongs to the list's control.
    const indexes = fields.flatMap(({ path }, index) =>
      path && `${blamedPath}.`.startsWith(`${path}.`) ? [index] : [],
    );
    return indexes.find(isVisible) ?? indexes[0];
  }
  if (!problem) return undefined;
  const { cause, remedy, field, detail } = problem;
  const reason = [cause, remedy?.text].filter(Boolean).join(": ");
  const invalidIndex = locate(field);
  const remedyIndex = locate(remedy?.field);
  if (remedyIndex !== undefined && remedyIndex !== invalidIndex)
    return { index: remedyIndex, remark: formatSentence(remedy!.text), message: field ? reason : detail };
  if (invalidIndex === undefined) return undefined;
  return { index: invalidIndex, remark: formatSentence(reason), message: `${fields[invalidIndex]!.label}: ${reason}` };
}
