"""Two nodes connected by relays."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NoReturn

from msgspec.structs import replace

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.cluster.transport.peers import PeerNetwork
from swarmlet.dataplane.policy.relay_guard import RelayPolicyChecker
from swarmlet.dataplane.protocol.table import RoutingTable
from swarmlet.dataplane.proxy.local_connector import LocalTaskConnector
from swarmlet.dataplane.proxy.proxy import Proxy
from swarmlet.dataplane.proxy.relay import OpenRelay, RelayHeader, RelayNotForwarded, RelayServer
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Address
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS
from tests.network.network_builders import ALICE, BOB


async def refuse_forwarding(node: NodeId, *_: object) -> NoReturn:
    raise RelayNotForwarded(node, "this node can't forward the relay")


def a_relay_server(
    local_endpoint: Callable[[TaskId, int, str], Address | None],
    budget: ConnectionBudget,
    open_relay: OpenRelay = refuse_forwarding,
    admits: Callable[[RelayHeader, str], bool] = lambda _request, _client: True,
) -> RelayServer:
    return RelayServer(
        local_endpoint,
        budget,
        LocalTaskConnector(),
        open_relay,
        admits=admits,
        list_restrictions=tuple,
        stack_of_task=lambda _task: "",
    )


class TwoNodes:
    """Alice's proxy relays to Bob. `serving` holds the tasks that Bob's node runs."""

    def __init__(self, descriptors: int) -> None:
        self.serving: dict[tuple[TaskId, int], Address] = {}
        self.addresses: dict[NodeId, Address] = {}
        self.budget = ConnectionBudget.from_descriptor_limit(descriptors)
        """The connection budget of Bob's node."""
        self.alice, self.bob = self._network(ALICE), self._network(BOB, self.budget)
        self.policy = RelayPolicyChecker(RoutingTable())
        """The network policy of both nodes. It knows no services, and thus admits all, until a test replaces it."""
        self.relay_server = a_relay_server(
            lambda task, port, _protocol: self.serving.get((task, port)),
            self.budget,
            admits=lambda request, client: self.policy.is_allowed(request, client),  # noqa: PLW0108
        )
        self.bob.on_relay(self.relay_server)
        hooks = replace(STANDALONE_HOOKS, caller_at=lambda address: self.policy.service_of_task_ip(address))  # noqa: PLW0108
        self.proxy = Proxy(
            ALICE,
            "127.0.0.1",
            self.alice.open_relay,
            ConnectionBudget.from_descriptor_limit(descriptors).published,
            hooks=hooks,
            memory=MemoryBudget(),
        )

    def _network(self, node_id: NodeId, budget: ConnectionBudget | None = None) -> PeerNetwork:
        credentials = CA.credentials(node_id)
        return PeerNetwork(
            node_id,
            credentials,
            Address("127.0.0.1", 0),
            self.addresses.get,
            budget or a_connection_budget(),
            hooks=TRUSTING_HOOKS,
        )


@asynccontextmanager
async def two_nodes(descriptors: int = 1_024) -> AsyncIterator[TwoNodes]:
    nodes = TwoNodes(descriptors)
    async with nodes.alice, nodes.bob:
        nodes.addresses.update({ALICE: nodes.alice.address, BOB: nodes.bob.address})
        try:
            yield nodes
        finally:
            await nodes.proxy.close()
            await nodes.relay_server.close()
