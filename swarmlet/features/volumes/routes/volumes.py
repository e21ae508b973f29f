"""Routes that list volumes, and start, follow and cancel the operations on them.

A write responds as soon as its operation is committed. The caller needs its permission in the stacks of all volumes
that the operation includes. `transfers` has the routes that carry data.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress

from aiohttp import web

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.container_losses import measure_container_losses
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import StackQuery
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.errors import Remedy
from swarmlet.features.volumes import endpoints, schema
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.core import requests as builders
from swarmlet.features.volumes.core.operations import CANCELLED, NewOperation, describe_operation
from swarmlet.features.volumes.endpoints import VolumeRemovalQuery
from swarmlet.features.volumes.errors import StackUnclear
from swarmlet.features.volumes.losses import (
    describe_snapshot_loss,
    list_failover_losses,
    list_restore_losses,
    list_unlogged_losses,
)
from swarmlet.features.volumes.measurements import Measurements
from swarmlet.features.volumes.schema import (
    VolumeCreateRequest,
    VolumeLockRequest,
    VolumeNodeRequest,
    VolumeOperationView,
    VolumeRestoreRequest,
    VolumeSnapshotRequest,
)
from swarmlet.features.volumes.views import operation_view, volume_views
from swarmlet.model.access import Permission, Principal
from swarmlet.model.ids import NAME_PATTERN, NO_NODE, NodeId, StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import tasks_using, users_of
from swarmlet.model.volumes import (
    OperationKind,
    OperationStep,
    RestoreSource,
    Volume,
    VolumeOperation,
    VolumeOptions,
)
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.tenancy import may_create_volume
from swarmlet.workloads.controllers.nodes.commands import find_stored_node
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.view.pods import pod_key_of
from swarmlet.workloads.controllers.volumes.data_nodes import live_report

OPERATORS_KINDS = (OperationKind.MOVE, OperationKind.FAILOVER)
"""The operations that choose where data lives. They need the `operate` permission, and the others `deploy`."""
REPORT_DELAY_S = 5.0
"""How much later than the leader this node may receive another node's report."""
_ANONYMOUS_NAME = r"(?P<stack>[^.~]+)\.[^~]+~[^~]*-[0-9a-f]{6}"  # STACK.SERVICE~PATH-HASH
CREATABLE_NAME = re.compile(rf"(?:{_ANONYMOUS_NAME}|[^~]*)(~[0-9]+)?")
"""Matches the name of an anonymous volume or of a named one, which has no `~`, with an optional `~SLOT`.

Host paths and per-node copies come only from a deploy.
"""

routes = Routes()


@routes.view(endpoints.LIST_VOLUMES, in_thread=True)
def list_volumes(snapshot: ClusterSnapshot, call: Call[None, StackQuery]) -> list[schema.VolumeView]:
    """List the volumes, or those of one stack, which may have been removed."""
    stack = call.query.stack
    principal = call.principal
    selected = []
    for _, stored in sorted(snapshot.state.volumes.items()):
        if stack is None or stored.value.stack == stack:
            selected.append(stored.value)
    return volume_views(snapshot, principal, selected)


@routes.view(endpoints.GET_VOLUME)
def get_volume(snapshot: ClusterSnapshot, call: Call) -> schema.VolumeView:
    """Return a volume with its copies, snapshots and latest operation."""
    return volume_views(snapshot, call.principal, [volume_from_path(call, snapshot.state)])[0]


@routes.handle(endpoints.CREATE_VOLUME)
async def create_volume(call: Call[VolumeCreateRequest]) -> VolumeOperationView:
    """Create an empty volume."""
    request = call.body
    return await start_operation(call, lambda inputs: build_new_volume(call, inputs, request))


@routes.handle(endpoints.REMOVE_VOLUME)
async def remove_volume(call: Call[None, VolumeRemovalQuery]) -> VolumeOperationView:
    """Delete a volume that no service uses, with its replicas and snapshots."""
    conditions = call.query
    measurements = Measurements(call.agent)
    if stored := call.state.volumes.get(call.path["volume"]):
        await measurements.take([stored.value])

    def build(inputs: ReconcileInput) -> NewOperation:
        volume = volume_from_path(call, inputs.state)
        is_expected_volume = conditions.id in (None, volume.id)  # the caller may pass the id that it has seen
        if not is_expected_volume:
            raise web.HTTPConflict(text=f"volume {volume.name} was created again: see 'swarmlet volume ls'")
        if not all(call.principal.can_read(user.id) for user in users_of(inputs.state, volume).services):
            raise web.HTTPConflict(text=f"volume {volume.name} is used by another stack: ask an admin")
        deletion = builders.build_delete(inputs, volume.name, is_prune=conditions.prune, force=conditions.force)
        losses = measurements.list_losses([volume])
        if users := sorted(service.id for service in users_of(inputs.state, volume).services):
            losses[0].text += f" {format_name_list(users)} will start WITHOUT THIS DATA."
        call.declare_losses(losses)
        return deletion

    return await start_operation(call, build)


