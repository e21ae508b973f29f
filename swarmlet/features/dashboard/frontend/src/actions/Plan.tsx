/** The result of a dry run. */
import type { FieldChangeView, PlanView, RiskView, TaskPlanView } from "../api/schema";
import { Notice } from "../components/layout";
import { Badge } from "../components/values";
import { formatCount, shortenImage } from "../logic/format";
import { describeFiles, isDeclared, isSamePlan } from "../logic/plans";
import type { Preview } from "./action";
import { fetchDryRun } from "./Losses";

export const PLAN_CHANGED = "The plan has changed, so nothing was done. Review it and confirm again.";

export const PLAN: Preview<PlanView> = {
  fetch: fetchDryRun,
  show: (plan) => <Plan plan={plan} />,
  isSame: isSamePlan,
  isFutile: (plan) => !plan.changes,
};

/** `acceptedIds` are the risks that the button below the plan accepts. Any other risk holds the deployment. */
export function Plan({ plan, acceptedIds = [] }: { plan: PlanView; acceptedIds?: string[] }) {
  const holdingRisks = plan.risks.filter(({ id }) => !acceptedIds.includes(id));
  const unchanged = plan.services.filter(
    (service) =>
      plan.stack && service.action === "unchanged" && !service.problem && service.tasks_before === service.tasks_after,
  );
  const changed = plan.services.filter((service) => !unchanged.includes(service));
  return (
    <div class="column">
      {plan.notes.map((note) => (
        <p>{note}</p>
      ))}
      {!plan.changes && <p>Nothing would change.</p>}
      <Risks risks={holdingRisks} />
      {holdingRisks.length > 0 && (
        <p>The deployment will be held, and change nothing, until these risks are approved.</p>
      )}
      <Notice text={plan.warnings} />
      <Notice text={plan.sent_paths.flatMap(describeFiles)} />
      {plan.truncated ? (
        <Notice text="Only the first steps are shown: the rollout is too long to simulate." />
      ) : (
        !plan.settled && <Notice text="The services would not reach their desired state." />
      )}
      {changed.map((service) => (
        <div class="column tight">
          <div class="row tight">
            {plan.stack && <Badge state={service.action} />}
            <strong>{service.id}</strong>
            <span class="muted">
              {shortenImage(service.image)} · {service.tasks_before} → {formatCount(service.tasks_after, "task")}
            </span>
          </div>
          <Diff changes={service.fields} />
          <Notice text={service.problem} />
        </div>
      ))}
      {unchanged.length > 0 && (
        <p>
          <Badge state="unchanged" /> {unchanged.map(({ name }) => name).join(", ")}
        </p>
      )}
      {plan.volumes.map(({ action, name, node, target, reason }) => (
        <p>
          <Badge state={action} /> volume <strong>{name}</strong> {node && `on ${node}`} {target && `→ ${target}`}{" "}
          {reason}
        </p>
      ))}
      {plan.saved_files.map((text) => (
        <p>{text}</p>
      ))}
      <TaskChanges tasks={plan.tasks} suffix="" />
      <TaskChanges tasks={plan.other_stacks} suffix="in other stacks" />
    </div>
  );
}

export function Risks({ risks }: { risks: RiskView[] }) {
  return (
    <>
      {risks.map(({ id, text, approved_by }) => (
        <div key={id} class={`notice ${approved_by ? "neutral" : "bad"}`}>
          <p>
            <strong>{id}</strong>
            {approved_by && ` (approved by ${approved_by})`}
          </p>
          <p>{text}</p>
        </div>
      ))}
    </>
  );
}

function TaskChanges({ tasks, suffix }: { tasks: TaskPlanView[]; suffix: string }) {
  if (!tasks.length) return null;
  return (
    <details>
      <summary>
        {formatCount(tasks.length, "task change")} {suffix}
      </summary>
      <pre>{tasks.map((task) => `${task.action} ${task.service}.${task.slot} on ${task.node}`).join("\n")}</pre>
    </details>
  );
}

export function Diff({ changes }: { changes: FieldChangeView[] }) {
  if (!changes.length) return null;
  if (!changes.some(isDeclared))
    return <p class="muted">It gets new tasks together with a service that it is linked to.</p>;
  return (
    <div class="diff">
      {changes.filter(isDeclared).map(({ key, before, after }) => (
        <>
          {before !== null && (
            <del class="bad">
              − {key}: {before}
            </del>
          )}
          {after !== null && (
            <ins class="good">
              + {key}: {after}
            </ins>
          )}
        </>
      ))}
    </div>
  );
}
