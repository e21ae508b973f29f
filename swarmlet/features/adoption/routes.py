"""Routes that describe this node's host, and fill its engine before a project is stopped."""

import asyncio
import os

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.adoption.endpoints import GET_HOST, PULL_TIMEOUT_S, PULL_TO_HOST, HostPullRequest, HostView
from swarmlet.model.service.container import PullPolicy
from swarmlet.node.host_reboot import read_boot_id
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import ContainerRuntimeError

routes = Routes()


@routes.handle(GET_HOST)
async def get_host(call: Call) -> HostView:
    """Describe the responding node's host."""
    config = call.agent.config.current
    return HostView(
        node=config.name,
        is_worker=call.agent.is_worker(),
        is_rootless=os.geteuid() != 0,
        boot_id=await asyncio.to_thread(read_boot_id),
        volumes_directory=str(config.volumes.dir),
    )


@routes.handle(PULL_TO_HOST)
async def pull_to_host(call: Call[HostPullRequest]) -> WriteReply:
    """Pull an image into the responding node's engine, and wait until it is there."""
    request = call.body
    images = call.agent.get(NodeReconciler).images
    await call.catch_up()
    try:
        async with asyncio.timeout(PULL_TIMEOUT_S):
            await images.ensure_present(request.image, PullPolicy.MISSING, signed_by="", stack=request.stack)
    except (ContainerRuntimeError, TimeoutError) as error:
        cause = str(error) or "it took too long"
        raise web.HTTPConflict(text=f"{request.image} was not pulled: {cause}; see 'swarmlet doctor'") from error
    return WriteReply(revision=call.revision)