@routes.handle(endpoints.MOVE_VOLUME)
async def move_volume(call: Call[VolumeNodeRequest]) -> VolumeOperationView:
    """Move a volume to another node, with the volumes and services that must stay beside it."""
    name = call.path["volume"]
    node = call.body.node

    def build(inputs: ReconcileInput) -> NewOperation:
        return builders.build_move(inputs, name, resolve_node(inputs, node))

    await call.catch_up()
    operation = build(call.agent.take_snapshot().reconcile_input).operation
    _authorize_operation(call.principal, call.state, operation)
    call.declare_losses(await measure_container_losses(call.agent, _list_moved_tasks(call.state, operation)))
    return await start_operation(call, build)


def _list_moved_tasks(state: ClusterState, operation: VolumeOperation) -> list[Task]:
    """Return the tasks that mount an operation's volumes, with the other members of their pods."""
    users = tasks_using(state, [ref.name for ref in operation.volumes])
    tasks = {task.id: task for task in users}
    for user in users:
        if pod := pod_key_of(user):
            tasks |= {task.id: task for task in state.tasks_on(user.node) if pod_key_of(task) == pod}
    return list(tasks.values())


@routes.handle(endpoints.PROMOTE_VOLUME)
async def promote_volume(call: Call[VolumeNodeRequest]) -> VolumeOperationView:
    """Make another copy the primary of a lost volume. The dry run shows which writes that loses."""
    name = call.path["volume"]
    node = call.body.node

    def build(inputs: ReconcileInput) -> NewOperation:
        failover = builders.build_promote(inputs, name, resolve_node(inputs, node))
        _authorize_operation(call.principal, inputs.state, failover.operation)  # before other volumes are named
        call.declare_losses(list_failover_losses(inputs, failover.operation))
        return failover

    return await start_operation(call, build)


@routes.handle(endpoints.RESTORE_VOLUME)
async def restore_volume(call: Call[VolumeRestoreRequest]) -> VolumeOperationView:
    """Restore a snapshot of a volume and of its placement group. The replaced content becomes another snapshot.

    A repeated request changes nothing, and gets the earlier operation.
    """
    request = call.body
    volume, holder = await locate_snapshot(call, request.snapshot)
    present = call.agent.take_snapshot().reconcile_input
    table_counts = {}
    for name, snapshot in builders.find_snapshot_set(present, volume, request.snapshot, holder).items():
        ref = builders.require_volume(present.state, name).ref
        table_counts[name] = await call.agent.get(VolumeCalls).count_unlogged_tables(holder, ref, snapshot)

    def build(inputs: ReconcileInput) -> NewOperation:
        snapshots = builders.list_snapshots_and_points(live_report(inputs, holder, volume))
        taken_at = next((info.created_at for info in snapshots if info.name == request.snapshot), 0.0)
        repeat = builders.find_repeated_restore(
            inputs, volume.name, request.snapshot, again=request.again, taken_at=taken_at
        )
        if repeat is not None:
            call.declare_losses([])
            return NewOperation(repeat, Transaction((), ()))
        node = resolve_node(inputs, request.node)
        # Data on a node that is away is an only copy, which `declare_losses` gives up only by force.
        restore = builders.build_snapshot_restore(inputs, volume.name, request.snapshot, node, force=True)
        losses = list(list_restore_losses(inputs, restore.operation, taken_at))
        losses += list_unlogged_losses(inputs.state, table_counts)
        call.declare_losses(losses, is_forced=request.force)
        return restore

    return await start_operation(call, build)


@routes.handle(endpoints.TAKE_SNAPSHOT)
async def take_snapshot(call: Call[VolumeSnapshotRequest]) -> VolumeOperationView:
    """Take a snapshot of a volume and its placement group, at one instant. Their writers are frozen briefly."""
    request = call.body
    name = call.path["volume"]
    snapshot = request.name or time.strftime("%Y%m%d-%H%M%S", time.gmtime(call.now()))

    def build(inputs: ReconcileInput) -> NewOperation:
        group = builders.find_group_volumes(inputs.state, builders.require_volume(inputs.state, name))
        return builders.build_snapshot(inputs, [member.name for member in group], snapshot)

    return await start_operation(call, build)


