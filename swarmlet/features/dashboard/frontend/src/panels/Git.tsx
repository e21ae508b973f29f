/** The repository that a stack follows, and the previews of its pull requests. */
import { ActionButton } from "../actions/ActionDialog";
import { approve, controlGit, follow as startFollowing } from "../actions/stacks";
import type { FollowView } from "../api/schema";
import { Command } from "../components/Command";
import { Card, Empty, Facts, Loaded, Notice } from "../components/layout";
import { badgeColumn, linkColumn, Table, timeColumn } from "../components/Table";
import { Badge, ExternalLink, Link, Time } from "../components/values";
import { deploymentUrl } from "../logic/deployments";
import { UNKNOWN } from "../logic/format";
import { repositoryUrl } from "../logic/urls";
import { can } from "../state/cluster";
import { useApi } from "../state/resource";

export const branchOf = ({ ref }: FollowView) => ref.replace(/^refs\/(heads\/)?/, "");

export function Commit({ commit, repository }: { commit: string; repository?: string }) {
  const url = repository && repositoryUrl(repository);
  return (
    <code>{commit ? <ExternalLink url={url && `${url}/commit/${commit}`} text={commit.slice(0, 8)} /> : UNKNOWN}</code>
  );
}

/** Link to the commit that runs now, which need not be the one that was tried last. */
export function CommitLink({ stack, repository }: { stack: string; repository: string }) {
  const current = useApi("/v1/stacks/{stack}/deployments", { stack }).data?.items.find(({ is_current }) => is_current);
  return current?.commit ? <Commit commit={current.commit} repository={repository} /> : <>no commit</>;
}

/** Link to the deployment of the commit that was tried last. */
function DeploymentLink({ follow: { stack, deployment } }: { follow: FollowView }) {
  return deployment ? (
    <a href={deploymentUrl({ stack, number: deployment })}>Deployment {deployment}</a>
  ) : (
    <>{UNKNOWN}</>
  );
}

/** A commit that waits is named in a remark, with the command that approves it. */
function Approval({ follow }: { follow: FollowView }) {
  const [, commit] = /swarmlet git approve \S+ ([0-9a-f]{40,64})/.exec(follow.remarks.join(" ")) ?? [];
  return commit ? <ActionButton action={approve(follow.source, commit)} /> : null;
}

export function Git({ stack, follows }: { stack: string; follows: FollowView[] }) {
  const follow = follows.find((view) => view.stack === stack);
  if (!follow)
    return (
      <Card title="Repository" actions={<ActionButton action={startFollowing(stack)} primary />}>
        <Empty command={`swarmlet git connect ${stack} URL`}>
          This stack follows no repository. One that does is deployed after each push, and each pull request can get a
          preview with its own database.
        </Empty>
      </Card>
    );
  const isPreview = follow.source !== stack;
  const actions = (
    <>
      <Approval follow={follow} />
      {!isPreview && <ActionButton action={controlGit(stack, follow.state === "paused" ? "Resume" : "Pause")} />}
      {!isPreview && <ActionButton action={controlGit(stack, "Unfollow")} />}
    </>
  );
  return (
    <>
      <Card title="Repository" actions={actions}>
        <Facts
          facts={{
            Repository: <ExternalLink url={repositoryUrl(follow.repository)} text={follow.repository} />,
            Branch: branchOf(follow),
            "Preview of": isPreview && <Link to="stacks" id={follow.source} />,
            "Last commit tried": <Commit {...follow} />,
            State: <Badge state={follow.state} />,
            Started: <Time at={follow.started_at} />,
            Log: follow.deployment > 0 && <DeploymentLink follow={follow} />,
          }}
        />
        <Notice text={follow.remarks} />
        {can("inspect", follow.source) && <Details stack={stack} />}
      </Card>
      {!isPreview && (
        <Card title="Previews">
          <Table<FollowView>
            rows={follows.filter((view) => view.source === stack && view !== follow)}
            empty="No pull request has a preview."
            columns={[
              linkColumn("Preview", "stacks", (preview) => preview.stack),
              badgeColumn("State", (preview) => preview.state),
              { title: "URL", cell: ({ url }) => <ExternalLink url={url} text={url || UNKNOWN} /> },
              { title: "Commit", cell: (preview) => <Commit {...preview} /> },
              { title: "Log", cell: (preview) => <DeploymentLink follow={preview} /> },
              timeColumn("Started", (preview) => preview.started_at),
              { title: "Remarks", value: (preview) => preview.remarks.join("; "), wraps: true },
              { title: "Actions", cell: (preview) => <Approval follow={preview} /> },
            ]}
          />
        </Card>
      )}
    </>
  );
}

const Details = ({ stack }: { stack: string }) => (
  <Loaded from={useApi("/v1/stacks/{stack}/git", { stack })}>
    {({ options, deploy_key }) => (
      <div class="entry column tight">
        <Facts
          facts={{
            Directory: options.path,
            Rehearsals: options.rehearses ? "before each deploy" : "off",
            Previews: options.previews ? `up to ${options.previews.count_max}` : "off",
            Builds: options.builds ? "allowed" : "not allowed",
          }}
        />
        <details>
          <summary>Deploy key</summary>
          <Command text={deploy_key} isValue />
        </details>
      </div>
    )}
  </Loaded>
);
