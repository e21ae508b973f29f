"""Routes that list volumes, and start, follow and cancel the operations on them.

A write responds as soon as its operation is committed. The caller needs its permission in the stacks of all volumes
that the operation includes. `volume_transfers` has the routes that carry data.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress

from aiohttp import web

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.authorization import (
    Permission,
    PermissionScope,
    catch_up_with_leader,
    check_permission,
    principal_of,
    requires_permission,
)
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import Flag, Query, StackQuery
from swarmlet.api.requests import (
    PEER,
    ApiRoutes,
    commit_and_respond,
    commit_or_plan,
    dry_run_response,
    is_dry_run,
    json_response,
    parse_body,
    parse_query,
)
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import volumes as schema
from swarmlet.api.schema.volumes import VolumeOperationView
from swarmlet.api.volume_views import operation_view, volume_views
from swarmlet.model.access import Principal
from swarmlet.model.ids import NAME_PATTERN, NO_NODE, NodeId, StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import users_of
from swarmlet.model.volumes import (
    OperationKind,
    OperationStep,
    RestoreSource,
    Volume,
    VolumeOperation,
    VolumeOptions,
)
from swarmlet.volumes.core import requests as builders
from swarmlet.volumes.core.operations import CANCELLED, NewOperation
from swarmlet.workloads.admission import Refused
from swarmlet.workloads.admission.tenancy import may_create_volume
from swarmlet.workloads.controllers.nodes.commands import find_stored_node
from swarmlet.workloads.controllers.outcome import ReconcileInput

OPERATORS_KINDS = (OperationKind.MOVE, OperationKind.FAILOVER)
"""The operations that choose where data lives. They need the `operate` permission, and the others `deploy`."""
REPORT_DELAY_S = 5.0
"""How long after the leader this node may receive a node's report."""
CREATABLE_NAME = re.compile(r"(?:(?P<stack>[^.~]+)\.[^~]+~[^~]*-[0-9a-f]{6}|[^~]*)(~[0-9]+)?")
"""Matches the name of an anonymous or a named volume. Host paths and per-node copies come only from a deploy."""

routes = ApiRoutes()


class RemovalQuery(Query):
    """The conditions under which a volume is removed."""

    id: str | None = None
    """Only if it has this id, and is not a later volume with the same name."""
    prune: Flag = False
    """Only if it is prunable."""
    force: Flag = False
    """Even if services use it, provided that its data is lost. They then start on a new, empty volume."""


@routes.get_view("/v1/volumes", query=StackQuery, takes_long=True)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
def list_volumes(snapshot: ClusterSnapshot, request: web.Request) -> list[schema.VolumeView]:
    """List the volumes, or those of one stack, which may have been removed."""
    stack, principal = parse_query(request, StackQuery).stack, principal_of(request)
    volumes = (stored.value for _, stored in sorted(snapshot.state.volumes.items()))
    wanted = [volume for volume in volumes if stack in (None, volume.stack) and principal.can_read(volume.stack)]
    return volume_views(snapshot, principal, wanted)


@routes.get_view("/v1/volumes/{volume}")
@requires_permission(Permission.READ, PermissionScope.STACK)
def get_volume(snapshot: ClusterSnapshot, request: web.Request) -> schema.VolumeView:
    """Return a volume with its copies, snapshots and latest operation."""
    return volume_views(snapshot, principal_of(request), [volume_from_path(request, snapshot.state)])[0]


@routes.post("/v1/volumes", body=schema.VolumeCreateRequest, returns=VolumeOperationView)
@requires_permission(Permission.DEPLOY, PermissionScope.FILTERED)
async def create_volume(request: web.Request) -> web.Response:
    """Create an empty volume."""
    wanted = await parse_body(request, schema.VolumeCreateRequest)
    return await start_operation(request, lambda situation: build_new_volume(request, situation, wanted))


@routes.delete("/v1/volumes/{volume}", query=RemovalQuery, returns=VolumeOperationView)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def remove_volume(request: web.Request) -> web.Response:
    """Delete a volume that no service uses, with its replicas and snapshots."""
    only = parse_query(request, RemovalQuery)

    def build(situation: ReconcileInput) -> NewOperation:
        volume = volume_from_path(request, situation.state)
        if only.id not in (None, volume.id):
            raise web.HTTPConflict(text=f"volume {volume.name} was created again: see 'swarmlet volume ls'")
        if not all(principal_of(request).can_read(user.id) for user in users_of(situation.state, volume).services):
            raise web.HTTPConflict(text=f"volume {volume.name} is used by another stack: ask an admin")
        return builders.build_delete(situation, volume.name, is_prune=only.prune, force=only.force)

    return await start_operation(request, build)


@routes.post("/v1/volumes/{volume}/move", body=schema.VolumeNodeRequest, returns=VolumeOperationView)
@requires_permission(Permission.OPERATE, PermissionScope.STACK)
async def move_volume(request: web.Request) -> web.Response:
    """Move a volume to another node, with the volumes and services that must stay beside it."""
    name, node = request.match_info["volume"], (await parse_body(request, schema.VolumeNodeRequest)).node
    return await start_operation(
        request, lambda situation: builders.build_move(situation, name, resolve_node(situation, node))
    )