@routes.handle(endpoints.REMOVE_SNAPSHOT)
async def remove_snapshot(call: Call) -> WriteReply:
    """Delete a snapshot, with those that the rest of the placement group took at the same instant."""
    agent = call.agent
    snapshot = call.path["snapshot"]
    volume, node = await locate_snapshot(call, snapshot)
    inputs = agent.take_snapshot().reconcile_input  # a view of the cluster's state, unrelated to volume snapshots
    operation = inputs.state.operation_of(volume)
    snapshot_by_volume = builders.find_snapshot_set(inputs, volume, snapshot, node)

    # Refuse to delete a snapshot that the volume's operation is taking or restoring.
    restore_source = operation.restore_from if operation else None
    is_being_restored = restore_source is not None and restore_source.names.get(volume.name) == snapshot
    if operation and (operation.snapshot == snapshot or is_being_restored):
        raise web.HTTPConflict(text=f"a {operation.kind} is using it: see 'swarmlet volume inspect {volume.name}'")
    losses = []
    for member, member_snapshot in snapshot_by_volume.items():
        losses.append(describe_snapshot_loss(inputs.state, inputs.state.volumes[member].value, member_snapshot))
    call.declare_losses(losses)
    if call.is_dry_run:
        # This call raises, so a dry run deletes nothing.
        call.end_dry_run(f"delete the snapshot {snapshot} of volume {', '.join(snapshot_by_volume)}")

    # Look up all volumes before deleting anything. The order is reversed so that the requested snapshot, which is the
    # first entry, goes last: a request that fails halfway can then be repeated.
    deletions = []
    for member, member_snapshot in reversed(snapshot_by_volume.items()):
        deletions.append((inputs.state.volumes[member].value.ref, member_snapshot))
    for ref, member_snapshot in deletions:
        for holder in builders.list_snapshot_holders(inputs, ref, member_snapshot, node):
            await agent.get(VolumeCalls).delete_snapshot(holder, ref, member_snapshot)
    return WriteReply(revision=agent.consensus.store.revision)


@routes.handle(endpoints.SET_VOLUME_LOCK)
async def set_volume_lock(call: Call[VolumeLockRequest]) -> WriteReply:
    """Lock or unlock the volumes that only this stack uses. No task runs on a locked volume, even after a deploy."""
    stack = StackName(call.path["stack"])
    request = call.body

    def build(state: ClusterState) -> Transaction:
        transaction = builders.build_lock(state, stack, request.lock, request.expected)
        # A caller that names the present token has set the lock itself, and knows that nothing has run elsewhere.
        breaks_lock = bool(transaction.operations) and not request.lock and request.expected is None
        text = f"{stack} continues with its data from before the lock, without what it has written elsewhere since."
        call.declare_losses([Loss(kind=LossKind.WRITES, subject=stack, text=text)] if breaks_lock else [])
        return transaction

    return await call.commit(build)


@routes.view(endpoints.GET_VOLUME_OPERATION)
def get_operation(snapshot: ClusterSnapshot, call: Call) -> VolumeOperationView:
    """Return a volume operation. Finished operations are kept for an hour."""
    return operation_view(snapshot, operation_from_path(call, snapshot.state))


@routes.handle(endpoints.CANCEL_VOLUME_OPERATION)
async def cancel_operation(call: Call) -> WriteReply:
    """Cancel an operation, which leaves its volumes as they were. A move or failover needs the `operate` permission."""
    agent = call.agent
    principal = call.principal

    def build(state: ClusterState) -> Transaction:
        id_ = call.path["operation"]
        why = f"{CANCELLED} by {principal.name}"
        transaction = builders.build_cancel(agent.take_snapshot().reconcile_input, id_, why)
        operation = operation_from_path(call, state)
        _authorize_operation(principal, state, operation)
        text = f"The {describe_operation(operation)} is cancelled, and what it has copied is discarded."
        call.declare_losses([Loss(kind=LossKind.WORK, subject=id_, text=text)])
        return transaction

    return await call.commit(build)


async def start_operation(call: Call, build: Callable[[ReconcileInput], NewOperation]) -> VolumeOperationView:
    """Commit the operation that `build` derives from the cluster, and respond with it or with its plan."""
    agent = call.agent
    # A conflict makes `commit` build the transaction again, so this holds the operation of the last attempt.
    started = list[VolumeOperation]()

    def build_transaction(state: ClusterState) -> Transaction:
        new = build(agent.take_snapshot().reconcile_input)
        _authorize_operation(call.principal, state, new.operation)
        started[:] = [new.operation]
        return new.transaction

    await call.commit(build_transaction)
    return operation_view(agent.take_snapshot(), started[0])


