"""The route that builds an image on a node. Like `exec`, it has its own permission and is audited before it starts."""

import asyncio
from collections.abc import AsyncIterator

from aiohttp import web

from swarmlet._util.channel import Channel
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.session_transfers import read_input, run_transfer, send_output
from swarmlet.cluster.transport import DuplexRpc, RemoteError, TrustLevel
from swarmlet.features.images import endpoints
from swarmlet.features.images.building.core.messages import BuildRequest
from swarmlet.features.images.building.node_builder import ImageBuilder
from swarmlet.features.images.views import list_builders
from swarmlet.model.access import Principal
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import CLUSTER_REGISTRY, owning_stack
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.node.exec.frames import FrameType, SessionFailed
from swarmlet.workloads.admission.policies.enforcement import effective_policy
from swarmlet.workloads.admission.tenancy import may_pull_image

UPLOAD_STALL_S = 60.0

routes = Routes()


class _BuildOrder(FrozenModel):
    """A build that a voter has authorized, as it is sent to the node that runs it."""

    repository: str
    request: BuildRequest


BUILD_RPC = DuplexRpc("images.build", _BuildOrder, TrustLevel.VOTER)


class _AcceptedChannel:
    """Wraps a client's session for a duplex RPC. The session is already open, so `accept` has nothing to do."""

    def __init__(self, client: Channel) -> None:
        self.send = client.send
        self.receive = client.receive

    async def accept(self) -> None:
        pass


@routes.handle(endpoints.BUILD_IMAGE)
async def build_image(call: Call[BuildRequest]) -> web.Response:
    """Build the session's input, a tar archive, and store the image's layers. Also requires `deploy`."""
    stack = StackName(call.path["stack"])
    request = call.body
    repository = f"{CLUSTER_REGISTRY}/{stack}/{request.name}"
    if ImageReference.parse(repository) is None or owning_stack(repository) != stack:
        raise web.HTTPBadRequest(text=f"{repository!r} is not a valid image name: use another stack name")

    agent = call.agent
    await call.catch_up()
    snapshot = agent.take_snapshot()
    for base_image in request.images:
        _check_base(snapshot.state, call.principal, stack, base_image)

    builders = {snapshot.node_name(node): node for node in list_builders(snapshot)}
    node_name = request.node or agent.name
    if node_name not in builders:
        raise web.HTTPConflict(
            text=f"{node_name} is not a live voter with Podman: use Docker or Podman on your machine"
        )
    order = _BuildOrder(repository=repository, request=request)

    async def relay(client: Channel) -> None:
        """Connect the client's session to the building node."""
        try:
            await call.request.app[NETWORK].duplex(builders[node_name], BUILD_RPC, order, _AcceptedChannel(client))
        except RemoteError as error:
            raise SessionFailed(str(error)) from None

    return await run_transfer(call, f"build of {repository} on {node_name}", relay)


async def serve_build(
    agent: AgentContext, builder: ImageBuilder | None, _caller: NodeId, order: _BuildOrder, client: Channel
) -> None:
    """Run a build that a voter has authorized."""
    if builder is None:
        raise SessionFailed(f"{agent.name} cannot build without Podman")

    async def show(text: str) -> None:
        await send_output(client, text.encode(errors="replace"), FrameType.ERROR_OUTPUT)

    await client.accept()
    image = await builder.build(order.repository, order.request, _read_context(client), show)
    await send_output(client, image.model_dump_json().encode())


def _check_base(state: ClusterState, principal: Principal, stack: StackName, name: str) -> None:
    """Check that the caller may use a base image, by the rules on ownership and registries for a service's image."""
    if (image := ImageReference.parse(name)) is None:
        raise web.HTTPBadRequest(text=f"{name!r} is not an image name: write [REGISTRY/]NAME[:TAG]")
    if not may_pull_image(principal, stack, name):
        raise web.HTTPForbidden(text=f"{name} is another stack's: ask for the permission 'inspect' on that stack")
    allowed = effective_policy(state, stack).registries
    if allowed and not any(map(image.is_within, allowed)):
        remedy = f"write the full name of an image below {format_name_list(allowed)}"
        raise web.HTTPForbidden(text=f"the base image {name} names no allowed registry: {remedy}")


async def _read_context(client: Channel) -> AsyncIterator[bytes]:
    """Yield the packed build context that the client sends. Raises `TimeoutError` if the client stalls."""
    chunks = read_input(client)
    while (chunk := await asyncio.wait_for(anext(chunks, None), UPLOAD_STALL_S)) is not None:
        yield chunk
