"""Routes that import and export volumes as tar archives. They need the `exec` permission and are audited first.

An import or export starts an operation; its data then travels in a session, which workers forward to a voter. Only an
`EOF` frame completes an upload, and only an `EXIT` frame a download, so a cut is never taken for the end.
"""

import secrets
from contextlib import aclosing

from aiohttp import web

from swarmlet._util.channel import Channel
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.session_transfers import read_input, run_transfer, send_output
from swarmlet.errors import Remedy
from swarmlet.features.volumes import endpoints
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.core import requests as builders
from swarmlet.features.volumes.core.operations import NewOperation, describe_operation
from swarmlet.features.volumes.errors import VolumeExists
from swarmlet.features.volumes.losses import describe_replacement_loss
from swarmlet.features.volumes.routes.volumes import (
    build_new_volume,
    locate_snapshot,
    operation_from_path,
    resolve_node,
    start_operation,
)
from swarmlet.features.volumes.schema import VolumeImportRequest, VolumeOperationView
from swarmlet.model.access import Permission
from swarmlet.model.snapshot_names import name_export_snapshot
from swarmlet.model.volumes import OperationStep, RestoreSource, RestoreSourceKind
from swarmlet.node.exec.frames import SessionFailed
from swarmlet.workloads.controllers.outcome import ReconcileInput

UPLOAD = RestoreSource(kind=RestoreSourceKind.UPLOAD)

routes = Routes()


@routes.handle(endpoints.START_VOLUME_IMPORT)
async def start_import(call: Call[VolumeImportRequest]) -> VolumeOperationView:
    """Start an operation that waits for an upload. Also requires the `deploy` permission."""
    request = call.body
    principal = call.principal
    await call.catch_up()

    def build(inputs: ReconcileInput) -> NewOperation:
        stored = inputs.state.volumes.get(request.name)
        if stored is None:
            new = build_new_volume(call, inputs, request, UPLOAD)
            check_permission(principal, Permission.EXEC, new.operation.stack)
            call.declare_losses([])
            return new
        if not principal.has_permission(Permission.EXEC, stored.value.stack):
            raise web.HTTPForbidden(text=f"{principal.name} lacks the permission 'exec' in the stack of that volume")
        if not request.replace:
            remedy = Remedy("allow its content to be replaced", "replace", True)
            raise VolumeExists(f"volume {request.name} exists").with_remedy(remedy)
        node = resolve_node(inputs, request.node)
        # Data on a node that is away is an only copy, which `declare_losses` gives up only by force.
        replacement = builders.build_restore(inputs, [stored.value], UPLOAD, node=node, force=True)
        call.declare_losses([describe_replacement_loss(inputs, stored.value)], is_forced=request.force)
        return replacement

    return await start_operation(call, build)


@routes.handle(endpoints.UPLOAD_VOLUME_ARCHIVE)
async def upload_archive(call: Call) -> web.Response:
    """Send the tar archive of an import, plain or gzipped. If the upload is cut, the operation fails."""
    agent = call.agent
    await call.catch_up()
    operation = operation_from_path(call, agent.consensus.replica.state)
    if operation.restore_from != UPLOAD or operation.step is not OperationStep.PREPARING:
        why = f": {operation.error}" if operation.error else ""
        raise SessionFailed(f"the {describe_operation(operation)} is not waiting for an upload{why}")
    return await run_transfer(
        call,
        f"import into {operation.volumes[0].name}",
        lambda client: agent.get(VolumeCalls).upload(operation, read_input(client)),
    )


@routes.handle(endpoints.START_VOLUME_EXPORT)
async def start_export(call: Call) -> VolumeOperationView:
    """Take a snapshot to download within ten minutes and then delete. Also requires the `deploy` permission."""
    name = call.path["volume"]
    snapshot = name_export_snapshot(secrets.token_hex(4))
    return await start_operation(
        call, lambda inputs: builders.build_snapshot(inputs, [name], snapshot, is_temporary=True)
    )


@routes.handle(endpoints.DOWNLOAD_SNAPSHOT)
async def download_snapshot(call: Call) -> web.Response:
    """Stream a snapshot as a tar archive."""
    snapshot = call.path["snapshot"]
    volume, node = await locate_snapshot(call, snapshot)

    async def send(client: Channel) -> None:
        async with aclosing(call.agent.get(VolumeCalls).export(node, volume.ref, snapshot)) as chunks:
            async for chunk in chunks:
                await send_output(client, chunk)

    return await run_transfer(call, f"export of {volume.name}", send)