def build_new_volume(
    call: Call,
    inputs: ReconcileInput,
    request: schema.VolumeCreateRequest,
    source: RestoreSource | None = None,
) -> NewOperation:
    """Check that the caller may take a volume's name for its stack, and build the operation that creates it."""
    name = request.name
    principal = call.principal
    if not (match := CREATABLE_NAME.fullmatch(name)):
        raise web.HTTPUnprocessableEntity(text="only a deploy can create a volume with this name: deploy first")
    # The name of an anonymous volume includes its stack. Any other name could belong to another stack.
    stack = StackName(match["stack"] or request.stack or _guess_stack(inputs.state, name))
    check_permission(principal, Permission.DEPLOY, stack)
    if not match["stack"] and not may_create_volume(inputs.state, principal, stack, name):
        raise web.HTTPForbidden(text=f"the name {name!r} may be another stack's: begin it with '{stack}_'")
    node = resolve_node(inputs, request.node)
    options = VolumeOptions(replicas=request.replicas)
    return builders.build_create(
        inputs,
        name,
        stack,
        node=node,
        options=options,
        source=source,
        is_adopted=request.is_adopted,
        host_names=request.host_names,
    )


def resolve_node(inputs: ReconcileInput, name: str) -> NodeId:
    """Return the id of the node with a name or id; `NO_NODE` for an empty name."""
    return find_stored_node(inputs.state, name).value.id if name else NO_NODE


def volume_from_path(call: Call, state: ClusterState) -> Volume:
    """Return the path's volume. Raises `AdmissionError`."""
    return builders.require_volume(state, call.path["volume"])


def operation_from_path(call: Call, state: ClusterState) -> VolumeOperation:
    """Return the path's volume operation. Raises `NotFound`."""
    id_ = call.path["operation"]
    stored = state.volume_operations.get(id_)
    if stored is None:
        raise NotFound(f"no volume operation has the id {id_!r}: see 'swarmlet volume ls'")
    return stored.value


async def locate_snapshot(call: Call, name: str) -> tuple[Volume, NodeId]:
    """Return the path's volume and the node that has its snapshot.

    If an operation has just taken the snapshot, wait until the node has reported it for all of the operation's volumes.
    """
    agent = call.agent
    await call.catch_up()
    volume = volume_from_path(call, agent.consensus.replica.state)
    set_size = _count_just_taken(agent, volume, name)
    was_just_taken = set_size > 0
    deadline = time.monotonic() + (REPORT_DELAY_S if was_just_taken else 0)
    with subscribe_to_signals(agent.membership.changed) as changed:
        while time.monotonic() < deadline:
            changed.clear()
            with suppress(AdmissionError):  # no node has reported the snapshot yet
                inputs = agent.take_snapshot().reconcile_input
                node = builders.find_snapshot_node(inputs, volume, name)
                if len(builders.find_snapshot_set(inputs, volume, name, node)) >= set_size:
                    return volume, node
            await wait_for_event(changed, deadline - time.monotonic())
    # There was nothing to wait for, or the time is up. This lookup raises if no node has reported the snapshot.
    return volume, builders.find_snapshot_node(agent.take_snapshot().reconcile_input, volume, name)


def _count_just_taken(agent: AgentContext, volume: Volume, name: str) -> int:
    """Return for how many volumes a recent operation took the named snapshot, or 0 if there is no such operation."""
    set_size = 0
    for stored in agent.consensus.replica.state.volume_operations.values():
        operation = stored.value
        if operation.step is OperationStep.DONE and operation.snapshot == name and volume.ref in operation.volumes:
            set_size = max(set_size, len(operation.volumes))
    return set_size


def _authorize_operation(principal: Principal, state: ClusterState, operation: VolumeOperation) -> None:
    """Raise unless the principal has the operation's permission in the stacks of all its volumes."""
    permission = Permission.OPERATE if operation.kind in OPERATORS_KINDS else Permission.DEPLOY
    check_permission(principal, permission, operation.stack)
    for ref in operation.volumes:
        stored = state.volumes.get(ref.name)
        if stored and not principal.has_permission(permission, stored.value.stack):
            raise web.HTTPForbidden(text=f"the {operation.kind} includes a volume of another stack: ask an admin")


def _guess_stack(state: ClusterState, name: str) -> str:
    """Return the stack that Compose would have put before a volume's name, if that is unambiguous."""
    # Compose names a volume STACK_VOLUME, and both parts may contain underscores. Prefer the stacks that exist.
    prefixes = [name[: match.start()] for match in re.finditer("_", name)]
    candidates = [prefix for prefix in prefixes if prefix in state.stacks] or prefixes
    if len(candidates) != 1 or not re.fullmatch(NAME_PATTERN, candidates[0]):
        remedy = Remedy("name the stack", "stack")
        raise StackUnclear(f"the name {name!r} does not show which stack owns it").with_remedy(remedy)
    return candidates[0]
