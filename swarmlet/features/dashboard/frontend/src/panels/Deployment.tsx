/** One deployment: its stages, its findings, its log, its differences and its source. */
import { Fragment, type ComponentChildren as Children } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { ActionButton } from "../actions/ActionDialog";
import { approveDeployment, cancelDeployment } from "../actions/deployments";
import { Diff, Risks } from "../actions/Plan";
import { rollBackStack } from "../actions/undo";
import type { DeploymentView, LogLine } from "../api/schema";
import { Card, Facts, Loaded, Notice } from "../components/layout";
import { Badge, Elapsed, now, Time } from "../components/values";
import {
  countDropped,
  deploymentUrl,
  describeDeployment,
  describeProbation,
  describeRequester,
  describeStatus,
  listStages,
} from "../logic/deployments";
import { formatClock, formatCount, formatDuration, formatZone } from "../logic/format";
import { toneOf } from "../logic/health";
import { stripEscapes } from "../logic/text";
import { can } from "../state/cluster";
import { useDeploymentLog } from "../state/deploymentLog";
import { useApi } from "../state/resource";
import { Access } from "./Access";
import { Editor } from "./Editor";
import { Commit } from "./Git";
import { Report } from "./Report";

/** A log follows its end only while the reader has scrolled to within this distance of it. */
const FOLLOW_MARGIN_PX = 40;

export function Deployment({ stack, number, repository }: { stack: string; number: string; repository?: string }) {
  return (
    <Loaded from={useApi("/v1/stacks/{stack}/deployments/{number}", { stack, number })}>
      {(deployment) => (
        <>
          <Summary deployment={deployment} repository={repository} />
          {deployment.is_current && <Access stack={stack} />}
          {can("inspect", stack) ? (
            <Log deployment={deployment} />
          ) : (
            <Notice tone="neutral" text="The log may quote the stack's files, so it needs the permission inspect." />
          )}
          <Contents deployment={deployment} />
        </>
      )}
    </Loaded>
  );
}

/** Only a deployment's own page, which shows what became of it, offers the way back to one that has not worked. */
export function DeploymentActions({ deployment, isOwnPage }: { deployment: DeploymentView; isOwnPage?: boolean }) {
  const { stack, number, status, can_cancel, activated_at, is_current, is_rollback_target } = deployment;
  const offersRollback = is_rollback_target || (!!isOwnPage && activated_at > 0 && !is_current);
  return (
    <>
      {status === "held" && <ActionButton action={approveDeployment(deployment)} primary />}
      {can_cancel && <ActionButton action={cancelDeployment(deployment)} />}
      {offersRollback && <ActionButton action={rollBackStack(stack, number)} />}
    </>
  );
}

function Summary({ deployment, repository }: { deployment: DeploymentView; repository?: string }) {
  const { stack, number, status, commit, reason, changed, snapshots, rolled_back_by } = deployment;
  const probation = describeProbation(deployment);
  const isInReport = status === "failed" && deployment.rehearsal?.outcome === "failed";
  return (
    <section class="card" aria-label={`Deployment ${number}`}>
      <header class="row">
        <h2>Deployment {number}</h2>
        <Badge state={describeStatus(deployment)} />
        {deployment.is_current && <span class="chip">current</span>}
        <span>{describeDeployment(deployment)}</span>
        <div class="row end">
          <DeploymentActions deployment={deployment} isOwnPage />
        </div>
      </header>
      <Facts
        facts={{
          Commit: !!commit && <Commit commit={commit} repository={repository} />,
          Author: deployment.commit_author || false,
          "Requested by": describeRequester(deployment),
          Started: <Time at={deployment.created_at} />,
          Duration: <Elapsed from={deployment.created_at} to={deployment.ended_at} />,
          "New tasks for": changed.length > 0 && changed.join(", "),
          "Snapshot taken of": snapshots.length > 0 && snapshots.join(", "),
          "Rolled back by": rolled_back_by > 0 && (
            <a href={deploymentUrl({ stack, number: rolled_back_by })}>Deployment {rolled_back_by}</a>
          ),
        }}
      />
      <div class="entry column tight">
        <ol class="stages" aria-label="Stages">
          {listStages(deployment, now.value).map((stage, index) => (
            <li class={toneOf(stage.status)}>
              {stage.status}
              <small>
                {formatClock(stage.at)} {index === 0 && formatZone(stage.at)}
                {!!stage.durationS && ` · ${formatDuration(stage.durationS)}`}
              </small>
            </li>
          ))}
        </ol>
        {reason && !isInReport && <p class={`notice ${toneOf(status)}`}>{reason}</p>}
        <Notice tone="busy" text={deployment.progress} />
        {probation && <p class={deployment.probation?.regression ? "notice bad" : ""}>{probation}</p>}
        {status === "held" && <p>Nothing has changed yet. The deployment continues once its risks are approved.</p>}
        {deployment.rehearsal && <Report report={deployment.rehearsal} />}
        <Risks risks={deployment.risks} />
        <Notice text={[...deployment.warnings, ...deployment.notes]} />
      </div>
    </section>
  );
}

