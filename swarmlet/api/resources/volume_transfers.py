"""Routes that import and export volumes as tar archives. Like `exec`, they need that permission and are audited first.

An import or export starts an operation; its data then travels in a session, which workers forward to a voter. Only an
`EOF` frame completes an upload, and only an `EXIT` frame a download, so a cut is never taken for the end.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing

from aiohttp import web

from swarmlet._util.channel import Channel
from swarmlet.api import contracts
from swarmlet.api.access.auditing import ALREADY_AUDITED, record_request
from swarmlet.api.access.callers import CALLER
from swarmlet.api.authorization import (
    Permission,
    PermissionScope,
    catch_up_with_leader,
    check_permission,
    principal_of,
    requires_permission,
)
from swarmlet.api.requests import PEER, ApiRoutes, parse_body
from swarmlet.api.resources.volumes import (
    build_new_volume,
    locate_snapshot,
    operation_from_path,
    resolve_node,
    start_operation,
)
from swarmlet.api.schema.volumes import VolumeImportRequest, VolumeOperationView
from swarmlet.api.sessions.upgrade import check_upgrade, run_upgraded_session
from swarmlet.model.volumes import EXPORT_SNAPSHOT_PREFIX, OperationStep, RestoreSource, RestoreSourceKind
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFailed, SessionFrame
from swarmlet.volumes.core import requests as builders
from swarmlet.volumes.core.operations import NewOperation, describe_operation
from swarmlet.workloads.controllers.outcome import ReconcileInput

UPLOAD = RestoreSource(kind=RestoreSourceKind.UPLOAD)

routes = ApiRoutes()


@routes.post("/v1/volume-imports", body=VolumeImportRequest, returns=VolumeOperationView)
@requires_permission(Permission.EXEC, PermissionScope.FILTERED)
async def start_import(request: web.Request) -> web.Response:
    """Start an operation that waits for an upload. Also requires the `deploy` permission."""
    wanted, principal = await parse_body(request, VolumeImportRequest), principal_of(request)
    await catch_up_with_leader(request.app[PEER])

    def build(situation: ReconcileInput) -> NewOperation:
        stored = situation.state.volumes.get(wanted.name)
        if stored is None:
            new = build_new_volume(request, situation, wanted, UPLOAD)
            check_permission(principal, Permission.EXEC, new.operation.stack)
            return new
        if not principal.has_permission(Permission.EXEC, stored.value.stack):
            raise web.HTTPForbidden(text=f"{principal.name} lacks the permission 'exec' in the stack of that volume")
        if not wanted.replace:
            raise web.HTTPConflict(text=f"volume {wanted.name} exists: pass --replace to replace its content")
        return builders.build_restore(situation, [stored.value], UPLOAD, node=resolve_node(situation, wanted.node))

    return await start_operation(request, build)


@routes.post("/v1/volume-operations/{operation}/upload", returns=contracts.SESSION)
@requires_permission(Permission.EXEC, PermissionScope.STACK)
async def upload_archive(request: web.Request) -> web.Response:
    """Send the tar archive of an import, plain or gzipped. If the upload is cut, the operation fails."""
    check_upgrade(request)
    peer = request.app[PEER]
    await catch_up_with_leader(peer)
    operation = operation_from_path(request, peer.consensus.replica.state)
    if operation.restore_from != UPLOAD or operation.step is not OperationStep.PREPARING:
        why = f": {operation.error}" if operation.error else ""
        raise SessionFailed(f"the {describe_operation(operation)} is not waiting for an upload{why}")
    return await run_transfer(
        request,
        f"import into {operation.volumes[0].name}",
        lambda client: peer.volumes.upload(operation, read_input(client)),
    )


@routes.post("/v1/volumes/{volume}/export", returns=VolumeOperationView)
@requires_permission(Permission.EXEC, PermissionScope.STACK)
async def start_export(request: web.Request) -> web.Response:
    """Take a snapshot to download within ten minutes and then delete. Also requires the `deploy` permission."""
    name, snapshot = request.match_info["volume"], EXPORT_SNAPSHOT_PREFIX + secrets.token_hex(4)
    return await start_operation(
        request, lambda situation: builders.build_snapshot(situation, [name], snapshot, is_temporary=True)
    )


@routes.post("/v1/volumes/{volume}/snapshots/{snapshot}/download", returns=contracts.SESSION)
@requires_permission(Permission.EXEC, PermissionScope.STACK)
async def download_snapshot(request: web.Request) -> web.Response:
    """Stream a snapshot as a tar archive."""
    check_upgrade(request)
    snapshot = request.match_info["snapshot"]
    volume, node = await locate_snapshot(request, snapshot)
    check_permission(principal_of(request), Permission.EXEC, volume.stack)

    async def send(client: Channel) -> None:
        async with aclosing(request.app[PEER].volumes.export(node, volume.ref, snapshot)) as chunks:
            async for chunk in chunks:
                await send_output(client, chunk)

    return await run_transfer(request, f"export of {volume.name}", send)


async def send_output(client: Channel, content: bytes, kind: FrameType = FrameType.OUTPUT) -> None:
    """Send bytes to a session's client, in frames of the allowed size."""
    for start in range(0, len(content), PAYLOAD_BYTES_MAX):
        await client.send(kind.frame(content[start : start + PAYLOAD_BYTES_MAX]))


async def read_input(client: Channel) -> AsyncIterator[bytes]:
    """Yield a session's input until its `EOF` frame."""
    while (frame := SessionFrame.parse(await client.receive())).type is not FrameType.EOF:
        if frame.type is FrameType.INPUT:
            yield frame.payload


async def run_transfer(
    request: web.Request, description: str, transfer: Callable[[Channel], Awaitable[None]]
) -> web.Response:
    """Run a session that is audited before it begins and after it ends."""
    audit = request.app[PEER].audit
    fields = (audit, principal_of(request), request[CALLER].source, request.method, request.path)

    async def converse(client: Channel) -> None:
        record_request(*fields, "done", reason=f"{description} begins")
        await audit.flush()
        request[ALREADY_AUDITED], end = True, "was interrupted"
        try:
            await client.accept()
            await client.send(FrameType.OPENED.frame())
            await transfer(client)
            end = "is complete"
            await client.send(FrameType.EXIT.frame(b"\0"))
        finally:
            record_request(*fields, "done", reason=f"{description} {end}")

    return await run_upgraded_session(request, converse)
