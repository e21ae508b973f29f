/** A stack's main tab: its timeline of deployments and saved data, or the deployment that the URL names. */
import type { ComponentChildren as Children } from "preact";
import { ActionButton } from "../actions/ActionDialog";
import { redeploy, redeployBranch } from "../actions/deployments";
import { PromoteButton } from "../actions/environments";
import type { DeploymentView, FollowView, StackView } from "../api/schema";
import { Card, Empty, Loaded, Notice } from "../components/layout";
import { Badge, Elapsed, Time } from "../components/values";
import {
  deploymentUrl,
  describeDeployment,
  describeProbation,
  describeRequester,
  describeStatus,
} from "../logic/deployments";
import { toneOf } from "../logic/health";
import { buildTimeline, listSilentNodes } from "../logic/timeline";
import { can } from "../state/cluster";
import { useApi, type Resource } from "../state/resource";
import { route } from "../state/route";
import { Deployment, DeploymentActions } from "./Deployment";
import { Commit } from "./Git";
import { SavedData } from "./SavedData";
import { Endpoints } from "./Services";

interface Props {
  name: string;
  /** Absent until a deployment has been activated. */
  stack?: StackView;
  follow?: FollowView;
  deployments: Resource<{ items: DeploymentView[] }>;
  /** Shown above the list. */
  children: Children;
}

export function Deployments({ name, stack, follow, deployments, children }: Props) {
  const ingress = useApi("/v1/ingress").data;
  const source = useApi(!!stack && can("inspect", name) && "/v1/stacks/{stack}/source", { stack: name });
  const chosen = route.value.segments[3];
  // A preview is deployed by the pushes to its pull request, and a clone has no source.
  const action = follow
    ? follow.source === name && redeployBranch(name)
    : stack && !stack.parent && redeploy(name, source);
  const redeployButton = action && <ActionButton action={action} />;
  if (chosen)
    return <Deployment key={`${name}/${chosen}`} stack={name} number={chosen} repository={follow?.repository} />;

  const actions = (
    <>
      {stack && <Endpoints services={stack.services} ingress={ingress} empty="" />}
      {stack && !stack.parent && !follow && <PromoteButton stack={name} exists />}
      {redeployButton}
    </>
  );
  return (
    <>
      {children}
      <Card title="Timeline" actions={actions}>
        <Loaded from={deployments}>
          {({ items }) => <Timeline name={name} deployments={items} repository={follow?.repository} />}
        </Loaded>
      </Card>
    </>
  );
}

interface TimelineProps {
  name: string;
  deployments: DeploymentView[];
  repository?: string;
}

function Timeline({ name, deployments, repository }: TimelineProps) {
  const saved = useApi("/v1/stacks/{stack}/timeline", { stack: name });
  const backups = useApi("/v1/stack-backups").data?.items.find(({ stack }) => stack === name)?.sets ?? [];
  const entries = buildTimeline(deployments, saved.data?.items ?? []);
  const isRestored = deployments.some(({ is_current, data_at }) => is_current && data_at > 0);
  const volumes = useApi("/v1/volumes").data?.items ?? [];
  const silentNodes = listSilentNodes(volumes.filter(({ stack }) => stack === name));
  return (
    <>
      <Notice text={saved.error && `The saved data cannot be listed: ${saved.error}`} />
      {!entries.length && <Empty>Nothing has been deployed yet.</Empty>}
      {entries.map((entry) =>
        "deployment" in entry ? (
          <Row key={entry.deployment.number} deployment={entry.deployment} repository={repository} />
        ) : (
          // New points in time are added at the top, so the oldest identifies the row.
          <SavedData
            key={entry.points.at(-1)!.id}
            stack={name}
            points={entry.points}
            context={{ isRestored, silentNodes }}
            backups={backups}
          />
        ),
      )}
    </>
  );
}

function Row({ deployment, repository }: { deployment: DeploymentView; repository?: string }) {
  const { number, status, commit, commit_author, created_at, ended_at, reason, progress, risks } = deployment;
  const unapproved = status === "held" ? risks.filter((risk) => !risk.approved_by) : [];
  const headline = describeDeployment(deployment);
  return (
    <article class={`entry deployment ${toneOf(describeStatus(deployment))}`} aria-label={`Deployment ${number}`}>
      <div class="status">
        <Badge state={describeStatus(deployment)} />
      </div>
      <div class="subject">
        <div class="row tight">
          <a href={deploymentUrl(deployment)}>Deployment {number}</a>
          {deployment.is_current && <span class="chip">current</span>}
          {headline && <span>{headline}</span>}
        </div>
        <small>
          {commit && (
            <>
              <Commit commit={commit} repository={repository} />
              {commit_author && ` by ${commit_author}`} ·{" "}
            </>
          )}
          requested by {describeRequester(deployment)} · <Time at={created_at} /> · {ended_at ? "took" : "for"}{" "}
          <Elapsed from={created_at} to={ended_at} />
        </small>
        {(reason || progress) && <p class="reason">{reason || progress}</p>}
        {describeProbation(deployment) && <p class="reason">{describeProbation(deployment)}</p>}
        {deployment.is_only_rehearsal && risks.length > 0 && (
          <p class="reason">Found {risks.map(({ id }) => id).join(", ")}</p>
        )}
        {unapproved.length > 0 && (
          <p class="reason">Needs an approval of {unapproved.map(({ id }) => id).join(", ")}</p>
        )}
      </div>
      <div class="row end">
        <DeploymentActions deployment={deployment} />
      </div>
    </article>
  );
}
