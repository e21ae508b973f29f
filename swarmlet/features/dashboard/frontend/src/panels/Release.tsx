/** Plans a draft, and creates its deployment. Only the exact input whose plan is shown can be rehearsed or deployed. */
import { useEffect, useState } from "preact/hooks";
import { ActionButton, toast } from "../actions/ActionDialog";
import { cancelDeployment, MISSING_FILES, showDeployment } from "../actions/deployments";
import { Plan, PLAN_CHANGED, Risks } from "../actions/Plan";
import { useSubmit } from "../actions/useSubmit";
import { ApiError, request } from "../api/http";
import type { DeploymentView, DeployReply, DeployRequest, PlanView } from "../api/schema";
import { Input } from "../components/Input";
import { Card, Notice } from "../components/layout";
import { Badge, Time } from "../components/values";
import {
  advisesAgainst,
  deploymentUrl,
  describeStatus,
  hasChangedRisk,
  isWaiting,
  listVerdicts,
} from "../logic/deployments";
import { formatCount } from "../logic/format";
import { isSamePlan } from "../logic/plans";
import { listErrors, listWarnings, type Remark } from "../logic/remarks";
import { fillPath, pageUrl } from "../logic/urls";
import { can, readOnlyReason } from "../state/cluster";
import { buildRequest, drafts, findRehearsal, isEdited, setDraft, setRehearsal, type Draft } from "../state/drafts";
import { useApi } from "../state/resource";
import { Report } from "./Report";

interface Props {
  stack: string;
  exists: boolean;
  draft: Draft;
  onRemarks(remarks: Remark[]): void;
}

const fetchPlan = (stack: string, body: Partial<DeployRequest>) =>
  request<PlanView>("PUT", fillPath("/v1/dry-run/stacks/{stack}", { stack }), body);

export function Release(props: Props) {
  const { stack, draft, onRemarks } = props;
  const [planned, setPlanned] = useState<{ draft: Draft; plan: PlanView }>();
  const [errors, setErrors] = useState<Remark[]>([]);
  const { submit, isBusy, error } = useSubmit(async () => {
    [setPlanned(undefined), setErrors([]), onRemarks([])];
    try {
      const plan = await fetchPlan(stack, buildRequest(draft));
      setPlanned({ draft, plan });
      onRemarks(listWarnings(plan.warnings));
    } catch (failure) {
      const located = failure instanceof ApiError ? listErrors(failure.problem) : [];
      setErrors(located.length === (failure as ApiError).problem?.refusals?.length ? located : []);
      onRemarks(located);
      throw failure;
    }
  });
  if (planned?.draft === draft) return <Confirmation {...props} firstPlan={planned.plan} />;
  const located = errors.map(({ file, line, message }) => `${file}, line ${line}: ${message}`);
  return (
    <Card title="Plan">
      <form class="entry column" onSubmit={submit}>
        <p class="muted">Nothing changes until you have seen the plan. It includes changed variables.</p>
        <Notice tone="bad" text={error && located.length ? located : error} />
        <button class="primary" disabled={isBusy || !!readOnlyReason.value}>
          {isBusy ? "Planning…" : "Show plan"}
        </button>
      </form>
    </Card>
  );
}

