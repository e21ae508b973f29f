/** The repository that a stack follows, and the previews of its pull requests. */
import { ActionButton } from "../actions/ActionDialog";
import { approveCommit, connectGit, controlGit } from "../actions/git";
import type { FollowDetails, FollowView } from "../api/schema";
import { Command } from "../components/Command";
import { Card, Empty, Facts, Loaded, Notice } from "../components/layout";
import { badgeColumn, linkColumn, Table, timeColumn } from "../components/Table";
import { Badge, ExternalLink, Link, Time } from "../components/values";
import { deploymentUrl } from "../logic/deployments";
import { quote, UNKNOWN } from "../logic/format";
import { repositoryUrl } from "../logic/urls";
import { can } from "../state/cluster";
import { useApi, type Resource } from "../state/resource";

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

/** The button that approves a fork's commit, if one waits. */
function Approval({ follow: { source, unapproved_commit } }: { follow: FollowView }) {
  return unapproved_commit ? <ActionButton action={approveCommit(source, unapproved_commit)} /> : null;
}

function ConnectButton({ stack, stored }: { stack: string; stored?: FollowDetails }) {
  const ingress = useApi("/v1/ingress").data;
  const stacks = useApi("/v1/stacks").data?.items.map(({ name }) => name);
  if (!ingress || !stacks) return null;
  return <ActionButton action={connectGit(stack, { stored, domain: ingress.domain, stacks })} primary={!stored} />;
}

export function Git({ stack, follows }: { stack: string; follows: FollowView[] }) {
  const follow = follows.find((view) => view.stack === stack);
  const details = useApi(!!follow && can("inspect", follow.source) && "/v1/stacks/{stack}/git", { stack });
  if (!follow)
    return (
      <Card title="Repository" actions={<ConnectButton stack={stack} />}>
        <Empty command={`swarmlet git connect ${stack} URL`}>
          This stack is not connected to a repository. A connected stack is deployed after each push, and each pull
          request can get a preview with its own database.
        </Empty>
      </Card>
    );
  const isPreview = follow.source !== stack;
  const actions = (
    <>
      <Approval follow={follow} />
      {!isPreview && details.data && <ConnectButton stack={stack} stored={details.data} />}
      {!isPreview && <ActionButton action={controlGit(stack, follow.state === "paused" ? "Resume" : "Pause")} />}
      {!isPreview && <ActionButton action={controlGit(stack, "Disconnect")} />}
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
        {can("inspect", follow.source) && <Details details={details} />}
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

const Details = ({ details }: { details: Resource<FollowDetails> }) => (
  <Loaded from={details}>
    {({ options, has_token, deploy_key }) => (
      <div class="entry column tight">
        <Facts
          facts={{
            Directory: options.path !== "." && options.path,
            Files: options.files.join(", ") || false,
            "Access token": has_token ? "stored" : "none",
            Rehearsals: options.rehearses ? "before each deploy" : "off",
            Check: options.check.length > 0 && <code>{options.check.map(quote).join(" ")}</code>,
            Previews: options.previews ? `up to ${options.previews.count_max}` : "off",
            "Data of previews": !!options.previews?.data_from && `a copy of ${options.previews.data_from}`,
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
