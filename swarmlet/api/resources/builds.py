"""The route that builds an image on a node. Like `exec`, it has its own permission and is audited before it starts."""

import asyncio
from collections.abc import AsyncIterator

from aiohttp import web

from swarmlet._util.channel import Channel
from swarmlet.api import contracts
from swarmlet.api.authorization import Permission, PermissionScope, check_permission, principal_of, requires_permission
from swarmlet.api.requests import PEER, ApiRoutes, parse_body
from swarmlet.api.resources.volume_transfers import read_input, run_transfer, send_output
from swarmlet.api.sessions.upgrade import check_upgrade
from swarmlet.images.building.core.messages import BuildRequest
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY, owning_stack
from swarmlet.node.exec.frames import FrameType

UPLOAD_STALL_S = 60.0

routes = ApiRoutes()


@routes.post("/v1/stacks/{stack}/builds", body=BuildRequest, returns=contracts.SESSION)
@requires_permission(Permission.BUILD, PermissionScope.STACK)
async def build_image(request: web.Request) -> web.Response:
    """Build the session's input, a tar archive, and store the image's layers. Also requires `deploy`."""
    check_upgrade(request)
    stack, wanted = request.match_info["stack"], await parse_body(request, BuildRequest)
    check_permission(principal_of(request), Permission.DEPLOY, stack)
    repository = f"{CLUSTER_REGISTRY}/{stack}/{wanted.name}"
    if ImageReference.parse(repository) is None or owning_stack(repository) != stack:
        raise web.HTTPBadRequest(text=f"{repository!r} is not a valid image name: use another stack name")
    peer = request.app[PEER]
    if (builder := peer.builder) is None:
        raise web.HTTPConflict(text=f"{peer.name} cannot build without Podman: use Docker or Podman on your machine")

    async def build(client: Channel) -> None:
        async def show(text: str) -> None:
            await send_output(client, text.encode(errors="replace"), FrameType.ERROR_OUTPUT)

        image = await builder.build(repository, wanted, _read_context(client), show)
        await send_output(client, image.model_dump_json().encode())

    return await run_transfer(request, f"build of {repository}", build)


async def _read_context(client: Channel) -> AsyncIterator[bytes]:
    chunks = read_input(client)
    while (chunk := await asyncio.wait_for(anext(chunks, None), UPLOAD_STALL_S)) is not None:
        yield chunk
