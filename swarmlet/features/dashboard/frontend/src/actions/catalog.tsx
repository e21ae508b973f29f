/** The actions on services, nodes, volumes and alerts. */
import { request } from "../api/http";
import type * as api from "../api/schema";
import { formatCount, quote, stackOf } from "../logic/format";
import type { Action } from "./action";
import { toast } from "./ActionDialog";
import { KeptVariables } from "./KeptVariables";
import { PLAN } from "./Plan";

const STOPPED = "It is stopped. Start its stack first.";

const onService = (id: string) => ({ target: id, permission: "deploy", stack: stackOf(id) }) as const;

export const scale = ({ id, desired, asleep, is_stopped }: api.ServiceView): Action => ({
  ...onService(id),
  label: "Scale",
  description: "Set the number of tasks. Zero stops the service.",
  obstacle: is_stopped && STOPPED,
  fields: [{ label: "Replicas", path: "replicas", kind: "number", initial: String(desired), min: 0 }],
  build: (replicas) => ({
    method: "PATCH",
    path: `/v1/services/${id}`,
    body: { replicas: Number(replicas) } satisfies api.ScaleRequest,
    command: `swarmlet scale ${id}=${replicas}`,
  }),
  onDone(_reply, replicas) {
    // Scaling wakes a sleeping service, even if its count stays the same.
    const isUnchanged = Number(replicas) === desired && !asleep;
    if (isUnchanged) toast.value = `${id} was already set to ${formatCount(desired, "task")}.`;
  },
});

export const restart = ({ id, is_stopped }: api.ServiceView): Action => ({
  ...onService(id),
  label: "Restart",
  description: "Restart all tasks, following the service's update policy.",
  details: <KeptVariables stack={stackOf(id)} />,
  obstacle: is_stopped && STOPPED,
  isDestructive: true,
  build: () => ({ method: "POST", path: `/v1/services/${id}/restart`, command: `swarmlet restart --rolling ${id}` }),
});

const ROLLOUT_CONTROLS = {
  Promote: ["resume", "Accept the canary and continue with the next step."],
  Resume: ["resume", "Continue replacing tasks."],
  Pause: ["pause", "Replace no more tasks until the rollout is resumed."],
} as const;

export function controlRollout(id: string, shown: api.RolloutView, label: keyof typeof ROLLOUT_CONTROLS): Action {
  const [action, description] = ROLLOUT_CONTROLS[label];
  return {
    ...onService(id),
    label,
    description,
    async verify() {
      const { rollout } = await request<api.ServiceView>("GET", `/v1/services/${id}?consistency=linearizable`);
      const isSameStep = rollout?.canary_percent === shown.canary_percent && rollout.state === shown.state;
      if (rollout?.number !== shown.number || (action === "resume" && !isSameStep))
        throw new Error("The rollout has changed, so nothing was done. Close this dialog and review it.");
    },
    build: () => ({
      method: "POST",
      path: `/v1/services/${id}/rollout`,
      body: { action } satisfies api.RolloutRequest,
      command: `swarmlet service ${action} ${id}`,
    }),
  };
}

export const runJob = ({ id, is_stopped }: api.ServiceView | api.JobView): Action => ({
  ...onService(id),
  label: "Run",
  description: "Start a run of this job now.",
  obstacle: is_stopped && STOPPED,
  build: () => ({ method: "POST", path: `/v1/jobs/${id}/runs`, command: `swarmlet job run ${id}` }),
});

export const drain = ({ id, name }: api.NodeView, nodes: api.NodeView[]): Action => ({
  label: "Drain",
  target: name,
  description: "Move all tasks and volumes to other nodes, and place no new tasks here.",
  obstacle:
    !nodes.some((node) => node.id !== id && node.liveness === "alive" && !node.cordoned) &&
    "No other node can take its tasks. Add a node, or uncordon one.",
  permission: "operate",
  isDestructive: true,
  preview: PLAN,
  listsLosses: true,
  build: () => ({ method: "PUT", path: `/v1/nodes/${id}/drain`, command: `swarmlet machine drain ${quote(name)}` }),
});

export const toggleCordon = ({ id, name, cordoned }: api.NodeView): Action => ({
  label: cordoned ? "Uncordon" : "Cordon",
  target: name,
  description: cordoned ? "Accept new tasks again, and end any drain." : "Place no new tasks here. Running tasks stay.",
  permission: "operate",
  build: () => ({
    method: "PATCH",
    path: `/v1/nodes/${id}`,
    body: { cordoned: !cordoned } satisfies Partial<api.NodeChange>,
    command: cordoned ? `swarmlet machine uncordon ${quote(name)}` : `swarmlet machine cordon ${quote(name)}`,
  }),
});

export const silence = ({ subject, rule }: api.IncidentView): Action => ({
  label: "Silence",
  target: subject,
  description: `Send no notifications about ${rule} for a while.`,
  permission: "operate",
  fields: [
    { label: "Hours", path: "duration_s", kind: "number", initial: "2", min: 1 },
    { label: "Reason", path: "reason", isOptional: true },
  ],
  build: (hours, reason) => ({
    method: "POST",
    path: "/v1/silences",
    body: {
      subject,
      rule: rule as api.AlertRule,
      duration_s: Number(hours) * 3600,
      reason,
    } satisfies api.SilenceRequest,
    command: `swarmlet alert silence add ${quote(subject)} --rule ${rule} --for ${hours}h --reason ${quote(reason)}`,
  }),
});

export const unsilence = ({ id, subject }: api.SilenceView): Action => ({
  label: "Unsilence",
  target: subject || "all alerts",
  description: "Send notifications again.",
  permission: "operate",
  build: () => ({ method: "DELETE", path: `/v1/silences/${id}`, command: `swarmlet alert silence rm ${id}` }),
});
