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

/** List the findings, then dead nodes and status messages, except those about a service that a finding explains. */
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
  for (const message of messages) {
    const deployment = deployments.find(({ problem }) => problem === message);
    if (deployment) {
      problems.push({ subject: "", verdict: message, tone: toneOf(deployment.status), url: deploymentUrl(deployment) });
      continue;
    }
    const down = services.find(({ id, status }) => status === "down" && message.startsWith(`${id} `));
    const [, subject = "", verdict = message] = (down ? /^(\S+) (.*)/s : /^(\S+): (.*)/s).exec(message) ?? [];
    const isRepeated = explained.has(subject) && services.some(({ id }) => id === subject);
    if (!isRepeated) problems.push({ subject, verdict, tone: down ? "bad" : "warn" });
  }
  return problems.map((problem) => ({ ...problem, url: problem.url ?? urls.get(problem.subject) }));
}
