"""The route that replaces a stack's data with a sanitized copy of another stack's."""

import secrets
from functools import partial

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.core import refreshes
from swarmlet.features.deployments.core.clone_expiry import CLONE_TTL_S
from swarmlet.features.deployments.earlier_data import describe_earlier_data
from swarmlet.features.deployments.endpoints import RefreshReply, RefreshRequest
from swarmlet.features.deployments.refresh.logins import index_servers
from swarmlet.features.deployments.routes.undoing import NOTHING, Decision, carry_out
from swarmlet.features.deployments.undo import restores
from swarmlet.features.deployments.undo.timeline import RestorePoint, Selector, choose_restore_point
from swarmlet.model.access import Permission
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.deployments import RestorePointKind, RestoreRecord
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_time
from swarmlet.model.secrets import StateKey
from swarmlet.model.volume_claims import list_stack_volumes
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import deployments
from swarmlet.workloads.controllers.stacks.holds import check_is_sanitized
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.encryption.templates import ensure_state_key

routes = Routes()


@routes.handle(endpoints.REFRESH_STACK)
async def refresh_stack(call: Call[RefreshRequest]) -> RefreshReply:
    """Replace a stack's data with another stack's, once a sanitizer has succeeded on a copy. Its logins stay."""
    source = StackName(call.body.source)
    if source == call.path["stack"]:
        raise web.HTTPBadRequest(text=f"{source} cannot get its own data: name another stack, or restore it")
    # The sanitizer can read the source's data and secrets, like the check of a rehearsal.
    check_permission(call.principal, Permission.EXEC, source)
    check_permission(call.principal, Permission.DEPLOY, source)
    key = None if call.is_dry_run else await ensure_state_key(call.agent.consensus, call.agent.vault)
    clone = name_temporary_clone(ClonePurpose.REHEARSAL, source, secrets.token_hex(3))
    return await carry_out(call, partial(_decide, call, key, clone))


def _decide(
    call: Call[RefreshRequest], key: StateKey | None, clone: StackName, snapshot: ClusterSnapshot
) -> Decision[RefreshReply]:
    """Return what a request does in a state of the cluster. Raises `AdmissionError`."""
    inputs = snapshot.reconcile_input
    state = inputs.state
    stack = StackName(call.path["stack"])
    source = StackName(call.body.source)
    for name in (stack, source):
        require_stack(state, name)
        check_is_sanitized(state, name)
    running = deployments.find_blocking_deployment(state, stack)
    if running is not None and running.refreshed_from == source:
        call.declare_losses([])
        summary = f"Deployment {running.number} is already replacing the data of {stack} with that of {source}."
        repeat = RefreshReply(
            revision=0,
            stack=stack,
            number=running.number,
            to=running.rollback_to,
            is_repeat=True,
            summary=summary,
            data_at=running.data_at,
        )
        return Decision(repeat, NOTHING)

    point = _choose_point(inputs, source, call.body)
    earlier = None
    copied = list_stack_volumes(state, source)
    if point is not None:
        first = create_deployment(state, clone, call.principal.name, inputs.now)
        earlier = describe_earlier_data(inputs, point, restores.require_deployment_of(point).services, first)
        copied = [volume for volume in copied if volume.name in point.volumes]
    plan = refreshes.plan_refresh(state, stack, copied, index_servers(state, call.agent.vault, stack))

    record = RestoreRecord(
        stack=source,
        point=point.id if point else "present",
        kind=point.kind if point else RestorePointKind.SNAPSHOT,
        taken_at=point.taken_at if point else inputs.now,
        words="",
        volumes=tuple(volume.name for volume in plan.volumes),
        clone=clone,
    )
    deployment = refreshes.describe_refresh(inputs, stack, call.principal.name, record)
    request = CloneRequest(name=clone, ttl_s=CLONE_TTL_S, has_routes=False, sanitizer=call.body.sanitizer)
    cloning = CloneBuilder(call.agent, key, call.principal, source, request).build(snapshot, earlier=earlier)
    data = f"the data of {source} as of {format_time(record.taken_at, 'second')}"
    reply = RefreshReply(
        revision=0,
        stack=stack,
        number=deployment.number,
        to=deployment.rollback_to,
        summary=f"{stack} gets {data}, once the sanitizer has succeeded on a copy. It keeps its code and its logins.",
        notes=plan.notes,
        lost=plan.list_losses(stack),
        data_at=record.taken_at,
    )
    call.declare_losses(reply.lost)
    return Decision(reply, cloning.merge(refreshes.build_start(state, deployment)))


def _choose_point(inputs: ReconcileInput, source: StackName, request: RefreshRequest) -> RestorePoint | None:
    """Return the source's earlier data that a request names, or None for its present data."""
    if request.before is None and request.at is None and not request.id:
        return None
    return choose_restore_point(inputs, source, Selector(request.before, request.at, request.id))
