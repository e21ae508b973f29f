"""Finds the address at which this node reaches each peer. Gossip, RPC and the data plane all use the result."""

import asyncio
import time
from collections.abc import Callable

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.reachability.core import PeerRoute, list_candidates
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.observed import Liveness, ObservedNode

CHECKS_MAX = 8
"""Peers that are checked at the same time."""
POLL_S = 2.0

log = structlog.get_logger()


class RouteFinder:
    """The service that chooses the address at which to dial each peer.

    If this node accepts no connections, as behind a NAT, the service also opens connections for its peers to use.
    """

    def __init__(self, network: PeerNetwork, membership: Memberlist, is_voter: Callable[[NodeId], bool]) -> None:
        self._network = network
        self._membership = membership
        self._is_voter = is_voter
        self._routes: dict[NodeId, PeerRoute] = {}
        self._checking: set[NodeId] = set()
        membership.unanswered_listeners.append(self._on_ping_unanswered)

    def is_alive(self, node: NodeId) -> bool:
        """Return whether gossip considers a peer alive."""
        return self._membership.observed().liveness(node) is Liveness.ALIVE

    def list_gateways(self) -> list[NodeId]:
        """Return the Raft voters that accept connections and can thus forward tunnels, the nearest first."""
        nodes = self._membership.observed().nodes
        return [voter for voter in self.list_voters() if not nodes[voter].connectivity.is_outbound_only]

    def list_voters(self) -> list[NodeId]:
        """Return the other live voters, the nearest first."""
        observed = self._membership.observed()
        local_node = self._network.node_id
        alive = (node for node in observed.nodes.values() if node.liveness is Liveness.ALIVE and node.id != local_node)
        voters = [node.id for node in alive if self._is_voter(node.id)]
        return sorted(voters, key=lambda voter: observed.distance_ms(local_node, voter))

    async def run(self) -> None:
        """Keep the routes current until cancelled."""
        checks = TaskScope("route checks")
        try:
            with subscribe_to_signals(self._membership.connectivity_changed) as connectivity_changed:
                while True:
                    connectivity_changed.clear()
                    due_peers = self._update_routes(time.monotonic())
                    free_slots = CHECKS_MAX - len(self._checking)
                    for node in due_peers[:free_slots]:
                        self._checking.add(node)
                        checks.spawn(self._check_addresses(node, self._routes[node]))
                    await wait_for_event(connectivity_changed, POLL_S)
        finally:
            await checks.close()

    def _update_routes(self, now: float) -> list[NodeId]:
        """Select each peer's address, and return the peers whose addresses are due for a check, oldest first."""
        membership = self._membership
        nodes = membership.observed().nodes
        peers = {peer_id: node for peer_id, node in nodes.items() if peer_id != self._network.node_id}
        # Keep the check results of known peers, and drop those of peers that gossip has forgotten.
        self._routes = {peer_id: self._routes.get(peer_id) or PeerRoute() for peer_id in peers}

        due_peers = []
        offer_counts = {}
        for peer_id, node in peers.items():
            route = self._routes[peer_id]
            may_be_indirect = self._may_be_indirect(node)
            route.update(list_candidates(node, membership.seed_addresses.get(peer_id)), node.liveness)
            address = route.select(node, may_be_indirect=may_be_indirect)
            if address != node.route:
                log.info("route_changed", node=node.name, address=str(address) if address.host else "indirect")
            membership.set_route(peer_id, address)

            if peer_id not in self._checking and route.is_check_due(now, may_be_indirect=may_be_indirect):
                due_peers.append(peer_id)

            # If this node accepts no connections, it opens one connection to each dialable peer, for the peer to use.
            is_peer_dialable = bool(address.host) and not node.connectivity.is_outbound_only
            if membership.is_outbound_only and is_peer_dialable:
                offer_counts[peer_id] = 1

        self._network.offered_links.maintain(offer_counts)
        return sorted(due_peers, key=lambda peer_id: self._routes[peer_id].checked_at)

    def _may_be_indirect(self, node: ObservedNode) -> bool:
        """Return whether a peer may be reached without dialling it: over its own connection or through a gateway."""
        if node.connectivity.is_outbound_only:
            return True
        # A node that accepts no connections may use a gateway, which is a Raft voter, to reach workers. It always dials
        # voters directly, because a detour through another voter would only delay recovery from an outage.
        return self._membership.is_outbound_only and not self._is_voter(node.id)

    def _on_ping_unanswered(self, node: NodeId) -> None:
        """Mark a peer's addresses for another check, because the peer did not answer a ping."""
        if (route := self._routes.get(node)) is not None:
            route.is_doubted = True

    async def _check_addresses(self, node: NodeId, route: PeerRoute) -> None:
        """Test a peer's addresses, and record the result unless the addresses have changed in the meantime."""
        candidates = route.candidates
        try:
            working = await self._find_first_working(node, candidates)
        finally:
            self._checking.discard(node)
        if candidates == route.candidates:
            route.record_check(working, time.monotonic())
        self._membership.connectivity_changed.notify()  # wakes `run`, which selects the routes again

    async def _find_first_working(self, node: NodeId, candidates: tuple[Address, ...]) -> Address | None:
        """Dial all addresses concurrently, and return the earliest in the list that reaches the node, if any."""
        async with asyncio.TaskGroup() as group:
            attempts = {address: group.create_task(self._network.is_at(node, address)) for address in candidates}
            for address, attempt in attempts.items():
                if await attempt:
                    for other in attempts.values():
                        other.cancel()
                    return address
        return None
