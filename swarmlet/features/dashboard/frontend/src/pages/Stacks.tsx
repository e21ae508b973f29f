/** The list of stacks, and one stack: the main page. */
import { useEffect, useState } from "preact/hooks";
import { ActionButton } from "../actions/ActionDialog";
import { PromoteButton } from "../actions/environments";
import { checkMayDeploy, controlStack, createPreview, removeStack, STACK_NAME } from "../actions/stacks";
import type { CloneView, FollowView, IngressView, StackView, UnsettledDeploymentView } from "../api/schema";
import { Command } from "../components/Command";
import { Search } from "../components/controls";
import { Input } from "../components/Input";
import { Card, Empty, Facts, Loaded, Notice, Page, Tabs } from "../components/layout";
import { Badge, Bar, Link, Links, Time } from "../components/values";
import { deploymentUrl } from "../logic/deployments";
import { formatCount, formatDate } from "../logic/format";
import { isTemporary, shouldServe, toneOf, urgencyOf } from "../logic/health";
import { ANY_STACK } from "../logic/permissions";
import { matchesSearch } from "../logic/text";
import { pageUrl } from "../logic/urls";
import { Compose } from "../panels/Compose";
import { Data, Protection } from "../panels/Data";
import { Deployments } from "../panels/Deployments";
import { Diagnosis } from "../panels/Diagnosis";
import { Feed } from "../panels/Feed";
import { branchOf, Commit, Git } from "../panels/Git";
import { Logs } from "../panels/Logs";
import { Metrics } from "../panels/Metrics";
import { PendingVariables } from "../panels/PendingVariables";
import { ServerLoss } from "../panels/ServerLoss";
import { Endpoints, Services } from "../panels/Services";
import { Variables } from "../panels/Variables";
import { can } from "../state/cluster";
import { drafts, setDraft } from "../state/drafts";
import { useApi } from "../state/resource";
import { getParameter, route } from "../state/route";
import { StackUpdates } from "./Updates";

const RECENT_EVENTS = 6;

/** A stack is healthy in the API while a service has a warning, which must not look like all is well. */
function stackHealth({ state, services }: StackView, clone?: CloneView): string {
  if (clone && clone.step !== "created") return clone.step;
  const worst = services.map((service) => service.status).sort((a, b) => urgencyOf(a) - urgencyOf(b))[0];
  return state === "healthy" && worst && urgencyOf(worst) < urgencyOf(state) ? worst : state;
}

export const NewStackLink = () =>
  can("deploy", ANY_STACK) ? (
    <a class="button primary" href="#/deploy">
      New stack
    </a>
  ) : null;

export const NewStackPage = () => (
  <Page title="New stack" parent={<a href="#/stacks">Stacks</a>}>
    <Welcome />
  </Page>
);

/** The ways to deploy an application. */
export function Welcome({ title = "Deploy an application" }: { title?: string }) {
  const [name, setName] = useState("");
  const exists = useApi("/v1/stacks").data?.items.some((stack) => stack.name === name);
  const objection = exists ? `${name} exists already. Choose another name.` : checkMayDeploy(name) || "";
  function open(event: SubmitEvent) {
    event.preventDefault();
    location.hash = pageUrl("stacks", name, (event.submitter as HTMLButtonElement | null)?.value || "compose");
  }
  return (
    <Card title={title}>
      <div class="ways">
        {can("deploy", ANY_STACK) && (
          <form class="entry column" onSubmit={open}>
            <h3>In the browser</h3>
            <p class="muted">
              A stack is one application: the services of a Compose file. Paste that file, or deploy a Git branch after
              each push.
            </p>
            <Input field={{ ...STACK_NAME, placeholder: "shop" }} value={name} onInput={setName} />
            <Notice text={objection} />
            <div class="row">
              <button class="primary" value="compose" disabled={!!objection}>
                Write a Compose file
              </button>
              {can("administer", name || ANY_STACK) && (
                <button value="git" disabled={!!objection}>
                  Connect a repository
                </button>
              )}
            </div>
          </form>
        )}
        {can("deploy", ANY_STACK) && (
          <div class="entry column">
            <h3>From a template</h3>
            <p class="muted">Install a known application from the catalogues of Coolify and Dokploy.</p>
            <div class="row">
              <a class="button" href="#/templates">
                Browse templates
              </a>
            </div>
          </div>
        )}
        <div class="entry column">
          <h3>From your computer</h3>
          <p class="muted">
            In the directory of your <code>compose.yaml</code>, this also builds its images and sends the files that it
            mounts. You can edit the stack here afterwards.
          </p>
          <Command text="swarmlet deploy" />
        </div>
      </div>
    </Card>
  );
}

