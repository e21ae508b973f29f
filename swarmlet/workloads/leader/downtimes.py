"""Tracks since when each node has been dead or has left. Followers do so too, so a new leader restarts no timeouts."""

import time
from collections.abc import Mapping

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.transaction import Versioned

DEAD_OR_LEFT = (Liveness.DEAD, Liveness.LEFT)


class NodeDowntimeTracker:
    """The times at which gossip first reported each node as dead or as having left.

    If the store records an earlier failure time, that time counts. Until gossip has reached another node, the absence
    of a node means nothing. Times are from the monotonic clock, except for `wall_now`.
    """

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._gone_since: dict[NodeId, float] = {}
        self.listening_since: float | None = None
        """When this node first learned of another node through gossip; None until then."""

    async def run(self, membership: Memberlist) -> None:
        """Observe each change of liveness, until cancelled."""
        with subscribe_to_signals(membership.liveness_changed) as changed:
            while True:
                changed.clear()
                self.observe(read_liveness(membership), time.monotonic())
                await changed.wait()

    def observe(self, liveness: Mapping[NodeId, Liveness], now: float) -> None:
        """Record the current liveness of all nodes. Call it on every change, even on followers."""
        gone_nodes = [node for node, node_liveness in liveness.items() if node_liveness in DEAD_OR_LEFT]
        self._gone_since = {node: self._gone_since.get(node, now) for node in gone_nodes}
        other_nodes = liveness.keys() - {self._node_id}
        if self.listening_since is None and other_nodes:
            self.listening_since = now

    def gone_since(
        self, stored_nodes: Mapping[NodeId, Versioned[Node]], now: float, wall_now: float
    ) -> dict[NodeId, float]:
        """Return the time since which each dead or departed node has been gone."""
        gone_since = {}
        for node, seen_gone_at in self._gone_since.items():
            stored_gone_at = _convert_stored_failure_time(stored_nodes.get(node), now, wall_now)
            gone_since[node] = min(seen_gone_at, stored_gone_at)
        return gone_since


def read_liveness(membership: Memberlist) -> dict[NodeId, Liveness]:
    """Return the liveness of each node that gossip knows."""
    return {member.node_id: member.liveness for member in membership.members().values()}


def _convert_stored_failure_time(stored_node: Versioned[Node] | None, now: float, wall_now: float) -> float:
    """Convert the Unix time at which the store says that a node failed to monotonic time. Return `now` if it is up."""
    if stored_node is None or stored_node.value.status is NodeStatus.UP:
        return now
    return now - max(0.0, wall_now - stored_node.value.status_since)
