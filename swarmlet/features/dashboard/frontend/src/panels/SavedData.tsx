/** A row of the timeline with data that the stack can be restored to. */
import { useState } from "preact/hooks";
import { ActionButton } from "../actions/ActionDialog";
import { restore, restoreBeside, type RestoreContext } from "../actions/undo";
import type { BackupSetView, RestorePointView } from "../api/schema";
import { Badge } from "../components/values";
import { judgeSet } from "../logic/backups";
import { formatCount, formatDate } from "../logic/format";

interface Props {
  stack: string;
  /** One snapshot or backup, or several points in time to choose from. */
  points: RestorePointView[];
  context: RestoreContext;
  /** The stack's backups, which have the results of their test restores. */
  backups: BackupSetView[];
}

export function SavedData({ stack, points, context, backups }: Props) {
  const [chosenId, setChosenId] = useState("");
  const point = points.find(({ id }) => id === chosenId) ?? points[0]!;
  const backup = backups.find(({ id }) => id === point.id);
  const successor = point.before_deployment ? `deployment ${point.before_deployment}` : undefined;
  const title = {
    snapshot: `Data before ${successor ?? "an earlier deployment"}`,
    replaced: `Data that ${successor ?? "an earlier restore"} replaced`,
    diverged: "Data with which a lost node returned",
    backup: "Backup",
    point: `${formatCount(points.length, "point")} in time`,
  }[point.kind];
  return (
    <article class="entry deployment neutral" aria-label={title}>
      <div class="status">
        <Badge state={point.kind} />
      </div>
      <div class="subject">
        <div class="row tight">
          <span>{title}</span>
          {points.length > 1 ? (
            <select aria-label="Time" value={point.id} onInput={(event) => setChosenId(event.currentTarget.value)}>
              {points.map(({ id, taken_at }) => (
                <option value={id}>{formatDate(taken_at)}</option>
              ))}
            </select>
          ) : (
            <span class="muted">{formatDate(point.taken_at)}</span>
          )}
          {backup && (
            <span class="muted">
              test restore: <Badge state={judgeSet(backup)} />
            </span>
          )}
        </div>
        <small>
          {Object.keys(point.volumes).join(", ")}
          {point.deployment > 0 && ` · with the code of deployment ${point.deployment}`}
        </small>
        {point.unavailable && <p class="reason">{point.unavailable}</p>}
      </div>
      <div class="row end">
        {!point.unavailable && (
          <>
            <ActionButton action={restoreBeside(stack, point)} />
            <ActionButton action={restore(stack, point, context)} />
          </>
        )}
      </div>
    </article>
  );
}
