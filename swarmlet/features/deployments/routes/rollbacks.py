"""The route that returns the code of a stack, or of one service, to an earlier deployment."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.endpoints import StackRollbackReply, StackRollbackRequest
from swarmlet.features.deployments.plan.risk_views import build_risk_views
from swarmlet.features.deployments.rollback_gate import gate_rollback
from swarmlet.features.deployments.routes.undoing import NOTHING, Decision, carry_out
from swarmlet.features.deployments.undo import rollback_requests
from swarmlet.features.deployments.undo.losses import describe_git_pause
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_service
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import next_deployment_number, refuse
from swarmlet.workloads.controllers.stacks.holds import check_is_sanitized
from swarmlet.workloads.controllers.stacks.lifecycle import require_activated
from swarmlet.workloads.memory.recall import require_accepted

routes = Routes()


@routes.handle(endpoints.ROLL_BACK_STACK)
async def roll_back_stack(call: Call[StackRollbackRequest]) -> StackRollbackReply:
    """Return the code of a stack or of one service to an earlier deployment. Repeating it changes nothing."""
    stack = StackName(call.path["stack"])
    request = call.body

    def decide(snapshot: ClusterSnapshot) -> Decision[StackRollbackReply]:
        state = snapshot.state
        check_is_sanitized(state, stack)
        if request.service:
            require_service(state, service_id(stack, request.service))
        repeat = rollback_requests.find_repeated_rollback(state, stack, request.service)
        if request.to is None and repeat is not None:
            kind = "a restore" if repeat.is_restore else "a rollback"
            cause = f"Deployment {repeat.number} of {stack} is already {kind}"
            return _decide_repeat(repeat, repeat.rollback_to or repeat.number, cause)
        if request.service:
            return _decide_for_service(call, snapshot.reconcile_input, stack)
        return _decide_for_stack(call, snapshot.reconcile_input, stack)

    return await carry_out(call, decide)


def _decide_for_stack(
    call: Call[StackRollbackRequest], inputs: ReconcileInput, stack: StackName
) -> Decision[StackRollbackReply]:
    state = inputs.state
    planned = rollback_requests.plan_requested_rollback(inputs, stack, call.principal.name, call.body.to)
    to = planned.rollback_to
    kept_services = rollback_requests.list_kept_services(state, planned)
    if not rollback_requests.changes_services(state, planned):
        current = require_activated(state, stack, None, inputs.now)
        if kept_services and current.rollback_to != to:
            raise refuse(stack, "; ".join([f"has nothing to change for deployment {to}", *planned.notes]))
        return _decide_repeat(current, to, f"{stack} is already at deployment {to}")

    # The earlier deployment may use a network or a volume that the stack has lost since.
    transaction = check_tenant_isolation(state, call.principal, build_rollback(state, planned, inputs.now))
    reply = StackRollbackReply(
        revision=0,
        stack=stack,
        number=planned.number,
        to=to,
        summary=f"{stack} goes back to deployment {to}. Its data stays as it is.",
        notes=list(planned.notes),
        kept_services=kept_services,
    )
    return _decide_with_risks(call, inputs, reply, transaction)


def _decide_for_service(
    call: Call[StackRollbackRequest], inputs: ReconcileInput, stack: StackName
) -> Decision[StackRollbackReply]:
    state = inputs.state
    name = call.body.service
    target = rollback_requests.choose_service_target(inputs, stack, name, call.body.to)
    transaction = rollback_requests.build_service_rollback(inputs, target, name, call.principal.name)
    if transaction is None:
        current = require_activated(state, stack, None, inputs.now)
        return _decide_repeat(current, target.number, f"{stack}.{name} is already as in deployment {target.number}")

    check_tenant_isolation(state, call.principal, transaction)
    reply = StackRollbackReply(
        revision=0,
        stack=stack,
        number=next_deployment_number(state, stack),
        to=target.number,
        summary=f"{stack}.{name} goes back to deployment {target.number}. The rest of {stack} stays as it is.",
        notes=describe_git_pause(state, stack),
    )
    return _decide_with_risks(call, inputs, reply, transaction)


def _decide_with_risks(
    call: Call[StackRollbackRequest], inputs: ReconcileInput, reply: StackRollbackReply, transaction: Transaction
) -> Decision[StackRollbackReply]:
    """Refuse a rollback whose risks are not accepted. A dry run lists them instead, as the plan of a deploy does."""
    stack = StackName(reply.stack)
    accepted_ids = call.body.accepted_risks
    target = require_activated(inputs.state, stack, reply.to, inputs.now)
    gated = gate_rollback(inputs.state, call.agent.vault, transaction, target, accepted_ids, inputs.now)
    if not call.is_dry_run:
        require_accepted(stack, gated.deployment.risks, accepted_ids)
    findings = {"risks": build_risk_views(gated.deployment), "notes": [*reply.notes, *gated.notes]}
    return Decision(reply.model_copy(update=findings), gated.transaction, gated.transaction)


def _decide_repeat(deployment: Deployment, to: int, cause: str) -> Decision[StackRollbackReply]:
    stack = deployment.stack
    remedy = f"To go to another deployment of its history, run 'swarmlet rollback {stack} --to NUMBER'."
    summary = f"Nothing changes. {cause}. {remedy}"
    reply = StackRollbackReply(
        revision=0, stack=stack, number=deployment.number, to=to, is_repeat=True, summary=summary
    )
    return Decision(reply, NOTHING)
