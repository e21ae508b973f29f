"""Selection of intermediate nodes for peers that are not directly reachable. The caller supplies time and randomness.

A firewall may separate two nodes that both reach all others. The failure detector tolerates this through indirect
probes (`gossip.core.detector`), so their tasks keep serving.
"""

from collections.abc import Collection, Iterable
from random import Random

from swarmlet._util.backoff import Backoff
from swarmlet.model.ids import NodeId

FAILURES_MIN = 2
"""Consecutive failures before a detour is used. A single failure may be a restart of the node's data plane."""
FAILURE_WINDOW_S = 1.0
"""Failures within this window count as one, because many clients fail together."""
DIRECT_RETRY_BACKOFF = Backoff(initial_s=1.0, max_s=60.0)
"""Delay until one client retries the direct path, which costs that client a few seconds."""
INTERMEDIATES_MAX = 3
"""Number of intermediate nodes to try in sequence."""


class RelayDetours:
    """Tracks which nodes are not directly reachable, and through which nodes to relay instead."""

    def __init__(self, own_node: NodeId, rng: Random) -> None:
        self._own_node = own_node
        self._rng = rng
        self._failures: dict[NodeId, tuple[int, float]] = {}
        """Consecutive failure count and time of the last failure, by node."""
        self._last_intermediate: dict[NodeId, NodeId] = {}
        """The intermediate node that last worked, by destination."""

    def needs_detour(self, node: NodeId, now: float) -> bool:
        """Return whether a node should be reached through an intermediate node."""
        count, failed_at = self._failures.get(node, (0, now))
        if count < FAILURES_MIN:
            return False
        backoff_step = count - FAILURES_MIN + 1  # the failure that starts the detour is step 1
        return now < failed_at + DIRECT_RETRY_BACKOFF.delay_s(backoff_step)

    def record_direct_attempt(self, node: NodeId, now: float) -> None:
        """Record that one client retries the direct path to a node.

        This restarts the backoff, so that other clients keep using an intermediate node until the result is known.
        """
        count, _ = self._failures.get(node, (0, now))
        if count >= FAILURES_MIN:
            self._failures[node] = count, now

    def record_failure(self, node: NodeId, now: float) -> None:
        """Record a failed direct connection to a node."""
        count, failed_at = self._failures.get(node, (0, now - FAILURE_WINDOW_S))  # the first failure always counts
        if now >= failed_at + FAILURE_WINDOW_S:
            self._failures[node] = count + 1, now

    def record_success(self, node: NodeId, intermediate: NodeId | None = None) -> None:
        """Record a successful connection, either direct or through the node `intermediate`."""
        if intermediate is None:
            self._failures.pop(node, None)
        else:
            self._last_intermediate[node] = intermediate

    def select_intermediates(
        self, node: NodeId, nodes: Iterable[NodeId], live_nodes: Collection[NodeId], now: float
    ) -> list[NodeId]:
        """Return the intermediate nodes to try: the last one that worked, then live nodes, then the rest."""
        candidates = (peer for peer in nodes if peer not in (node, self._own_node) and not self.needs_detour(peer, now))
        last = self._last_intermediate.get(node)
        ordered = sorted(candidates, key=lambda peer: (peer != last, peer not in live_nodes, self._rng.random()))
        return ordered[:INTERMEDIATES_MAX]