const Log = ({ deployment: { stack, number } }: { deployment: DeploymentView }) => (
  <Loaded from={useDeploymentLog(stack, number)}>{(lines) => <LogLines lines={lines} />}</Loaded>
);

function LogLines({ lines }: { lines: LogLine[] }) {
  const box = useRef<HTMLDivElement>(null);
  const isFollowing = useRef(true);
  useLayoutEffect(() => void (isFollowing.current && box.current!.scrollTo(0, box.current!.scrollHeight)), [lines]);
  function onScroll() {
    const { scrollHeight, scrollTop, clientHeight } = box.current!;
    isFollowing.current = scrollHeight - scrollTop - clientHeight <= FOLLOW_MARGIN_PX;
  }
  return (
    <div
      class="console bounded"
      ref={box}
      onScroll={onScroll}
      role="log"
      aria-live="off"
      aria-label="Deployment log"
      tabIndex={0}
    >
      {lines.map((line, index) => (
        <Fragment key={line.number}>
          {countDropped(lines, index) > 0 && (
            <div class="line gap">… {formatCount(countDropped(lines, index), "line")} dropped …</div>
          )}
          <div class={`line log-${line.kind}`}>
            <time title={new Date(line.at * 1000).toDateString()}>{formatClock(line.at)}</time>
            <span>{stripEscapes(line.text)}</span>
          </div>
        </Fragment>
      ))}
      {!lines.length && "No output yet."}
    </div>
  );
}

function Contents({ deployment: { stack, number, status, activated_at } }: { deployment: DeploymentView }) {
  // The cluster has the contents of the deployments that the stack has run, and of a held one, for its approver.
  const hasSource = can("inspect", stack) && (activated_at > 0 || status === "held");
  if (!activated_at && !hasSource) return null;
  return (
    <Card>
      <Section title="Differences" isOpen>
        <Differences stack={stack} number={number} />
      </Section>
      {hasSource && (
        <Section title="Source">
          <Source stack={stack} number={number} />
        </Section>
      )}
    </Card>
  );
}

/** A section that loads its content only while it is open. */
function Section({ title, isOpen = false, children }: { title: string; isOpen?: boolean; children: Children }) {
  const [open, setOpen] = useState(isOpen);
  return (
    <details class="entry" open={open} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>{title}</summary>
      {open && <div class="column tight">{children}</div>}
    </details>
  );
}

const Differences = ({ stack, number }: { stack: string; number: number }) => (
  <Loaded from={useApi("/v1/stacks/{stack}/diff", { stack, new: number })}>
    {({ old, services }) => {
      if (old === number) return "There is no earlier deployment to compare it with.";
      if (!services.length) return `The services are those of deployment ${old}.`;
      return services.map(({ name, action, fields }) => (
        <>
          <p class="row">
            <Badge state={action} /> <strong>{name}</strong>
          </p>
          <Diff changes={fields} />
        </>
      ));
    }}
  </Loaded>
);

const Source = ({ stack, number }: { stack: string; number: number }) => (
  <Loaded from={useApi("/v1/stacks/{stack}/source", { stack, deployment: number })}>
    {({ files }) =>
      Object.entries(files).map(([name, text]) => (
        <>
          <code>{name}</code>
          <Editor label={name} text={text} />
        </>
      ))
    }
  </Loaded>
);
