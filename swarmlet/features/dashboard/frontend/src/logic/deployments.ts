/** Describes deployments and their logs. The cluster makes every decision about them. */
import type { DeploymentStatus, DeploymentView, LogLine, RiskKind, RiskView } from "../api/schema";
import { formatCount, formatDate } from "./format";
import { pageUrl } from "./urls";

export const deploymentUrl = ({ stack, number }: { stack: string; number: number }) =>
  pageUrl("stacks", stack, "deployments", String(number));

/** Return whether a deployment with this status has changed nothing so far. */
export const isWaiting = (status: DeploymentStatus) => ["building", "queued", "rehearsing", "held"].includes(status);

/** Return whether a rehearsal has failed or has found a risk. One that could not be completed is a risk too. */
export const advisesAgainst = ({ status, risks }: DeploymentView) => status === "failed" || risks.length > 0;

/** Return the word for a deployment's badge. `rehearsed` alone would not tell a pass from lost data. */
export function describeStatus({ status, risks, probation_status }: DeploymentView): string {
  if (status === "healthy" && probation_status === "regressed") return probation_status;
  if (status !== "rehearsed" || !risks.length) return status;
  return risks.some(({ kind }) => kind === "loses-data") ? "loses data" : "has risks";
}

/** Describe the probation of a healthy deployment, or return "". */
export function describeProbation({ status, probation, probation_status }: DeploymentView): string {
  if (status !== "healthy" || !probation || !probation_status) return "";
  const { regression, ends_at, request_count } = probation;
  if (regression) return [regression.summary, regression.log_line, regression.advice].filter(Boolean).join(" ");
  if (probation_status === "settled") return `Settled, after ${formatCount(request_count, "request")}.`;
  return `On probation until ${formatDate(ends_at)}.`;
}

/** Return whether a risk is no longer as it was shown. A risk keeps its id when it grows, such as by more files. */
export const hasChangedRisk = (shown: RiskView[], current: RiskView[]) =>
  shown.some(({ id, text }) => current.find((risk) => risk.id === id)?.text !== text);

/** Return a deployment's headline: its commit's message, or else what it does. */
export function describeDeployment(deployment: DeploymentView): string {
  const { message, rollback_to, rolled_back_service, data_at, is_only_rehearsal, changed } = deployment;
  const { promoted_from, promoted_number, refreshed_from } = deployment;
  if (refreshed_from) return `Sanitized data of ${refreshed_from}, as of ${formatDate(data_at)}`;
  if (rolled_back_service) return `Rollback of ${rolled_back_service}`;
  if (data_at) return `Restore to ${formatDate(data_at)}${rollback_to ? `, with deployment ${rollback_to}` : ""}`;
  if (rollback_to) return `Rollback to deployment ${rollback_to}`;
  if (is_only_rehearsal) return message ? `Rehearsal: ${message}` : "Rehearsal";
  if (promoted_from && promoted_from !== deployment.stack)
    return `Promotion of deployment ${promoted_number} of ${promoted_from}${message && `: ${message}`}`;
  return message || (changed.length ? `New tasks for ${changed.join(", ")}` : "");
}

export function describeRequester({ origin, author }: DeploymentView): string {
  if (origin === "git") return "Git";
  if (origin === "update") return "automatic updates";
  return origin === "mcp" ? `${author} (coding agent)` : author || "the cluster";
}

/** List the statuses that a deployment has had. Each lasts until the next, and an outcome has no duration. */
export function listStages({ timeline, ended_at }: DeploymentView, now: number) {
  return timeline.map(({ status, at }, index) => {
    const endedAt = timeline[index + 1]?.at ?? (ended_at ? null : now);
    return { status, at, durationS: endedAt === null ? null : Math.max(0, endedAt - at) };
  });
}

/** Append lines to a log. Like the cluster, keep the beginning and the end of a log that is too long. */
export function appendLines(log: LogLine[], added: LogLine[], countMax: number): LogLine[] {
  const lines = [...log, ...added];
  const headCount = Math.floor(countMax / 4);
  return lines.length > countMax ? [...lines.slice(0, headCount), ...lines.slice(headCount - countMax)] : lines;
}

/** Count the lines that were dropped just before the line at this index. Lines are numbered from 1. */
export const countDropped = (lines: LogLine[], index: number) =>
  lines[index]!.number - (lines[index - 1]?.number ?? 0) - 1;

const VERDICT_KINDS: RiskKind[] = [
  "loses-data",
  "changes-data",
  "breaks-requests",
  "long-lock",
  "unsafe-rollback",
  "failed-rehearsal",
];

/** Return the risks that a rehearsal of this release has found. The cluster remembers them. */
export const listVerdicts = (risks: RiskView[]) => risks.filter(({ kind }) => VERDICT_KINDS.includes(kind));

/** Return the newest attempt to deploy, if it has not lasted. `deployments` are newest first. */
export function findUndoneAttempt(deployments: DeploymentView[]): DeploymentView | undefined {
  const isRelease = ({ rollback_to, data_at, rolled_back_service, is_only_rehearsal }: DeploymentView) =>
    !rollback_to && !data_at && !rolled_back_service && !is_only_rehearsal;
  const newest = deployments.find((deployment) => isRelease(deployment) && deployment.status !== "unchanged");
  return newest && !newest.is_current && !isWaiting(newest.status) ? newest : undefined;
}
