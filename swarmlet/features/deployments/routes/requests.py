"""Routes that open, plan, approve and cancel deployments."""

import asyncio
import re
from functools import partial

from aiohttp import web

from swarmlet._util.text_files import UnreadableFile, decode_text
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call, note_for_audit
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.stacks import DeploymentIntent, DeployReply, DeployRequest
from swarmlet.errors import quote_for_message
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.endpoints import ApprovalRequest, BuildEnd, BuildOutput, OpenReply
from swarmlet.features.deployments.logs import DeploymentLogs
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.inputs import Inputs
from swarmlet.features.deployments.plan.planning import Planner, Step
from swarmlet.features.deployments.plan.promotion import Promotion
from swarmlet.features.deployments.plan.replies import describe_repetition
from swarmlet.features.deployments.plan.risk_views import build_risk_views
from swarmlet.features.secrets.changes import parse_secret_value
from swarmlet.model.access import Permission
from swarmlet.model.clone_purposes import find_reserved_purpose
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, Rehearsal
from swarmlet.model.git import GIT_PRINCIPAL_PREFIX
from swarmlet.model.ids import NAME_PATTERN, StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.warnings import WarningKind
from swarmlet.workloads.admission import RefusalKind
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.stacks.deployments import require_deployment
from swarmlet.workloads.controllers.stacks.lifecycle import build_end, create_deployment
from swarmlet.workloads.controllers.stacks.snapshot_scope import list_uncovered_data

routes = Routes()


@routes.handle(endpoints.OPEN_DEPLOYMENT)
async def open_deployment(call: Call[DeploymentIntent]) -> OpenReply:
    """Record a deployment whose images the caller is about to build. The stack need not exist."""
    stack = call.path["stack"]
    if not re.fullmatch(NAME_PATTERN, stack) or find_reserved_purpose(stack):
        why = "is reserved, too long, or not a stack's name: use a-z, 0-9, - and _"
        raise web.HTTPBadRequest(text=f"{quote_for_message(stack)} {why}")
    reply = OpenReply(revision=0, number=0, opened_at=0.0)  # filled by `build`, which runs again after a conflict

    def build(state: ClusterState) -> Transaction:
        deployment = _create_deployment(call, state, call.body).with_status(DeploymentStatus.BUILDING, call.now())
        reply.number = deployment.number
        reply.opened_at = deployment.created_at
        return gate.build_opening(state, deployment)

    await call.commit(build)
    reply.revision = call.revision
    return reply


@routes.handle(endpoints.SEND_BUILD_OUTPUT, by_voter=True)
async def send_build_output(call: Call[BuildOutput]) -> WriteReply:
    """Add lines to the log of a deployment that the caller has opened. Send at least an empty list twice a minute."""
    await call.catch_up()
    deployment = _require_own_deployment(call, call.state, parse_number(call)).value
    _require_building(deployment)
    await call.agent.get(DeploymentLogs).add_build_output(deployment, call.body)
    return WriteReply(revision=call.revision)


@routes.handle(endpoints.END_BUILD)
async def end_build(call: Call[BuildEnd]) -> WriteReply:
    """End a deployment that the caller has opened, as after a failed build. One that has gone further is left alone."""

    def build(state: ClusterState) -> Transaction:
        stored = _require_own_deployment(call, state, parse_number(call))
        if stored.value.status is not DeploymentStatus.BUILDING:
            return Transaction((), ())
        return build_end(state, stored, call.body.outcome, call.now(), call.body.reason)

    return await call.commit(build)


@routes.handle(endpoints.DEPLOY_STACK)
async def deploy_stack(call: Call[DeployRequest]) -> DeployReply:
    """Deploy a stack from Compose files, or from a bare one that needs only stored variables and no other files.

    A deployment with risks is `held`, and changes nothing until they are approved.
    """
    planner = await Planner.load(call.agent, StackName(call.path["stack"]), await _read_inputs(call))
    return await submit_deployment(call, planner)


async def submit_deployment(call: Call, planner: Planner, promotion: Promotion | None = None) -> DeployReply:
    """Plan a parsed request, and commit its deployment. A dry run ends here."""
    request = planner.inputs.request
    if request.check and request.check[0] not in planner.parsed_stack.services:
        cause = f"a check begins with a service, and the files have no service {quote_for_message(request.check[0])}"
        raise web.HTTPUnprocessableEntity(text=cause)
    if call.is_dry_run:
        await _end_with_plan(call, planner, promotion)  # never returns

    async def build_step(state: ClusterState) -> Step:
        # A client that has built images has opened its deployment before, and names it. Any other gets a new one.
        if request.deployment is None:
            deployment = _create_deployment(call, state, request)
            _check_rehearsal(call, deployment, request)
            return await planner.build_step(promotion.mark(deployment) if promotion else deployment, None)
        stored = _require_own_deployment(call, state, request.deployment)
        deployment = stored.value
        # Numbers start again when a stack is removed, so the number alone may name another client's deployment.
        if request.opened_at != deployment.created_at:
            why = "does not match 'opened_at': the stack may have been removed during the build, so deploy again"
            raise gate.refuse(deployment, why)
        if deployment.is_planned:
            # The client has missed the reply to this same request, and nothing is applied twice.
            return Step(Transaction((), ()), describe_repetition(deployment))
        _require_building(deployment)
        _check_rehearsal(call, deployment, request)
        described = deployment.with_commit_details(request.message, request.commit_author)
        return await planner.build_step(described, stored)

    step = await planner.commit(build_step, partial(note_for_audit, call.request))
    call.revision = step.reply.revision
    step.reply.imported = await planner.finish(step)
    return step.reply


