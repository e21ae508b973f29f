"""Measurement of clock offsets and node-to-node connectivity, coordinated by a voter.

- Gossip routes around broken links, and existing connections survive new firewall rules. Links are therefore tested
  with new connections from both ends.
- Each node tests its neighbours in a ring of all nodes. That covers every pair in a small cluster and stays linear in a
  large one. Each node also repeats its tests periodically, so that `status` reports a link that stays broken.
- Requests contain node IDs, never addresses. Responses contain no text, and only results for the requested nodes are
  used.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Sequence

from msgspec.structs import replace

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.gossip.stream_probes import PROBE
from swarmlet.cluster.link_results import ConnectivityResult, NodeProbeResult
from swarmlet.cluster.raft.voter_clocks import CLOCK
from swarmlet.cluster.transport import CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.cluster.transport.id_lists import IdList
from swarmlet.cluster.transport.sockets import accepts_connections
from swarmlet.model.ids import NO_ADDRESS, Address, NodeId, describe_peer_ports
from swarmlet.model.observed import Liveness, ObservedNode

NEIGHBOURS_PER_SIDE = 4
LINK_TEST_TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 5.0
PROBE_INTERVAL_S = 0.1
# A link is reported as broken only after `CONFIRMATIONS` failed tests in a row. Together they take longer than a
# restart of the peer's data plane, so a restart is not reported.
MONITOR_EVERY_S = 30.0
CONFIRM_EVERY_S = 5.0
CONFIRMATIONS = 3
CLOCK_S_MAX = 1e11
"""The largest plausible Unix time. A peer's clock reading beyond it is ignored."""
RESPONSE_BYTES_MAX = 4_096
PROBLEM_CHARS_MAX = 200

TRY_LINKS = Rpc(
    "doctor.links", IdList, dict[NodeId, ConnectivityResult], TrustLevel.VOTER, RESPONSE_TIMEOUT_S, RESPONSE_BYTES_MAX
)


def ring_neighbours(ring: Sequence[NodeId], position: int) -> list[NodeId]:
    """Return the nodes that a node tests connectivity to: its nearest neighbours in a ring of all nodes."""
    offsets = range(-NEIGHBOURS_PER_SIDE, NEIGHBOURS_PER_SIDE + 1)
    nearby_nodes = {ring[(position + offset) % len(ring)] for offset in offsets}
    return sorted(nearby_nodes - {ring[position]})


