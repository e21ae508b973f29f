/** Combines the diagnosis, which takes seconds, with the live status, which gives no causes. */
import type { FailureCauseView, NodeView, OutageView, ServiceView, UnsettledDeploymentView } from "../api/schema";
import { deploymentUrl } from "./deployments";
import { toneOf, type Tone } from "./health";
import { pageUrl } from "./urls";

interface Problem {
  subject: string;
  verdict: string;
  tone: Tone;
  advice?: string;
  since?: number | null;
  url?: string;
}

/**
 * List an outage, the findings, dead nodes, deployments that need attention, and then the other status messages. One
 * cause is one problem, so nothing is listed that the outage or a finding explains.
 */
export function listProblems(
  findings: FailureCauseView[],
  messages: string[],
  services: ServiceView[],
  nodes: NodeView[],
  deployments: UnsettledDeploymentView[],
  outage: OutageView | null = null,
): Problem[] {
  const urls = new Map([
    ...nodes.map(({ name, id }) => [name, pageUrl("nodes", id, "diagnosis")] as const),
    ...services.map(({ id }) => [id, pageUrl("services", id, "diagnosis")] as const),
  ]);
  const affected = outage ? [...outage.nodes, ...outage.down, ...outage.degraded, ...outage.blocked] : [];
  const explained = new Set([...affected, ...findings.flatMap((finding) => [finding.subject, ...finding.affects])]);
  const otherFindings = findings.filter(({ subject }) => !affected.includes(subject));
  const problems: Problem[] = otherFindings.map((finding) => ({
    ...finding,
    verdict: finding.verdict.startsWith(`${finding.subject} `)
      ? finding.verdict.slice(finding.subject.length + 1)
      : finding.verdict,
    tone: "bad",
  }));
  if (outage) problems.unshift({ subject: "", verdict: outage.problem, tone: "bad" });
  for (const { name, liveness } of nodes) {
    if (liveness === "dead" && !explained.has(name)) problems.push({ subject: name, verdict: "is down", tone: "bad" });
  }
  for (const deployment of deployments.filter(({ problem }) => messages.includes(problem))) {
    const { problem, status } = deployment;
    problems.push({ subject: "", verdict: problem, tone: toneOf(status), url: deploymentUrl(deployment) });
  }
  for (const message of messages) {
    if (message === outage?.problem || deployments.some(({ problem }) => problem === message)) continue;
    const down = services.find(({ id, status }) => status === "down" && message.startsWith(`${id} `));
    const [, subject = "", verdict = message] = (down ? /^(\S+) (.*)/s : /^(\S+): (.*)/s).exec(message) ?? [];
    const isRepeated = explained.has(subject) && services.some(({ id }) => id === subject);
    if (!isRepeated) problems.push({ subject, verdict, tone: down ? "bad" : "warn" });
  }
  return problems.map((problem) => ({ ...problem, url: problem.url ?? urls.get(problem.subject) }));
}