export function StacksPage() {
  const stacks = useApi("/v1/stacks");
  const follows = useApi("/v1/follows").data?.items ?? [];
  const clones = useApi("/v1/clones").data?.items ?? [];
  const unsettled = useApi("/v1/deployments").data?.items ?? [];
  const ingress = useApi("/v1/ingress").data;
  const actions = (
    <>
      <Search label="Filter" />
      <NewStackLink />
    </>
  );
  return (
    <Page title="Stacks" actions={actions}>
      <Loaded from={stacks}>
        {({ items }) => {
          const followed = follows.filter((follow) => follow.stack === follow.source).map((follow) => follow.stack);
          const requested = unsettled.map((deployment) => deployment.stack);
          const all = [...new Set([...items.map((stack) => stack.name), ...followed, ...requested])].sort();
          const names = all.filter((name) => matchesSearch(name, getParameter("q")));
          if (!all.length) return <Welcome title="Nothing is deployed yet" />;
          if (!names.length) return <Empty>Nothing matches “{getParameter("q")}”.</Empty>;
          return (
            <div class="cards">
              {names.map((name) => (
                <StackCard
                  key={name}
                  name={name}
                  ingress={ingress}
                  unsettled={unsettled.filter((deployment) => deployment.stack === name)}
                  stack={items.find((stack) => stack.name === name)}
                  follow={follows.find((follow) => follow.stack === name)}
                  clone={clones.find((clone) => clone.name === name)}
                />
              ))}
            </div>
          );
        }}
      </Loaded>
    </Page>
  );
}

interface Props {
  name: string;
  /** Absent before the first deploy. */
  stack?: StackView;
  follow?: FollowView;
  clone?: CloneView;
}

function StackCard({
  name,
  stack,
  follow,
  clone,
  ingress,
  unsettled,
}: Props & { ingress?: IngressView; unsettled: UnsettledDeploymentView[] }) {
  const state = stack ? stackHealth(stack, clone) : "not deployed";
  const services = stack?.services.filter(shouldServe) ?? [];
  const sum = (key: "ready" | "desired") => services.reduce((total, service) => total + service[key], 0);
  return (
    <section class="card entry column tight" aria-label={name}>
      <div class="row">
        <h2>
          <Link to="stacks" id={name} />
        </h2>
        <div class="row end">
          <Badge state={state} />
        </div>
      </div>
      <Endpoints services={stack?.services ?? []} ingress={ingress} empty="No public address" />
      {unsettled.map((deployment) => (
        <div key={deployment.number} class="row">
          <a href={deploymentUrl(deployment)}>Deployment {deployment.number}</a>
          <Badge state={deployment.status} />
        </div>
      ))}
      <Notice tone={toneOf(state)} text={stack?.state_reason} isState />
      <Notice text={stack?.problem || unsettled.map((deployment) => deployment.problem)} />
      <Bar share={sum("ready") / sum("desired")} tone={toneOf(state)} />
      <p class="muted">
        {stack && formatCount(stack.services.length, "service")}
        {sum("desired") > 0 && ` · ${sum("ready")} of ${formatCount(sum("desired"), "task")} ready`}
      </p>
      <small>
        {stack && (
          <>
            Runs deployment {stack.deployment}, <Time at={stack.deployed_at} />
          </>
        )}
        {stack?.parent && ` · ${(stack.purpose ?? "preview").replace("-", " ")} of ${stack.parent}`}
        {follow && !stack?.parent && `${stack ? " · " : ""}Git ${branchOf(follow) || "branch"}: ${follow.state}`}
      </small>
    </section>
  );
}

export function StackPage({ id }: { id: string }) {
  const resource = useApi("/v1/stacks/{stack}", { stack: id });
  const follows = useApi("/v1/follows");
  const clones = useApi("/v1/clones").data?.items ?? [];
  const stack = resource.data;
  const isNew = resource.status === 404 && can("read", id);
  const clone = clones.find(({ name }) => name === id);
  const follow = follows.data?.items.find((view) => view.stack === id);
  const isEditable = !!follows.data && !follow;
  const props = { name: id, stack, follow, clone };

  const deployments = useApi("/v1/stacks/{stack}/deployments", { stack: id });
  const sent = deployments.data?.items.find(({ number }) => number === drafts.value[id]?.sentAs);
  const isDraftApplied = !!sent && (sent.activated_at > 0 || sent.status === "unchanged");
  useEffect(() => void (isDraftApplied && setDraft(id)), [id, isDraftApplied]);
  // Until it is known that a new stack has no deployments, its first tab must not be the editor.
  const hasDeployments = !!stack || deployments.status !== 404;
  // A removed stack has no history, but its saved data can still be restored.
  const saved = useApi(!hasDeployments && "/v1/stacks/{stack}/timeline", { stack: id });
  const timeline = hasDeployments ? deployments : !!saved.data?.items.length && { data: { items: [] } };
  const isFirstTabKnown = hasDeployments || !!saved.data || !!saved.error;

  const tabs = (
    // Without the list of follows, a stack that follows Git would look editable.
    <Loaded from={follows}>
      {({ items }) => (
        <Tabs
          tabs={{
            Deployments: timeline && (
              <Deployments {...props} deployments={timeline}>
                <Notices {...props} />
              </Deployments>
            ),
            Overview: stack && (
              <Summary
                {...props}
                stack={stack}
                clones={clones.filter((other) => other.parent === id && !isTemporary(other))}
              />
            ),
            Compose: can("inspect", id) && (stack || !follow) && (
              <Compose {...props} deployments={deployments.data?.items ?? []} />
            ),
            Git: <Git stack={id} follows={items} />,
            Updates: stack && !stack.parent && <StackUpdates stack={id} />,
            Variables: (
              <>
                {stack && <PendingVariables stack={id} follow={follow} />}
                <Variables stack={id} followsGit={!!follow} />
              </>
            ),
            Data: stack && <Data stack={id} />,
            Logs: stack && <Logs stack={id} />,
            Metrics: stack && <Metrics stack={id} />,
            Diagnosis: stack && <Diagnosis target={id} />,
          }}
        />
      )}
    </Loaded>
  );
  return (
    <Page
      title={id}
      parent={<a href="#/stacks">Stacks</a>}
      state={stack ? stackHealth(stack, clone) : isNew ? "not deployed" : undefined}
      actions={
        stack ? (
          <Actions stack={stack} clone={clone} isEditable={isEditable} />
        ) : (
          isNew && isEditable && <PromoteButton stack={id} exists={false} />
        )
      }
    >
      <Loaded from={isNew ? { data: isFirstTabKnown } : { ...resource, data: !!stack }}>{() => tabs}</Loaded>
    </Page>
  );
}