@routes.post("/v1/volumes/{volume}/promote", body=schema.VolumeNodeRequest, returns=VolumeOperationView)
@requires_permission(Permission.OPERATE, PermissionScope.STACK)
async def promote_volume(request: web.Request) -> web.Response:
    """Make another copy the primary of a lost volume. The dry run shows which writes that loses."""
    name, node = request.match_info["volume"], (await parse_body(request, schema.VolumeNodeRequest)).node
    return await start_operation(
        request, lambda situation: builders.build_promote(situation, name, resolve_node(situation, node))
    )


@routes.post("/v1/volumes/{volume}/restore", body=schema.VolumeRestoreRequest, returns=VolumeOperationView)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def restore_volume(request: web.Request) -> web.Response:
    """Restore a snapshot of a volume and of its placement group. The replaced content becomes another snapshot."""
    wanted = await parse_body(request, schema.VolumeRestoreRequest)
    volume, _ = await locate_snapshot(request, wanted.snapshot)

    def build(situation: ReconcileInput) -> NewOperation:
        return builders.build_snapshot_restore(
            situation, volume.name, wanted.snapshot, resolve_node(situation, wanted.node)
        )

    return await start_operation(request, build)


@routes.post("/v1/volumes/{volume}/snapshots", body=schema.VolumeSnapshotRequest, returns=VolumeOperationView)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def take_snapshot(request: web.Request) -> web.Response:
    """Take a snapshot of a volume and its placement group, at one instant. Their writers are frozen briefly."""
    wanted = await parse_body(request, schema.VolumeSnapshotRequest)
    name, snapshot = request.match_info["volume"], wanted.name or time.strftime("%Y%m%d-%H%M%S", time.gmtime())

    def build(situation: ReconcileInput) -> NewOperation:
        group = builders.find_group_volumes(situation.state, builders.require_volume(situation.state, name))
        return builders.build_snapshot(situation, [member.name for member in group], snapshot)

    return await start_operation(request, build)


@routes.delete("/v1/volumes/{volume}/snapshots/{snapshot}")
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def remove_snapshot(request: web.Request) -> web.Response:
    """Delete a snapshot, with those that the rest of the placement group took at the same instant."""
    peer, name = request.app[PEER], request.match_info["snapshot"]
    volume, node = await locate_snapshot(request, name)
    situation = peer.take_snapshot().reconcile_input
    operation, names = situation.state.operation_of(volume), builders.find_snapshot_set(situation, volume, name, node)
    restored = operation.restore_from.names.get(volume.name) if operation and operation.restore_from else None
    if operation and name in (operation.snapshot, restored):
        raise web.HTTPConflict(text=f"a {operation.kind} is using it: see 'swarmlet volume inspect {volume.name}'")
    if is_dry_run(request):
        return dry_run_response(request, f"delete the snapshot {name} of volume {', '.join(names)}")
    for ref, snapshot in [(situation.state.volumes[member].value.ref, names[member]) for member in reversed(names)]:
        await peer.volumes.delete_snapshot(node, ref, snapshot)
    return json_response(WriteReply(revision=peer.consensus.store.revision), peer.consensus.store.revision)


@routes.put("/v1/stacks/{stack}/volume-lock", body=schema.VolumeLockRequest)
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def set_volume_lock(request: web.Request) -> web.Response:
    """Lock or unlock the volumes that only this stack uses. No task runs on a locked volume, even after a deploy."""
    stack, wanted = StackName(request.match_info["stack"]), await parse_body(request, schema.VolumeLockRequest)
    return await commit_and_respond(
        request, lambda state: builders.build_lock(state, stack, wanted.lock, wanted.expected)
    )


@routes.get_view("/v1/volume-operations/{operation}")
@requires_permission(Permission.READ, PermissionScope.STACK)
def get_operation(snapshot: ClusterSnapshot, request: web.Request) -> VolumeOperationView:
    """Return a volume operation. Finished operations are kept for an hour."""
    return operation_view(snapshot, operation_from_path(request, snapshot.state))


@routes.post("/v1/volume-operations/{operation}/cancel")
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def cancel_operation(request: web.Request) -> web.Response:
    """Cancel an operation, which leaves its volumes as they were. A move or failover needs the `operate` permission."""
    peer, principal = request.app[PEER], principal_of(request)

    def build(state: ClusterState) -> Transaction:
        id_, why = request.match_info["operation"], f"{CANCELLED} by {principal.name}"
        transaction = builders.build_cancel(peer.take_snapshot().reconcile_input, id_, why)
        _authorize_operation(principal, state, operation_from_path(request, state))
        return transaction

    return await commit_and_respond(request, build)


