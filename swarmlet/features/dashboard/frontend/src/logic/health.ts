/** Reduces the status of an object to one word, and that word to a colour. */
import type { NodeView, ServiceView, TaskView, VolumeCopyView, VolumeView } from "../api/schema";
import { formatDuration } from "./format";

const STATES = {
  bad: "failing,crash loop,failed,down,unhealthy,backoff,unavailable,missing,critical,high,firing,denied,refused,remove,expired,vulnerable,rolled back,regressed,loses data,has risks,stalled",
  warn: "degraded,suspect,paused,awaiting promotion,cordoned,drained,unknown,overdue,partial,stale,warning,medium,unrated,aborted,no backup,not scheduled,waiting,partly stopped,held,rolling back,needs approval,not rehearsed,could not be rehearsed,not trusted,blocked,missed",
  busy: "updating,rolling,starting,pending,pulling,running,stopping,draining,requested,testing,restoring,change,progressing,copying,sanitizing,removing,building,queued,rehearsing,snapshotting,converting,rolling out,observing,deploying",
  good: "healthy,ready,succeeded,ok,clean,trusted,done,resolved,joined,add,tested,passed",
};
export type Tone = keyof typeof STATES | "neutral";
const TONES = new Map(
  Object.entries(STATES).flatMap(([tone, states]) => states.split(",").map((state) => [state, tone as Tone])),
);

export const toneOf = (state: string): Tone => TONES.get(state) ?? "neutral";
/** Rank a state for sorting: the most urgent is 0. */
export const urgencyOf = (state: string) => ({ bad: 0, warn: 1, busy: 2, good: 3, neutral: 3 })[toneOf(state)];
export const isJob = (service: ServiceView) => service.mode.endsWith("-job");
/** Whether a stack or a service belongs to the clone of a rehearsal or a backup test, which the cluster will remove. */
export const isTemporary = ({ purpose }: Pick<ServiceView, "purpose">) => !!purpose && purpose !== "preview";
/** Whether a service counts towards the health of the cluster, as in `swarmlet status`. */
export const isCounted = (service: ServiceView) => !service.purpose && shouldServe(service);
/** Whether a service is meant to have ready tasks now. */
export const shouldServe = (service: ServiceView) =>
  !isJob(service) && !["succeeded", "scheduled", "asleep", "scaled to 0", "stopped"].includes(service.status);

export function taskHealth(task: TaskView): string {
  if (task.ready) return "ready";
  if (task.phase === "exited") return task.exit_code === 0 ? "succeeded" : "failed";
  return task.phase === "running" && task.health === "unhealthy" ? "unhealthy" : task.phase;
}

export function nodeHealth(node: NodeView): string {
  if (node.liveness !== "alive") return node.liveness === "dead" ? "down" : node.liveness;
  if (node.drain) {
    const { left, moving_volumes, staying_volumes, moving_blobs } = node.drain;
    return moving_blobs || Object.keys({ ...left, ...moving_volumes, ...staying_volumes }).length
      ? "draining"
      : "drained";
  }
  return node.cordoned ? "cordoned" : node.problems.length ? "warning" : "ready";
}

export const volumeHealth = ({ state, problems }: VolumeView) =>
  state === "ready" && problems.length ? "warning" : state;
export const lagOf = (copy: VolumeCopyView) =>
  copy.is_available && copy.lag_s !== null ? `≤ ${formatDuration(Math.ceil(copy.lag_s))}` : "unknown";
export const describeReplicas = ({ copies }: VolumeView) =>
  copies
    .filter((copy) => copy.role === "replica")
    .map((copy) => `${copy.node}: ${lagOf(copy)}`)
    .join(", ");