function Actions({ stack, clone, isEditable }: { stack: StackView; clone?: CloneView; isEditable: boolean }) {
  const { name, services } = stack;
  const isRunning = services.some((service) => !service.is_stopped);
  return (
    <>
      {services.some((service) => service.is_stopped) && <ActionButton action={controlStack(name, "Start")} />}
      {isRunning && <ActionButton action={controlStack(name, "Restart")} />}
      {isRunning && <ActionButton action={controlStack(name, "Stop")} />}
      <ActionButton action={createPreview(name, clone)} />
      <ActionButton action={removeStack(stack)} />
      {isEditable && can("deploy", name) && route.value.segments[2] !== "compose" && (
        <a class="button primary" href={pageUrl("stacks", name, "compose")}>
          Edit and deploy
        </a>
      )}
    </>
  );
}

function Notices({ stack, follow, clone }: Props) {
  // The stack's own reason covers the services that an outage affects.
  const services = stack?.services.filter((service) => !(service.is_affected_by_outage && stack.state_reason)) ?? [];
  const problems = services.map(({ id, verdict, problem }) => (verdict || problem) && `${id}: ${verdict || problem}`);
  return (
    <>
      <Notice tone="bad" text={clone?.error} />
      <Notice tone="busy" text={clone?.progress} />
      {stack && <Notice tone={toneOf(stack.state)} text={stack.state_reason} isState />}
      <Notice text={[stack?.problem, ...problems, ...(clone?.warnings ?? []), ...(follow?.remarks ?? [])]} />
      {stack && <PendingVariables stack={stack.name} follow={follow} />}
    </>
  );
}

function Summary({ name, stack, follow, clone, clones }: Props & { stack: StackView; clones: CloneView[] }) {
  const deployments = useApi("/v1/stacks/{stack}/deployments", { stack: name }).data?.items ?? [];
  const ingress = useApi("/v1/ingress").data;
  const current = deployments.find((deployment) => deployment.is_current);
  return (
    <>
      <Notices {...{ name, stack, follow, clone }} />
      <Notice tone="busy" text={deployments.map((deployment) => deployment.progress)} />
      <Notice text={current?.notes} />
      <Card>
        <Facts
          facts={{
            URLs: (
              <span class="row">
                <Endpoints services={stack.services} ingress={ingress} empty="None" />
                {can("deploy", name) && !follow && !clone && (
                  <a href={`${pageUrl("stacks", name, "compose")}?domain=1`}>+ Add a domain</a>
                )}
              </span>
            ),
            Runs: (
              <>
                <a href={deploymentUrl({ stack: name, number: stack.deployment })}>Deployment {stack.deployment}</a>
                {current && (
                  <span class="muted">
                    {" "}
                    by {current.author || "the cluster"}, <Time at={current.created_at} />
                  </span>
                )}
              </>
            ),
            Commit: !!current?.commit && <Commit commit={current.commit} repository={follow?.repository} />,
            Branch: !!follow && <a href={pageUrl("stacks", name, "git")}>{branchOf(follow) || follow.repository}</a>,
            [clone && isTemporary(clone) ? "Rehearsal of" : "Preview of"]: !!clone && (
              <>
                <Link to="stacks" id={clone.parent} />{" "}
                <span class="muted">with the data of {formatDate(clone.data_at)}</span>
              </>
            ),
            Expires: !!clone?.expires_at && <Time at={clone.expires_at} />,
            Previews: clones.length > 0 && <Links to="stacks" ids={clones.map((other) => other.name)} />,
          }}
        />
      </Card>
      <Services services={{ data: { items: stack.services } }} isOneStack />
      <ServerLoss stack={name} />
      <Protection stack={name} />
      <Card title="Recent activity" actions={<a href={`#/events?stack=${name}`}>All events</a>}>
        <Feed stack={name} limit={RECENT_EVENTS} />
      </Card>
    </>
  );
}
