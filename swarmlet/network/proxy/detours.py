"""Nodes that can't be reached are asked for by way of a third one. Pure: time and chance are handed in.

A firewall may be between two nodes that both reach all others. The failure detector finds that out by itself, since it
asks others (`gossip.detector`), and their tasks go on serving.
"""

from collections.abc import Collection, Iterable
from random import Random

from swarmlet._util.backoff import Backoff
from swarmlet.model.ids import NodeId

FAILURES_MIN = 2
"""In a row. A single failure may be a restart of the node's traffic process."""
ONE_FAILURE_S = 1.0
"""Many clients fail at once; that is one failure."""
AGAIN = Backoff(first_s=1.0, longest_s=60.0)
"""Until one client tries the straight way again, which costs him some seconds."""
THIRDS_MAX = 3
"""That are asked, one after the other."""


class Detours:
    def __init__(self, own: NodeId, rng: Random) -> None:
        self._own, self._rng = own, rng
        self._failures: dict[NodeId, tuple[int, float]] = {}
        """How many in a row, and when the last was."""
        self._by: dict[NodeId, NodeId] = {}
        """By which third one a node was reached last."""

    def is_needed(self, node: NodeId, now: float) -> bool:
        count, at = self._failures.get(node, (0, now))
        return count >= FAILURES_MIN and now < at + AGAIN.delay_s(count - FAILURES_MIN + 1)

    def try_again(self, node: NodeId, now: float) -> None:
        """Somebody tries the straight way: nobody else, until he knows."""
        count, _ = self._failures.get(node, (0, now))
        if count >= FAILURES_MIN:
            self._failures[node] = count, now

    def failed(self, node: NodeId, now: float) -> None:
        """Nobody has answered there."""
        count, at = self._failures.get(node, (0, now - ONE_FAILURE_S))
        if now >= at + ONE_FAILURE_S:
            self._failures[node] = count + 1, now

    def reached(self, node: NodeId, third: NodeId | None = None) -> None:
        if third is None:
            self._failures.pop(node, None)
        else:
            self._by[node] = third

    def thirds(self, node: NodeId, nodes: Iterable[NodeId], living: Collection[NodeId], now: float) -> list[NodeId]:
        """Whom to ask: the one that helped last, then any, those first that are known to live."""
        found = (each for each in nodes if each not in (node, self._own) and not self.is_needed(each, now))
        last = self._by.get(node)
        ordered = sorted(found, key=lambda each: (each != last, each not in living, self._rng.random()))
        return ordered[:THIRDS_MAX]
