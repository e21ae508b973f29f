/** The actions that create, approve and cancel deployments. */
import { request } from "../api/http";
import type * as api from "../api/schema";
import { deploymentUrl, hasChangedRisk, isWaiting } from "../logic/deployments";
import { quote } from "../logic/format";
import { pageUrl } from "../logic/urls";
import { can } from "../state/cluster";
import { buildRequest, startDraft } from "../state/drafts";
import type { Resource } from "../state/resource";
import type { Action } from "./action";
import { toast } from "./ActionDialog";
import { PLAN, Risks } from "./Plan";
import { onStack, pathOf } from "./stacks";
import { WaitingDeployments } from "./WaitingDeployments";

export const MISSING_FILES = "Nothing was deployed, because the cluster lacks mounted files: run 'swarmlet deploy'.";
const RISK_CHANGED = "A risk has changed, so nothing was approved. Close this dialog and review it again.";

/** Open the deployment that a deploy has created. A deploy that changes no service creates none. */
export function showDeployment(stack: string, { deployment, status, changed }: api.DeployReply): void {
  const isCreated = changed.length > 0 || isWaiting(status!);
  if (!isCreated) toast.value = "Saved. No service changes.";
  location.hash = isCreated ? deploymentUrl({ stack, number: deployment }) : pageUrl("stacks", stack);
}

/** Approve the risks that the dialog lists. If the cluster finds another one, the deployment is held again. */
export function approveDeployment({ stack, number, risks }: api.DeploymentView): Action {
  const unapproved = risks.filter((risk) => !risk.approved_by);
  const ids = unapproved.map((risk) => risk.id);
  const options = ids.map((id) => ` --accept-risk ${quote(id)}`);
  return {
    ...onStack(stack),
    label: "Approve",
    target: `deployment ${number} of ${stack}`,
    description: "Accept these risks, and let the deployment continue. The approval counts for no other deployment.",
    details: <Risks risks={unapproved} />,
    isDestructive: true,
    async verify() {
      const current = await request<api.DeploymentView>("GET", pathOf(stack, `/deployments/${number}`));
      if (hasChangedRisk(unapproved, current.risks)) throw new Error(RISK_CHANGED);
    },
    build: () => ({
      method: "POST",
      path: pathOf(stack, `/deployments/${number}/approvals`),
      body: { risks: ids },
      command: `swarmlet approve ${stack} ${number}${options.join("")}`,
    }),
  };
}

function describeCancellation({ status, is_only_rehearsal }: api.DeploymentView): string {
  if (is_only_rehearsal) return "Stop this rehearsal, and remove its copy of the stack.";
  if (status === "restoring") return "Stop this restore. If it has not replaced the data yet, the data stays as it is.";
  const undoing = "the services are rolled back. Their data returns to the snapshot only if that loses nothing.";
  if (status === "held") return "Drop this deployment. It has changed nothing, and can then no longer be approved.";
  return `Stop this deployment. If it has begun to roll out, ${undoing}`;
}

export const cancelDeployment = (deployment: api.DeploymentView): Action => ({
  ...onStack(deployment.stack),
  label: "Cancel deployment",
  dismissLabel: deployment.status === "held" ? "Keep it held" : "Let it continue",
  target: `${deployment.number} of ${deployment.stack}`,
  description: describeCancellation(deployment),
  isDestructive: true,
  build: () => ({
    method: "POST",
    path: pathOf(deployment.stack, `/deployments/${deployment.number}/cancel`),
    command: `swarmlet cancel ${deployment.stack} ${deployment.number}`,
  }),
});

function findRedeployObstacle(stack: string, source: Resource<api.SourceView>): string {
  if (source.status === 404)
    return "The cluster does not have this stack's files. Run 'swarmlet deploy' in its project.";
  if (source.data?.is_masked && !can("read-secrets", stack))
    return "The files contain credentials, so this needs the permission read-secrets. Move them to variables.";
  return "";
}

/** Deploy the current source again, as an edit that changes nothing. */
export function redeploy(stack: string, deployed: Resource<api.SourceView>): Action {
  let body: Partial<api.DeployRequest> = {};
  return {
    ...onStack(stack),
    label: "Redeploy",
    target: stack,
    description: "Deploy the current files again, with the stored variables. Only services that differ get new tasks.",
    obstacle: findRedeployObstacle(stack, deployed),
    fields: [{ label: "Pull newer images", kind: "checkbox", hint: "Otherwise each upstream tag keeps its digest." }],
    preview: PLAN,
    async load() {
      let source = await request<api.SourceView>("GET", pathOf(stack, "/source"));
      if (source.is_masked) source = await request<api.SourceView>("GET", pathOf(stack, "/source?reveal=1"));
      body = buildRequest(startDraft(source, source.number));
      return [""];
    },
    build: (pulls) => ({
      method: "PUT",
      path: pathOf(stack),
      body: { ...body, pulls: !!pulls },
      command: pulls ? `swarmlet deploy ${stack} --pull` : `swarmlet deploy ${stack}`,
    }),
    onDone(reply: api.DeployReply) {
      if (!reply.status) throw new Error(MISSING_FILES);
      showDeployment(stack, reply);
    },
  };
}

export const redeployBranch = (stack: string): Action => ({
  ...onStack(stack),
  label: "Redeploy",
  target: stack,
  description: "Deploy the branch's newest commit again. If deploys from Git are paused, this also resumes them.",
  details: <WaitingDeployments stack={stack} />,
  build: () => ({ method: "POST", path: pathOf(stack, "/git/resume"), command: `swarmlet git resume ${stack}` }),
  onDone: () => void (location.hash = pageUrl("stacks", stack)),
});
