"""The route that lists networks, with their services and DNS names."""

from collections import defaultdict

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema.services import NetworkMember
from swarmlet.features.stacks import endpoints
from swarmlet.model.state import ClusterState

routes = Routes()


@routes.view(endpoints.LIST_NETWORKS)
def list_networks(snapshot: ClusterSnapshot, _call: Call) -> list[NetworkMember]:
    """List the services in each network, with their addresses and DNS names."""
    return network_members(snapshot.state)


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

    members = []
    for network_name in sorted(by_network):
        members += by_network[network_name]
    return members
