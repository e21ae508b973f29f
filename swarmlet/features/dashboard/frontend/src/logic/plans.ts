/** Compares the plan that a user has confirmed with a fresh one. */
import type { FieldChangeView, PlanView, SentPathView } from "../api/schema";
import { formatCount } from "./format";

/** Return whether two plans make the same changes. Tasks and placement are forecasts that vary, so they are ignored. */
export const isSamePlan = (a: PlanView, b: PlanView) => describeChanges(a) === describeChanges(b);

function describeChanges({ services, volumes, risks, sent_paths, notes }: PlanView): string {
  return JSON.stringify([
    services
      .filter(({ action }) => action !== "unchanged")
      .map(({ id, action, image, fields }) => [id, action, image, fields.filter(isDeclared)]),
    volumes.map(({ name, action }) => [name, action]),
    risks.map(({ id }) => id),
    sent_paths.flatMap(describeFiles),
    notes,
  ]);
}

/** Describe the files that a deploy deletes from a volume, and the files that it lacks but leaves there. */
export function describeFiles({ path, volume, deleted, deleted_count, kept, kept_count }: SentPathView): string[] {
  const list = (names: string[], count: number) =>
    names.join(", ") + (count > names.length ? ` and ${count - names.length} more` : "");
  const sentences = [];
  if (deleted_count)
    sentences.push(
      `${path}: deletes ${formatCount(deleted_count, "file")} from ${volume}: ${list(deleted, deleted_count)}`,
    );
  if (kept_count)
    sentences.push(`${path}: keeps ${formatCount(kept_count, "file")} of another source: ${list(kept, kept_count)}`);
  return sentences;
}

/** The revisions of linked services have a random salt, so they differ in each dry run. */
export const isDeclared = ({ key }: FieldChangeView) => !key.startsWith("linked_revisions");
