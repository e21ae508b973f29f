/** The overview's problems: diagnosed causes first, then the status messages that they do not cover. */
import { useState } from "preact/hooks";
import { DestinationButton } from "../actions/backups";
import type { NodeView, ServiceView } from "../api/schema";
import { Card, Notice } from "../components/layout";
import { Prose, Time } from "../components/values";
import { nodeHealth } from "../logic/health";
import { listProblems } from "../logic/problems";
import { status } from "../state/cluster";
import { useApi, useSampledApi } from "../state/resource";

const SHOWN_MAX = 5;
const DIAGNOSIS_INTERVAL_MS = 30_000;

interface Props {
  services: ServiceView[];
  nodes: NodeView[];
}

/** Show the problems, and below them the standing conditions, which need no action now. */
export const Problems = (props: Props) => (
  <>
    <ProblemList {...props} />
    {!!status.value.data?.notes.length && (
      <div class="notice neutral">
        {status.value.data.notes.map((note) => (
          <p>
            <Prose text={note} />
          </p>
        ))}
      </div>
    )}
  </>
);

function ProblemList({ services, nodes }: Props) {
  // Diagnosing the whole cluster makes every node read logs.
  const symptoms = [...services.map((service) => service.status + !service.verdict), ...nodes.map(nodeHealth)];
  const diagnosis = useSampledApi("/v1/diagnose", DIAGNOSIS_INTERVAL_MS, symptoms.join());
  const [showsAll, setShowsAll] = useState(false);
  const deployments = useApi("/v1/deployments").data?.items ?? [];
  const backups = useApi("/v1/stack-backups").data?.items ?? [];
  const lacksBackups = backups.some(({ volumes, schedule }) => volumes.length && !schedule);
  const messages = status.value.data?.problems ?? [];
  const findings = diagnosis.data?.findings ?? [];
  const problems = listProblems(findings, messages, services, nodes, deployments, status.value.data?.outage);
  const gap = status.value.error ?? diagnosis.error ?? diagnosis.data?.missing.slice(0, SHOWN_MAX).join("; ");
  if (!problems.length) {
    if (gap) return <Notice text={`The diagnosis is incomplete: ${gap}`} />;
    return diagnosis.data && status.value.data ? (
      <Notice tone="good" text="No problems found." />
    ) : (
      <Notice tone="neutral" text="Looking for problems…" />
    );
  }
  const toggle = (
    <button onClick={() => setShowsAll(!showsAll)}>{showsAll ? "Show fewer" : `Show all ${problems.length}`}</button>
  );
  return (
    <Card
      title="Problems"
      actions={
        <>
          {lacksBackups && <DestinationButton />}
          {problems.length > SHOWN_MAX && toggle}
        </>
      }
    >
      {problems.slice(0, showsAll ? undefined : SHOWN_MAX).map(({ subject, verdict, advice, since, url, tone }) => (
        <article class={`entry marked problem ${tone}`}>
          <div>
            <p>
              <strong>{subject}</strong> <Prose text={verdict} />
            </p>
            <p class="muted">
              <Prose text={advice} />
            </p>
          </div>
          {since && (
            <span class="muted">
              <Time at={since} />
            </span>
          )}
          {url && (
            <a class="button" href={url} aria-label={subject ? `Evidence for ${subject}` : undefined}>
              {subject ? "Evidence" : "Open deployment"}
            </a>
          )}
        </article>
      ))}
      <Notice text={diagnosis.error && `The diagnosis failed: ${diagnosis.error}`} />
    </Card>
  );
}
