"""The route that lists networks, with their services and DNS names."""

from collections import defaultdict

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.requests import ApiRoutes
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema.services import NetworkMember
from swarmlet.model.state import ClusterState

routes = ApiRoutes()


@routes.shows("/v1/networks")
@needs(Right.READ, Scope.FILTERED)
def list_networks(snapshot: Moment, request: web.Request) -> list[NetworkMember]:
    """List the services in each network, with their addresses and DNS names."""
    sees = principal_of(request).sees
    return [member for member in network_members(snapshot.state) if sees(member.service)]


def network_members(state: ClusterState) -> list[NetworkMember]:
    """Return every service's network memberships, sorted by network name."""
    by_network: dict[str, list[NetworkMember]] = defaultdict(list)
    for id_, stored in sorted(state.services.items()):
        service = stored.value
        address = state.address_of(id_) or ""
        for network, aliases in service.networks.items():
            fixed = service.spec.fixed_addresses.get(network, "")
            names = list(dict.fromkeys((service.spec.name, *aliases)))
            by_network[network].append(
                NetworkMember(network=network, service=id_, address=address, names=names, fixed_address=fixed)
            )
    return [member for _, members in sorted(by_network.items()) for member in members]
