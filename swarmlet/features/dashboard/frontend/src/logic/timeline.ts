/** Merges a stack's deployments and its saved data into one list. */
import type { DeploymentView, RestorePointView, VolumeView } from "../api/schema";
import { quote } from "./format";

/** A deployment, one snapshot or backup, or the consecutive points in time between two of these. */
export type TimelineEntry = { deployment: DeploymentView } | { points: RestorePointView[] };

/** Return the entries, newest first. */
export function buildTimeline(deployments: DeploymentView[], points: RestorePointView[]): TimelineEntry[] {
  // A deployment exists before its snapshot is taken, but belongs above the data that it has not yet changed.
  const timeOf = ({ number, created_at }: DeploymentView) =>
    points.find((point) => point.before_deployment === number)?.taken_at ?? created_at;
  const remaining = [...points].sort((a, b) => b.taken_at - a.taken_at);
  const entries: TimelineEntry[] = [];

  function addPointsAfter(at: number) {
    while (remaining[0] && remaining[0].taken_at > at) {
      const point = remaining.shift()!;
      const last = entries.at(-1);
      if (point.kind === "point" && last && "points" in last && last.points[0]!.kind === "point")
        last.points.push(point);
      else entries.push({ points: [point] });
    }
  }
  for (const deployment of deployments) {
    addPointsAfter(timeOf(deployment));
    entries.push({ deployment });
  }
  addPointsAfter(-Infinity);
  return entries;
}

/** Return the nodes that hold these volumes and are not responding. */
export function listSilentNodes(volumes: VolumeView[]): string[] {
  const nodes = new Set<string>();
  for (const { state, node, copies } of volumes) {
    // A volume is also unavailable if its node responds and has lost the data.
    const isResponding = copies.some((copy) => copy.node === node && copy.is_available);
    if (state === "unavailable" && !isResponding) nodes.add(node);
  }
  return [...nodes];
}

/** Format the command that restores this data. */
export const formatRestore = (stack: string, { id, permanent_id, before_deployment }: RestorePointView) =>
  before_deployment
    ? `swarmlet restore ${stack} --before ${before_deployment}`
    : `swarmlet restore ${stack} --from ${quote(permanent_id || id)}`;
