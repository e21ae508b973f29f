/** The errors and warnings of a deploy that belong to a line of a file. */
import type { Problem } from "../api/http";

export interface Remark {
  file: string;
  line: number;
  column: number;
  severity: "error" | "warning";
  message: string;
}

export function listErrors({ refusals }: Problem): Remark[] {
  return (refusals ?? []).flatMap(({ file, line, column, detail }) =>
    file && line ? [{ file, line, column: column ?? 1, severity: "error", message: dropPlace(detail, file) }] : [],
  );
}

/** Remove the `FILE:LINE:COLUMN: ` with which a message begins, since a remark is shown with its place. */
const dropPlace = (message: string, file: string) =>
  message.startsWith(`${file}:`) ? message.slice(file.length).replace(/^(:\d+)*: /, "") : message;

/** Warnings are texts, which begin with `FILE:LINE:COLUMN: ` if they have a place. */
export function listWarnings(warnings: string[]): Remark[] {
  return warnings.flatMap((warning) => {
    const [, file, line, column, message] = /^(\S+):(\d+):(\d+): (.*)/s.exec(warning) ?? [];
    return file ? [{ file, line: Number(line), column: Number(column), severity: "warning", message: message! }] : [];
  });
}
