"""Tracks since when nodes have been gone, also on followers, so that a new leader restarts no timeouts."""

import time
from collections.abc import Mapping

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.transaction import Versioned

GONE = (Liveness.DEAD, Liveness.LEFT)


class NodeDowntimeTracker:
    """The times at which gossip first reported nodes as gone.

    If the store has an earlier failure time, that one counts. A node's absence means nothing until gossip has reached
    another peer. Times are monotonic unless named wall time.
    """

    def __init__(self, node_id: NodeId) -> None:
        self._node_id = node_id
        self._gone_since: dict[NodeId, float] = {}
        self.listening_since: float | None = None
        """When this peer first learned of another; None until then."""

    async def run(self, membership: Memberlist) -> None:
        """Observe each change of liveness, until cancelled."""
        with subscribe_to_signals(membership.liveness_changed) as changed:
            while True:
                changed.clear()
                self.observe(read_liveness(membership), time.monotonic())
                await changed.wait()

    def observe(self, liveness: Mapping[NodeId, Liveness], now: float) -> None:
        """Record the current liveness of all nodes. Call it on every change, even on followers."""
        gone = [node for node, value in liveness.items() if value in GONE]
        self._gone_since = {node: self._gone_since.get(node, now) for node in gone}
        if self.listening_since is None and liveness.keys() - {self._node_id}:
            self.listening_since = now

    def gone_since(self, agreed: Mapping[NodeId, Versioned[Node]], now: float, wall_now: float) -> dict[NodeId, float]:
        """Return the time since which each dead or departed node has been gone."""
        gone_since = {}
        for node, seen_gone_at in self._gone_since.items():
            stored_gone_at = _agreed_since(agreed.get(node), now, wall_now)
            gone_since[node] = min(seen_gone_at, stored_gone_at)
        return gone_since


def read_liveness(membership: Memberlist) -> dict[NodeId, Liveness]:
    """Return the liveness of each node that gossip knows."""
    return {member.node_id: member.liveness for member in membership.members().values()}


def _agreed_since(agreed: Versioned[Node] | None, now: float, wall_now: float) -> float:
    if agreed is None or agreed.value.status is NodeStatus.UP:
        return now
    return now - max(0.0, wall_now - agreed.value.status_since)