function Confirmation({ stack, exists, draft, firstPlan }: Props & { firstPlan: PlanView }) {
  const [plan, setPlan] = useState(firstPlan);
  const [check, setCheck] = useState("");
  const number = findRehearsal(stack, draft);
  const setNumber = (next: number) => setRehearsal(stack, draft, next);
  const record = useApi(number > 0 && "/v1/stacks/{stack}/deployments/{number}", { stack, number });
  const rehearsed = record.data;
  const hasLeftHistory = record.status === 404;

  // The cluster remembers the verdict, so the plan has other risks once the rehearsal has ended.
  const [replannedNumber, setReplannedNumber] = useState(0);
  useEffect(() => {
    if (!rehearsed?.ended_at) return;
    fetchPlan(stack, buildRequest(draft))
      .then(setPlan, () => {}) // a deploy plans again, and reports the error
      .finally(() => setReplannedNumber(rehearsed.number));
  }, [rehearsed?.number, rehearsed?.ended_at]);

  const verdicts = listVerdicts(plan.risks);
  const verdictIds = verdicts.map(({ id }) => id);

  async function createDeployment(rehearsal: DeployRequest["rehearsal"]): Promise<DeployReply> {
    const current = await fetchPlan(stack, buildRequest(draft));
    setPlan(current);
    if (!isSamePlan(plan, current) || hasChangedRisk(verdicts, current.risks)) {
      setNumber(0);
      throw new Error(PLAN_CHANGED);
    }
    const [, service, command] = /^\s*(\S+)\s+(.+)/.exec(check) ?? [];
    const body = {
      ...buildRequest(draft),
      rehearsal,
      check: rehearsal && service ? [service, "sh", "-c", command] : [],
      // A new rehearsal replaces the verdicts, and nobody has read its report yet.
      accepted_risks: rehearsal ? [] : verdictIds,
    };
    const reply = await request<DeployReply>("PUT", fillPath("/v1/stacks/{stack}", { stack }), body);
    if (!reply.status) throw new Error(MISSING_FILES);
    return reply;
  }

  async function deployDraft(rehearsal: "first" | null): Promise<void> {
    const reply = await createDeployment(rehearsal);
    const waits = isWaiting(reply.status!);
    // The user may have typed on, or left, while the request ran.
    if (drafts.value[stack] !== draft && isEdited(drafts.value[stack])) {
      toast.value = `Deployment ${reply.deployment}: ${reply.status}`;
      return;
    }
    setDraft(stack, waits ? { ...draft, sentAs: reply.deployment } : undefined);
    if (location.hash.startsWith(pageUrl("stacks", stack))) showDeployment(stack, reply);
  }

  const rehearseOnly = useSubmit(async () => setNumber((await createDeployment("only")).deployment));
  const rehearseFirst = useSubmit(() => deployDraft("first"));
  const deploy = useSubmit(() => deployDraft(null));
  function rehearse(event: SubmitEvent) {
    const isFirst = (event.submitter as HTMLButtonElement | null)?.value === "first";
    (isFirst ? rehearseFirst : rehearseOnly).submit(event);
  }

  const removed = plan.services.filter((service) => service.action === "remove").length;
  const isRisky = verdicts.length > 0 || (!!rehearsed && advisesAgainst(rehearsed));
  const isRehearsing = rehearseOnly.isBusy || (number > 0 && !hasLeftHistory && replannedNumber !== number);
  const isBlocked = deploy.isBusy || rehearseFirst.isBusy || isRehearsing || !!readOnlyReason.value;
  const verb = isRisky ? "Deploy anyway" : "Deploy";
  const label = removed ? `${verb} and remove ${formatCount(removed, "service")}` : verb;
  return (
    <Card title="Plan">
      <div class="entry">
        <Plan plan={plan} acceptedIds={verdictIds} />
      </div>
      {exists && plan.changes && can("exec", stack) && (
        <form class="entry column tight" aria-label="Rehearsal" onSubmit={rehearse}>
          <h3>Rehearsal</h3>
          <p class="muted">
            Try this release and its rollback on an isolated copy of the stack with its data. It continues if you leave.
          </p>
          <Input
            field={{
              label: "Check (optional): a service, then a shell command",
              placeholder: "web ./smoke-test.sh",
              pattern: "\\s*\\S+\\s+\\S.*",
              isOptional: true,
            }}
            value={check}
            onInput={setCheck}
          />
          <div class="row">
            <button value="only" disabled={isBlocked}>
              Rehearse
            </button>
            <button value="first" disabled={isBlocked}>
              Rehearse, then deploy
            </button>
          </div>
          <Notice tone="bad" text={[rehearseOnly.error, rehearseFirst.error]} />
        </form>
      )}
      {rehearsed && <Rehearsal deployment={rehearsed} />}
      <form class="entry column" onSubmit={deploy.submit}>
        {verdicts.length > 0 && !isRehearsing && (
          <>
            <Risks risks={verdicts} />
            <p>Deploying accepts these risks in your name.</p>
          </>
        )}
        <Notice tone="bad" text={deploy.error} />
        <button
          class={removed || isRisky ? "danger" : "primary"}
          disabled={isBlocked || !(plan.changes || isEdited(draft))}
        >
          {plan.changes || !isEdited(draft) ? label : "Save"}
        </button>
      </form>
    </Card>
  );
}

const Rehearsal = ({ deployment }: { deployment: DeploymentView }) => (
  <div class="entry column tight" role="status">
    <div class="row">
      <Badge state={describeStatus(deployment)} />
      <a href={deploymentUrl(deployment)}>Log of deployment {deployment.number}</a>
      <span class="muted">
        <Time at={deployment.created_at} />
      </span>
      <div class="row end">{deployment.can_cancel && <ActionButton action={cancelDeployment(deployment)} />}</div>
    </div>
    {deployment.rehearsal ? <Report report={deployment.rehearsal} /> : <Notice text={deployment.reason} />}
  </div>
);