class ClusterProber:
    """Requests clock and connectivity tests from nodes, and runs them for peers."""

    def __init__(self, network: PeerNetwork, membership: Memberlist) -> None:
        self._network = network
        self._membership = membership
        self._failures: dict[NodeId, tuple[int, ConnectivityResult]] = {}
        """For each peer whose link is failing: the number of failed tests in a row, and the last test's result."""
        network.serve(TRY_LINKS, self._on_try_links)

    async def monitor_links(self, members: Callable[[], Collection[NodeId]]) -> None:
        """Test the links to this node's live neighbours among the cluster's `members`, until cancelled."""
        while True:
            await asyncio.sleep(CONFIRM_EVERY_S if self._failures else MONITOR_EVERY_S)
            observed = self._membership.observed()
            local_node = self._network.node_id
            live_nodes = (node for node in members() if observed.liveness(node) is Liveness.ALIVE)
            ring = sorted({local_node, *live_nodes})
            results = await self._test_links(ring_neighbours(ring, ring.index(local_node)))

            # Count failures in a row: a link that works, or is no longer tested, starts again at zero.
            earlier_counts = {node: count for node, (count, _) in self._failures.items()}
            self._failures = {}
            for node, result in results.items():
                if result != ConnectivityResult():  # the default value means that every test passed
                    self._failures[node] = (earlier_counts.get(node, 0) + 1, result)

    def describe_broken_links(self) -> list[str]:
        """Return a problem for each live peer that `monitor_links` cannot reach on all ports."""
        nodes = self._membership.observed().nodes
        return [
            _describe_broken_link(nodes[node], result)
            for node, (count, result) in self._failures.items()
            if count >= CONFIRMATIONS and node in nodes and nodes[node].liveness is Liveness.ALIVE
        ]

    async def probe_nodes(self, nodes: Sequence[NodeId]) -> dict[NodeId, NodeProbeResult]:
        """Measure the clock offset and connectivity of the given nodes.

        All nodes are tested concurrently, because a one-way UDP link is detected only while both ends are probing.
        """
        async with asyncio.TaskGroup() as group:
            requests = {
                node: group.create_task(self._probe_node(node, ring_neighbours(nodes, position)))
                for position, node in enumerate(nodes)
            }
        return {node: task.result() for node, task in requests.items()}

    async def _probe_node(self, node: NodeId, neighbours: list[NodeId]) -> NodeProbeResult:
        """Measure a node's clock offset, then ask that node to test its links to `neighbours`."""
        result = NodeProbeResult()
        try:
            result = await self._measure_clock_offset(node)
            links = await self._network.call(node, TRY_LINKS, IdList.of(neighbours))
        except CallFailed as error:
            return replace(result, problem=str(error)[:PROBLEM_CHARS_MAX])
        return replace(result, links={neighbour: links[neighbour] for neighbour in neighbours if neighbour in links})

    async def _measure_clock_offset(self, node: NodeId) -> NodeProbeResult:
        """Estimate how far a node's clock is ahead, assuming that it was read halfway through the round trip."""
        started_at = time.monotonic()
        remote_time = await self._network.call(node, CLOCK, None, RESPONSE_TIMEOUT_S)
        one_way_s = (time.monotonic() - started_at) / 2
        is_plausible = abs(remote_time) < CLOCK_S_MAX
        if not is_plausible:
            return NodeProbeResult()
        return NodeProbeResult(ahead_s=remote_time + one_way_s - time.time(), uncertainty_s=one_way_s)

    async def _on_try_links(self, _sender: NodeId, request: IdList) -> dict[NodeId, ConnectivityResult]:
        """Test the links that a voter asks for, limited to the number of neighbours that a node can have."""
        return await self._test_links([NodeId(id_) for id_ in request.ids[: 2 * NEIGHBOURS_PER_SIDE]])

    async def _test_links(self, peers: Sequence[NodeId]) -> dict[NodeId, ConnectivityResult]:
        nodes = self._membership.observed().nodes
        async with asyncio.TaskGroup() as group:
            tests = {peer: group.create_task(self._test_link(nodes[peer])) for peer in peers if peer in nodes}
        return {peer: test.result() for peer, test in tests.items()}

    async def _test_link(self, node: ObservedNode) -> ConnectivityResult:
        """Test the TCP ports of a peer's agent and data plane, and the UDP path from that peer to this node."""
        if node.route == NO_ADDRESS:
            # This peer accepts no connections, so there are no ports to test. It tests its outgoing links itself.
            return ConnectivityResult(reaches_agent=await self._responds_to_rpc(node.id))
        host, port = node.route
        async with asyncio.TaskGroup() as group:
            agent = group.create_task(_is_port_reachable(node.route, may_refuse=False))
            # The data plane starts only when a service needs it. Until then, a refused connection is expected.
            is_data_plane_stopped = not node.connectivity.relay_processes
            data_plane_address = Address(host, port + 1)  # the data plane listens one port above the agent
            data_plane = group.create_task(_is_port_reachable(data_plane_address, may_refuse=is_data_plane_stopped))
            receives_udp = await self._receives_udp(node.id)
        return ConnectivityResult(agent.result(), data_plane.result(), receives_udp)

    async def _responds_to_rpc(self, node: NodeId) -> bool:
        try:
            await self._network.call(node, PROBE, None)
        except CallFailed:
            return False
        return True

    async def _receives_udp(self, node: NodeId) -> bool:
        """Send gossip probes to a node, and return whether a datagram from it arrives before the timeout."""
        started_at = time.monotonic()
        for _ in range(round(LINK_TEST_TIMEOUT_S / PROBE_INTERVAL_S)):
            self._membership.probe_now(node)
            await asyncio.sleep(PROBE_INTERVAL_S)
            if self._membership.last_heard_at(node) >= started_at:
                return True
        return False


def _describe_broken_link(node: ObservedNode, result: ConnectivityResult) -> str:
    """Return a status message that names the unreachable ports of a node and the firewall rule to add."""
    if node.route == NO_ADDRESS:
        return f"cannot reach {node.name}, which accepts no connections: see `swarmlet status` there"

    host, port = node.route
    passed = {
        f"TCP {port}": result.reaches_agent,
        f"TCP {port + 1}": result.reaches_data_plane,
        f"UDP {port}": result.hears,
    }
    failed = ", ".join(name for name, has_passed in passed.items() if not has_passed)
    if result.reaches_agent and result.reaches_data_plane:
        # Only UDP failed. A probe counts only if its reply arrives, so either direction may be blocked.
        failed += ", or the replies do not arrive here"
    return f"cannot reach {node.name} at {host} on {failed}: allow {describe_peer_ports(port)} between the nodes"


async def _is_port_reachable(address: Address, *, may_refuse: bool) -> bool:
    """Return whether a TCP connection succeeds. With `may_refuse`, a refused connection counts as reachable too."""
    try:
        return await accepts_connections(address, LINK_TEST_TIMEOUT_S)
    except ConnectionRefusedError:
        return may_refuse
    except OverflowError:  # the node claims port 65535, so port + 1 is invalid
        return False
