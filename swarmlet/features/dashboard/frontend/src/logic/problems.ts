/** Combines the diagnosis, which takes seconds, with the live status, which gives no causes. */
import type { FailureCauseView, NodeView, ServiceView, UnsettledDeploymentView } from "../api/schema";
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
 * List the findings, dead nodes, deployments that need attention, and then the other status messages, except those
 * about a service that a finding explains.
 */
export function listProblems(
  findings: FailureCauseView[],
  messages: string[],
  services: ServiceView[],
  nodes: NodeView[],
  deployments: UnsettledDeploymentView[],
): Problem[] {
  const urls = new Map([
    ...nodes.map(({ name, id }) => [name, pageUrl("nodes", id, "diagnosis")] as const),
    ...services.map(({ id }) => [id, pageUrl("services", id, "diagnosis")] as const),
  ]);
  const explained = new Set(findings.flatMap((finding) => [finding.subject, ...finding.affects]));
  const problems: Problem[] = findings.map((finding) => ({
    ...finding,
    verdict: finding.verdict.startsWith(`${finding.subject} `)
      ? finding.verdict.slice(finding.subject.length + 1)
      : finding.verdict,
    tone: "bad",
  }));
  for (const { name, liveness } of nodes) {
    if (liveness === "dead" && !explained.has(name)) problems.push({ subject: name, verdict: "is down", tone: "bad" });
  }
  for (const deployment of deployments.filter(({ problem }) => messages.includes(problem))) {
    const { problem, status } = deployment;
    problems.push({ subject: "", verdict: problem, tone: toneOf(status), url: deploymentUrl(deployment) });
  }
  for (const message of messages) {
    if (deployments.some(({ problem }) => problem === message)) continue;
    const down = services.find(({ id, status }) => status === "down" && message.startsWith(`${id} `));
    const [, subject = "", verdict = message] = (down ? /^(\S+) (.*)/s : /^(\S+): (.*)/s).exec(message) ?? [];
    const isRepeated = explained.has(subject) && services.some(({ id }) => id === subject);
    if (!isRepeated) problems.push({ subject, verdict, tone: down ? "bad" : "warn" });
  }
  return problems.map((problem) => ({ ...problem, url: problem.url ?? urls.get(problem.subject) }));
}
