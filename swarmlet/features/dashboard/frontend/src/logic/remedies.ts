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
  const blamedPath = problem?.field || problem?.remedy?.field;
  if (!blamedPath) return undefined;
  // An item of a list, such as `options.files.0`, belongs to the list's control.
  const indexes = fields.flatMap(({ path }, index) => (`${blamedPath}.`.startsWith(`${path}.`) ? [index] : []));
  const index = indexes.find(isVisible) ?? indexes[0];
  if (index === undefined) return undefined;
  if (!problem.field) return { index, remark: formatSentence(problem.remedy!.text), message: problem.detail };
  const reason = [problem.cause, problem.remedy?.text].filter(Boolean).join(": ");
  return { index, remark: formatSentence(reason), message: `${fields[index]!.label}: ${reason}` };
}
