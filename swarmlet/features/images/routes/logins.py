"""Routes for the cluster's logins to upstream registries. No route returns a password."""

import asyncio
import base64

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.features.images import endpoints
from swarmlet.features.images.schema.logins import RegistryLoginReply, RegistryLoginRequest, RegistryLoginView
from swarmlet.features.images.services import ImageServices
from swarmlet.features.images.upstream.client import UpstreamRegistries
from swarmlet.features.images.upstream.logins import build_login, normalize_registry
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import REGISTRY_LOGINS
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.node.registries.errors import UpstreamDenied, UpstreamError

CHECK_TIMEOUT_S = 7.0
routes = Routes()


@routes.view(endpoints.LIST_REGISTRY_LOGINS)
def list_registry_logins(snapshot: ClusterSnapshot, _call: Call) -> list[RegistryLoginView]:
    """List the upstream registries that the cluster is logged in to."""
    logins = snapshot.state.tables[REGISTRY_LOGINS].objects
    return [RegistryLoginView.from_sources(stored.value) for _, stored in sorted(logins.items())]


@routes.handle(endpoints.SET_REGISTRY_LOGIN)
async def set_registry_login(call: Call[RegistryLoginRequest]) -> RegistryLoginReply:
    """Store the credentials with which the cluster pulls from a registry, unless the registry rejects them."""
    registry = normalize_registry(call.path["registry"])
    vault = call.agent.vault
    request = call.body
    warning = await _check_login(call.agent.get(ImageServices).upstream.registries, registry, request)
    await call.commit(lambda state: build_login(state, vault, registry, request.username, request.password))
    return RegistryLoginReply(revision=call.revision, warning=warning)


@routes.handle(endpoints.REMOVE_REGISTRY_LOGIN)
async def remove_registry_login(call: Call) -> WriteReply:
    """Delete a registry's credentials. Images that the cluster has cached stay available."""
    registry = normalize_registry(call.path["registry"])

    def build(state: ClusterState) -> Transaction:
        if (stored := state.tables[REGISTRY_LOGINS].objects.get(registry)) is None:
            raise NotFound(f"the cluster is not logged in to {registry}: see 'swarmlet image logins'")
        return stored.build_delete(f"logged out of {registry}")

    return await call.commit(build)


async def _check_login(registries: UpstreamRegistries, registry: str, request: RegistryLoginRequest) -> str:
    """Try the credentials, and return a warning if the registry could not be asked, or else "".

    Raises `UpstreamDenied` if the registry rejects them.
    """
    login = base64.b64encode(f"{request.username}:{request.password}".encode()).decode()
    try:
        image = ImageReference(registry, "any/image", "", "")  # only the registry's name matters
        async with asyncio.timeout(CHECK_TIMEOUT_S), registries.open(image, {registry: login}.get) as client:
            await client.check_login()
    except UpstreamDenied:
        raise UpstreamDenied(f"{registry} rejects this user name and password: nothing was stored") from None
    except UpstreamError as error:
        reason = str(error)
    except TimeoutError:
        reason = f"{registry} did not respond in time"
    else:
        return ""
    return f"the login could not be checked, because {reason}"
