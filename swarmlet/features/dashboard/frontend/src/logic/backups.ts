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

/** Return the kinds of destinations that can work in a cluster, with their texts. */
export function listDestinationKinds(nodeCount: number): [value: string, text: string][] {
  const kinds: [string, string][] = [
    ["s3", "S3 bucket"],
    ["sftp", "SFTP server"],
    ["directory", "Directory on a second disk"],
  ];
  if (nodeCount > 1) kinds.push(["nodes", "Other nodes of this cluster"]);
  return kinds;
}
