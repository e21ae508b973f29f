"""The route that lists networks, with their services and DNS names."""

from collections import defaultdict

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, principal_of, requires_permission
from swarmlet.api.requests import ApiRoutes
from swarmlet.api.schema.services import NetworkMember
from swarmlet.model.state import ClusterState

routes = ApiRoutes()


@routes.get_view("/v1/networks")
@requires_permission(Permission.READ, PermissionScope.FILTERED)
def list_networks(snapshot: ClusterSnapshot, request: web.Request) -> list[NetworkMember]:
    """List the services in each network, with their addresses and DNS names."""
    sees = principal_of(request).can_read
    return [member for member in network_members(snapshot.state) if sees(member.service)]


def network_members(state: ClusterState) -> list[NetworkMember]:
    """Return every service's network memberships, sorted by network name."""
    by_network: dict[str, list[NetworkMember]] = defaultdict(list)
    for id_, stored in sorted(state.services.items()):
        service = stored.value
        address = state.service_ip_of(id_) or ""
        for network, aliases in service.networks.items():
            fixed = service.spec.fixed_addresses.get(network, "")
            names = list(dict.fromkeys((service.spec.name, *aliases)))
            by_network[network].append(
                NetworkMember(network=network, service=id_, address=address, names=names, fixed_address=fixed)
            )
    return [member for _, members in sorted(by_network.items()) for member in members]