async def start_operation(request: web.Request, build: Callable[[ReconcileInput], NewOperation]) -> web.Response:
    """Commit the operation that `build` derives from the cluster, and respond with it or with its plan."""
    peer, started = request.app[PEER], list[VolumeOperation]()

    def build_transaction(state: ClusterState) -> Transaction:
        new = build(peer.take_snapshot().reconcile_input)
        _authorize_operation(principal_of(request), state, new.operation)
        started[:] = [new.operation]
        return new.transaction

    revision, _ = await commit_or_plan(request, build_transaction)
    return json_response(operation_view(peer.take_snapshot(), started[0]), revision)


def build_new_volume(
    request: web.Request,
    situation: ReconcileInput,
    wanted: schema.VolumeCreateRequest,
    source: RestoreSource | None = None,
) -> NewOperation:
    """Check that the caller may take a volume's name for its stack, and build the operation that creates it."""
    name, principal = wanted.name, principal_of(request)
    if not (match := CREATABLE_NAME.fullmatch(name)):
        raise web.HTTPUnprocessableEntity(text="only a deploy can create a volume with this name: deploy first")
    stack = StackName(match["stack"] or wanted.stack or _guess_stack(situation.state, name))
    check_permission(principal, Permission.DEPLOY, stack)
    if not match["stack"] and not may_create_volume(situation.state, principal, stack, name):
        raise web.HTTPForbidden(text=f"the name {name!r} may be another stack's: begin it with '{stack}_'")
    node, options = resolve_node(situation, wanted.node), VolumeOptions(replicas=wanted.replicas)
    return builders.build_create(situation, name, stack, node=node, options=options, source=source)


def resolve_node(situation: ReconcileInput, name: str) -> NodeId:
    """Return the id of the node with a name or id; `NO_NODE` for an empty name."""
    return find_stored_node(situation.state, name).value.id if name else NO_NODE


def volume_from_path(request: web.Request, state: ClusterState) -> Volume:
    """Return the path's volume, if the caller may still read it: the name may have passed to another stack."""
    volume = builders.require_volume(state, request.match_info["volume"])
    check_permission(principal_of(request), Permission.READ, volume.stack)
    return volume


def operation_from_path(request: web.Request, state: ClusterState) -> VolumeOperation:
    """Return the path's volume operation. Raises `NotFound`."""
    stored = state.volume_operations.get(id_ := request.match_info["operation"])
    if stored is None:
        raise NotFound(f"no volume operation has the id {id_!r}: see 'swarmlet volume ls'")
    return stored.value


async def locate_snapshot(request: web.Request, name: str) -> tuple[Volume, NodeId]:
    """Return the path's volume and the node with its snapshot, waiting for the report of one that was just taken."""
    peer = request.app[PEER]
    await catch_up_with_leader(peer)
    volume = volume_from_path(request, peer.consensus.replica.state)
    set_size = _count_just_taken(peer, volume, name)
    deadline = time.monotonic() + (REPORT_DELAY_S if set_size else 0)
    with subscribe_to_signals(peer.membership.changed) as changed:
        while time.monotonic() < deadline:
            changed.clear()
            with suppress(Refused):
                situation = peer.take_snapshot().reconcile_input
                node = builders.find_snapshot_node(situation, volume, name)
                if len(builders.find_snapshot_set(situation, volume, name, node)) >= set_size:
                    return volume, node
            await wait_for_event(changed, deadline - time.monotonic())
    return volume, builders.find_snapshot_node(peer.take_snapshot().reconcile_input, volume, name)


def _count_just_taken(peer: AgentContext, volume: Volume, name: str) -> int:
    """Return how many volumes a recent operation has given that snapshot, or 0 if there was none."""
    operations = (stored.value for stored in peer.consensus.replica.state.volume_operations.values())
    done = (operation for operation in operations if operation.step is OperationStep.DONE)
    return max(
        (len(found.volumes) for found in done if found.snapshot == name and volume.ref in found.volumes), default=0
    )


def _authorize_operation(principal: Principal, state: ClusterState, operation: VolumeOperation) -> None:
    right = Permission.OPERATE if operation.kind in OPERATORS_KINDS else Permission.DEPLOY
    check_permission(principal, right, operation.stack)
    stacks = {state.volumes[ref.name].value.stack for ref in operation.volumes if ref.name in state.volumes}
    if not all(principal.has_permission(right, stack) for stack in stacks):
        raise web.HTTPForbidden(text=f"the {operation.kind} includes a volume of another stack: ask an admin")


def _guess_stack(state: ClusterState, name: str) -> str:
    """Return the stack that Compose would have put before a volume's name, if that is unambiguous."""
    prefixes = [name[: match.start()] for match in re.finditer("_", name)]
    candidates = [prefix for prefix in prefixes if prefix in state.stacks] or prefixes
    if len(candidates) != 1 or not re.fullmatch(NAME_PATTERN, candidates[0]):
        raise web.HTTPUnprocessableEntity(text=f"the name {name!r} does not show which stack owns it: pass --stack")
    return candidates[0]
