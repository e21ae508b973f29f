/** Judges the backups of a stack, and lists the places where they can go. */
import type { BackupSetView } from "../api/schema";

export const DEFAULT_REPOSITORY = "default";

/** Return one word for how far a backup is known to restore. */
export function judgeSet({ is_complete, warning, test }: BackupSetView): string {
  if (!is_complete) return "missing";
  if (test?.error && !test.is_inconclusive) return "failed";
  if (warning) return "suspect"; // services also start on an empty volume
  if (!test || test.is_inconclusive) return "not tested";
  return test.has_started_services ? "tested" : "files compared";
}

/** Return the kinds of destinations with their texts, and why one cannot work in this cluster. */
export const listDestinationKinds = (nodeCount: number): [value: string, text: string, obstacle?: string][] => [
  ["s3", "S3 bucket"],
  ["sftp", "SFTP server"],
  ["directory", "Directory on a second disk"],
  ["nodes", "Other nodes", nodeCount > 1 ? "" : "the cluster has only one"],
];
