/** A service's rollout in progress, and its revisions with their differences. */
import { ActionButton } from "../actions/ActionDialog";
import { controlRollout } from "../actions/catalog";
import { Diff } from "../actions/Plan";
import type { ServiceView } from "../api/schema";
import { Card, Empty, Loaded } from "../components/layout";
import { Badge, Bar, ImageName, Time } from "../components/values";
import { useApi } from "../state/resource";

export function Rollout({ service: { id, rollout, updated, outdated, desired } }: { service: ServiceView }) {
  if (!rollout || rollout.state === "done") return null;
  const next = rollout.state === "paused" ? "Resume" : rollout.awaits_resume ? "Promote" : "Pause";
  const actions = <ActionButton action={controlRollout(id, rollout, next)} primary={rollout.awaits_resume} />;
  const notes = [
    `${updated} of ${desired} updated`,
    outdated > 0 && `${outdated} on an earlier revision`,
    rollout.canary_percent !== null && `canary at ${rollout.canary_percent}%`,
    rollout.auto_rollback && "rolls back if it fails",
    rollout.state === "paused" ? `paused: ${rollout.reason}` : rollout.reason,
  ];
  return (
    <Card title={`Rollout of revision ${rollout.number}`} actions={actions}>
      <div class="entry column tight">
        <Bar share={updated / desired} tone={rollout.awaits_resume ? "warn" : "busy"} />
        <p>{notes.filter(Boolean).join(" · ")}</p>
      </div>
    </Card>
  );
}

export function Revisions({ service }: { service: string }) {
  return (
    <Card title="Revisions">
      <Loaded from={useApi("/v1/services/{service}/history", { service })}>
        {({ items }) => (
          <>
            {!items.length && <Empty>No revision has been rolled out yet.</Empty>}
            {items.map((revision) => (
              <article key={revision.number} class="entry column tight">
                <div class="row">
                  <h3>Revision {revision.number}</h3>
                  <Badge state={revision.outcome} />
                  <span class="muted">
                    <code>{revision.revision.slice(0, 7)}</code> · <ImageName image={revision.image} /> ·{" "}
                    <Time at={revision.started_at} />
                  </span>
                  <div class="row end">{revision.current && <Badge state="current" />}</div>
                </div>
                {revision.reason && <p>{revision.reason}</p>}
                <Diff changes={revision.changes} />
              </article>
            ))}
          </>
        )}
      </Loaded>
    </Card>
  );
}