@routes.handle(endpoints.APPROVE_DEPLOYMENT)
async def approve_deployment(call: Call[ApprovalRequest]) -> WriteReply:
    """Accept risks of a held deployment. The approval counts for no other risk, and for no other deployment."""
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        stored = require_deployment(state, stack, parse_number(call))
        return gate.build_approval(stored, call.body.risks, call.principal, call.now())

    return await call.commit(build)


@routes.handle(endpoints.CANCEL_DEPLOYMENT)
async def cancel_deployment(call: Call) -> WriteReply:
    """Drop a deployment that has changed nothing yet, or roll back one that is rolling out."""
    stack = StackName(call.path["stack"])

    def build(state: ClusterState) -> Transaction:
        stored = require_deployment(state, stack, parse_number(call))
        return gate.build_cancellation(state, stored, call.principal.name, call.now())

    return await call.commit(build)


def parse_number(call: Call) -> int:
    """Return the number of the deployment in the request's path. Raises `NotFound`."""
    text = call.path["number"]
    if not re.fullmatch("[0-9]{1,18}", text):
        raise NotFound(f"{quote_for_message(text)} is not the number of a deployment: see 'swarmlet history'")
    return int(text)


async def _read_inputs(call: Call[DeployRequest]) -> Inputs:
    """Parse the body, which is either the text of one Compose file or a JSON `DeployRequest`."""
    if call.request.content_type in call.endpoint.consumes:
        try:
            request = DeployRequest(compose=decode_text(call.content, "compose.yaml"))
        except UnreadableFile as error:
            raise web.HTTPBadRequest(text=str(error)) from error
    else:
        request = call.body

    vault = call.agent.vault
    encrypted = request.encrypted.items()
    secrets = await asyncio.to_thread(lambda: {id_: parse_secret_value(vault, id_, value) for id_, value in encrypted})
    return Inputs(request, secrets, call.principal)


async def _end_with_plan(call: Call, planner: Planner, promotion: Promotion | None) -> None:
    """End a dry run by raising `DryRunEnded` with the simulated effects and the risks of a deploy."""
    request = planner.inputs.request
    deployment = create_deployment(call.state, StackName(call.path["stack"]), call.principal.name, call.now())
    deployment = deployment.model_copy(update={"commit": request.commit})
    plan, transaction = await planner.preview(deployment, promotion.list_pushed_digests() if promotion else ())
    deployment = gate.with_risks(deployment, plan.risks, request.accepted_risks, call.now())
    warnings = list(plan.warnings)
    if uncovered := await asyncio.to_thread(list_uncovered_data, plan.request.after, deployment.stack):
        warnings.append(
            WarningKind.UNCOVERED_BY_SNAPSHOT.describe(
                f"no snapshot covers {', '.join(uncovered)}, so a restore cannot undo changes there"
            )
        )
    await call.end_with_plan(
        transaction,
        planner.parsed_stack,
        warnings,
        plan.request.mounted_files.sent,
        risks=build_risk_views(deployment),
        saved_files=plan.saved_files,
        notes=promotion.list_notes() if promotion else (),
        reveals=request.reveals,
    )


def _create_deployment(call: Call, state: ClusterState, intent: DeploymentIntent) -> Deployment:
    """Return the record of the caller's new deployment. Raises `AdmissionError` or `HTTPForbidden`."""
    stack = StackName(call.path["stack"])
    author = call.principal.name
    rehearsal = None
    if intent.rehearsal is not None:
        check_permission(call.principal, Permission.EXEC, stack)  # a rehearsal's check can read the data
        require_stack(state, stack)
        rehearsal = Rehearsal(applies=intent.rehearsal == "first")
    fields = {
        "origin": Origin.GIT if author.startswith(GIT_PRINCIPAL_PREFIX) else intent.origin,
        "commit": intent.commit,
        "message": intent.message,
        "commit_author": intent.commit_author,
        "rehearsal": rehearsal,
    }
    return create_deployment(state, stack, author, call.now()).model_copy(update=fields)


def _check_rehearsal(call: Call, deployment: Deployment, request: DeployRequest) -> None:
    """Refuse a request that expects a rehearsal which its deployment lacks, since it would reach production."""
    # The cluster requests a preview's rehearsal itself, and runs none of the caller's commands in it.
    is_requested = deployment.rehearsal is not None and not deployment.rehearsal.is_for_preview
    if request.check and not is_requested:
        raise gate.refuse(deployment, "is not rehearsed, so its check would not run", RefusalKind.INVALID)
    requested = Rehearsal(applies=request.rehearsal == "first")
    if request.rehearsal is not None and deployment.rehearsal != requested:
        raise gate.refuse(deployment, f"was not opened with the rehearsal '{request.rehearsal}'", RefusalKind.INVALID)
    if is_requested:
        check_permission(call.principal, Permission.EXEC, deployment.stack)  # the caller may have lost it since


def _require_own_deployment(call: Call, state: ClusterState, number: int) -> Versioned[Deployment]:
    stored = require_deployment(state, StackName(call.path["stack"]), number)
    if stored.value.author != call.principal.name:
        raise gate.refuse(stored.value, f"was opened by {stored.value.author or 'the cluster'}")
    return stored


def _require_building(deployment: Deployment) -> None:
    if deployment.status is not DeploymentStatus.BUILDING:
        reason = f": {deployment.reason}" if deployment.reason else ""
        raise gate.refuse(deployment, f"is no longer building, but {deployment.status}{reason}")
