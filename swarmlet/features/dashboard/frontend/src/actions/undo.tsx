/** The two ways back: a rollback changes the code, and a restore the data with its code. */
import { request } from "../api/http";
import type * as api from "../api/schema";
import { Facts, Notice } from "../components/layout";
import { deploymentUrl } from "../logic/deployments";
import { formatDate, localizeTimes, quote } from "../logic/format";
import { isSamePlan } from "../logic/plans";
import { formatRestore } from "../logic/timeline";
import { pageUrl } from "../logic/urls";
import type { Action, Call, Preview } from "./action";
import { Plan, Risks } from "./Plan";
import { checkMayDeploy, onStack, pathOf, STACK_NAME } from "./stacks";
import { WaitingDeployments } from "./WaitingDeployments";

const dryRun = <T,>({ path, body }: Call) => request<T>("POST", path.replace("/v1/", "/v1/dry-run/"), body);

/** Open the new deployment. If somebody else was faster, there is none, and the dialog says so instead. */
function showDeployment(reply: api.StackRollbackReply | api.RestoreReply) {
  if (reply.is_repeat) return <p>{reply.summary}</p>;
  location.hash = deploymentUrl(reply);
}

/** Preview a rollback, and send it with the risks that the preview has shown. Confirming the dialog accepts them. */
function requestRollback(stack: string, body: Partial<api.StackRollbackRequest>, command: string) {
  let riskIds: string[] = [];
  const preview: Preview<api.StackRollbackReply> = {
    async fetch(call) {
      const reply = await dryRun<api.StackRollbackReply>({ ...call, body });
      riskIds = reply.risks.map((risk) => risk.id);
      return reply;
    },
    isSame: (a, b) =>
      a.to === b.to &&
      JSON.stringify(a.risks) === JSON.stringify(b.risks) &&
      (a.plan && b.plan ? isSamePlan(a.plan, b.plan) : a.plan === b.plan),
    isFutile: (reply) => reply.is_repeat,
    show: ({ summary, risks, notes, plan }) => (
      <>
        <p>{summary}</p>
        <Risks risks={risks} />
        {risks.length > 0 && <p>Rolling back accepts these risks.</p>}
        <Notice text={notes} />
        {plan && <Plan plan={plan} />}
      </>
    ),
  };
  const build = (): Call => ({
    method: "POST",
    path: pathOf(stack, "/rollback"),
    body: { ...body, accepted_risks: riskIds } satisfies Partial<api.StackRollbackRequest>,
    command: command + riskIds.map((id) => ` --accept-risk ${quote(id)}`).join(""),
  });
  return { preview, build };
}

const RESTORE: Preview<api.RestoreReply> = {
  fetch: dryRun,
  // The losses state the age of the data, so their texts differ in each dry run.
  isSame: (a, b) => a.number === b.number && a.to === b.to && a.losses.length === b.losses.length,
  isFutile: (reply) => reply.is_repeat,
  show: ({ summary, is_repeat, point, to, losses, notes }) => (
    <>
      <p>{localizeTimes(summary)}</p>
      {!is_repeat && (
        <Facts facts={{ "Data as of": formatDate(point.taken_at), Code: to ? `Deployment ${to}` : "As saved then" }} />
      )}
      {losses.length > 0 && (
        <div class="notice bad">
          {losses.map((loss) => (
            <p>{localizeTimes(loss)}</p>
          ))}
        </div>
      )}
      <Notice text={notes} />
    </>
  ),
};

export const rollBackStack = (stack: string, to: number): Action => ({
  ...onStack(stack),
  label: `Roll back to ${to}`,
  title: `Roll ${stack} back to deployment ${to}`,
  description: "Return all services to this deployment's code. The data stays as it is.",
  isDestructive: true,
  ...requestRollback(stack, { to }, `swarmlet rollback ${stack} --to ${to}`),
  onDone: showDeployment,
});

export const rollBackService = ({ id, stack, name, rollout }: api.ServiceView): Action => ({
  ...onStack(stack),
  label: "Roll back",
  target: id,
  description: "Return this service to its last healthy code, and abandon any rollout. The data stays as it is.",
  obstacle: rollout?.number === 1 && "This is the service's first revision.",
  isDestructive: true,
  ...requestRollback(stack, { service: name }, `swarmlet rollback ${id}`),
});

/** What decides the choices that a restore in place offers. */
export interface RestoreContext {
  /** Whether the stack's current deployment is a restore. The cluster ignores a mere repeat. */
  isRestored: boolean;
  /** The nodes with data of the stack that are not responding. The cluster gives them up only when it is told to. */
  silentNodes: string[];
}

export const restore = (stack: string, point: api.RestorePointView, context: RestoreContext): Action => ({
  ...onStack(stack),
  label: "Restore",
  description: "Replace the data, and run the code of that time. All services restart, and the replaced data is kept.",
  details: <WaitingDeployments stack={stack} />,
  isDestructive: true,
  fields: [
    {
      label: "Restore again, if the last restore was to this data",
      kind: "checkbox",
      isShown: () => context.isRestored,
    },
    {
      label: `Give up the data on ${context.silentNodes.join(", ")}`,
      hint: "Make sure first that the host is off. If it is only cut off, its services still accept writes.",
      kind: "checkbox",
      isShown: () => context.silentNodes.length > 0,
    },
    {
      label: "Restore although the code may not fit the data",
      hint: point.mismatch,
      kind: "checkbox",
      isShown: () => !!point.mismatch,
    },
  ],
  preview: RESTORE,
  build: (again, givesUpNodes, acceptsMismatch) => {
    // One flag covers both, so it is sent only once each that applies is accepted.
    const answers = [
      ...(context.silentNodes.length ? [givesUpNodes] : []),
      ...(point.mismatch ? [acceptsMismatch] : []),
    ];
    const force = answers.length > 0 && answers.every(Boolean);
    return {
      method: "POST",
      path: pathOf(stack, "/restore"),
      body: { id: point.permanent_id || point.id, again: !!again, force } satisfies Partial<api.RestoreRequest>,
      command: `${formatRestore(stack, point)}${again ? " --again" : ""}${force ? " --force" : ""}`,
    };
  },
  onDone: showDeployment,
});

export const restoreBeside = (stack: string, point: api.RestorePointView): Action => ({
  ...onStack(stack),
  permission: "exec",
  label: "Restore beside",
  title: `Restore a copy beside ${stack}`,
  description: "Start an isolated preview with this data and the code of that time. It serves the routes as NAME.HOST.",
  fields: [{ ...STACK_NAME, initial: `${stack}-restored` }],
  validate: checkMayDeploy,
  preview: RESTORE,
  build: (name) => ({
    method: "POST",
    path: pathOf(stack, "/restore"),
    // An empty name would mean a restore in place, so it is replaced by an invalid one.
    body: { id: point.permanent_id || point.id, name: name || "-" } satisfies Partial<api.RestoreRequest>,
    command: `${formatRestore(stack, point)} --as ${quote(name || "NAME")}`,
  }),
  onDone: (reply: api.RestoreReply) => void (location.hash = pageUrl("stacks", reply.stack)),
});
