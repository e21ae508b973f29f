"""Peer networks on loopback, and a helper that waits for a condition."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from lab.certificates import CA, LabCa
from lab.peer_hooks import USUAL_DESCRIPTOR_LIMIT, a_connection_budget
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet.cluster.pki.peer_tls import ALPN_RELAY, ALPN_RPC
from swarmlet.cluster.transport.peers import PeerHooks, PeerNetwork
from swarmlet.cluster.transport.rpc.declarations import Declaration
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

FOREIGN_CA = LabCa()
ALICE, BOB, CAROL = NodeId("a" * 16), NodeId("b" * 16), NodeId("c" * 16)
ANY_PORT = Address("127.0.0.1", 0)
DEADLINE_S = 30.0


async def until(condition: Callable[[], bool], deadline_s: float = DEADLINE_S) -> None:
    async with asyncio.timeout(deadline_s):
        while not condition():  # noqa: ASYNC110 - there is no event to wait on
            await asyncio.sleep(0.002)


class Cluster:
    """Some agents that know each other's addresses."""

    descriptors = USUAL_DESCRIPTOR_LIMIT
    """The limit of agents that are started from now on."""

    def __init__(self) -> None:
        self.addresses: dict[NodeId, Address] = {}
        self.authorizers: dict[NodeId, Callable[[NodeId, Declaration], bool]] = {}
        """Each agent's check of its callers. An agent without an entry allows every call."""
        self.gateways: dict[NodeId, list[NodeId]] = {}
        self.warm_peers: dict[NodeId, list[NodeId]] = {}
        self._stack = AsyncExitStack()

    def _build_hooks(self, node_id: NodeId) -> PeerHooks:
        return PeerHooks(
            is_authorized=lambda peer, rpc: node_id not in self.authorizers or self.authorizers[node_id](peer, rpc),
            list_gateways=lambda: self.gateways.get(node_id, []),
            is_alive=lambda _node: False,
            list_warm_peers=lambda: self.warm_peers.get(node_id, []),
            on_join=None,
        )

    def make(self, node_id: NodeId, ca: LabCa = CA, listen: Address = ANY_PORT) -> PeerNetwork:
        credentials = ca.credentials(node_id)
        budget = ConnectionBudget.from_descriptor_limit(self.descriptors)
        return PeerNetwork(
            node_id, credentials, listen, self.addresses.get, budget=budget, hooks=self._build_hooks(node_id)
        )

    async def start_old(self, node_id: NodeId) -> PeerNetwork:
        """An agent that offers no protocol by ALPN, as the first releases did."""
        credentials = CA.credentials(node_id)
        for context in (
            credentials.server_context,
            credentials.context_for(ALPN_RPC),
            credentials.context_for(ALPN_RELAY),
        ):
            context.set_alpn_protocols([])
        network = PeerNetwork(
            node_id, credentials, ANY_PORT, self.addresses.get, a_connection_budget(), hooks=self._build_hooks(node_id)
        )
        await self._stack.enter_async_context(network)
        self.addresses[node_id] = network.address
        return network

    async def start(self, node_id: NodeId, ca: LabCa = CA, listen: Address = ANY_PORT) -> PeerNetwork:
        network = self.make(node_id, ca, listen)
        await self._stack.enter_async_context(network)
        self.addresses[node_id] = network.address
        return network

    async def close(self) -> None:
        await self._stack.aclose()


@asynccontextmanager
async def a_cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster()
    try:
        yield cluster
    finally:
        await cluster.close()
