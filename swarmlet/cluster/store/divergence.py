"""Detect replicas whose state has diverged although they applied the same log.

Rules:

- Every replica hashes its state at the log indices divisible by `HASH_INTERVAL_ENTRIES`. It keeps a few recent hashes
  at several spacings, so that replicas at different positions still have one in common.
- Hashes are compared only at equal index and term, where the logs are identical (Raft §5.3, log matching) and so the
  states must be too.
- The state of a majority of voters is taken as correct. Without a majority, an operator has to decide.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Set

from msgspec import Struct, field

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import StateHash

HASH_INTERVAL_ENTRIES = 64
CHECKPOINT_SPACINGS = tuple(HASH_INTERVAL_ENTRIES * 4**step for step in range(5))
"""The index spacings at which the last `HASHES_PER_SPACING` hashes are kept. The largest exceeds any replica's lag."""
HASHES_PER_SPACING = 2


class StateHashHistory:
    """The state hashes that a replica computed at recent checkpoints in the log."""

    def __init__(self) -> None:
        self._levels: dict[int, deque[StateHash]] = {
            level: deque(maxlen=HASHES_PER_SPACING) for level in CHECKPOINT_SPACINGS
        }

    def record(self, point: StateHash) -> None:
        """Record the state hash at a checkpoint, whose index must be divisible by `HASH_INTERVAL_ENTRIES`."""
        assert point.index % HASH_INTERVAL_ENTRIES == 0, f"index {point.index} is not a checkpoint index"
        for level, points in self._levels.items():
            if point.index % level == 0:
                points.append(point)

    def recent_hashes(self) -> tuple[StateHash, ...]:
        """Return the retained state hashes in log order."""
        unique: dict[int, StateHash] = {}
        for points in self._levels.values():
            for point in points:
                unique[point.index] = point
        return tuple(unique[index] for index in sorted(unique))

    def clear(self) -> None:
        """Discard all hashes, for use after the state was replaced as a whole."""
        for points in self._levels.values():
            points.clear()


class StateDivergence(Struct, frozen=True):
    """Evidence that a replica's state differs from that of the majority."""

    point: StateHash
    """The diverged replica's state hash."""
    right: frozenset[NodeId]
    """The nodes of the majority, which have a different hash at that index."""


class StateHashComparison(Struct, frozen=True):
    """The result of comparing the state hashes of all replicas."""

    wrong: Mapping[NodeId, StateDivergence] = field(default_factory=dict)
    undecided: Mapping[int, frozenset[NodeId]] = field(default_factory=dict)
    """The nodes that disagree, by log index, where no hash can reach a majority any more."""


def compare_state_hashes(
    known: Mapping[NodeId, Iterable[StateHash]], voters: Set[NodeId], awaited: Set[NodeId] = frozenset()
) -> StateHashComparison:
    """Compare the replicas' state hashes and identify the nodes that diverge from the majority of voters.

    An index is not reported as undecided while `awaited` voters that have no hash for it could still form a majority.
    """
    diverged: dict[NodeId, StateDivergence] = {}
    undecided: dict[int, frozenset[NodeId]] = {}
    for (index, _), points in _by_log_position(known).items():
        holders: dict[str, set[NodeId]] = {}
        for node, point in points.items():
            holders.setdefault(point.hash, set()).add(node)
        if len(holders) == 1:
            continue
        majority = max(holders.values(), key=lambda nodes: len(nodes & voters))
        votes = len(majority & voters)
        if 2 * votes <= len(voters):
            if 2 * (votes + len((awaited & voters) - points.keys())) <= len(voters):
                undecided[index] = frozenset(points)
            continue
        for node in points.keys() - majority:
            diverged[node] = StateDivergence(points[node], frozenset(majority))
    return StateHashComparison(diverged, undecided)


def _by_log_position(
    hashes_by_node: Mapping[NodeId, Iterable[StateHash]],
) -> dict[tuple[int, int], dict[NodeId, StateHash]]:
    """Group the nodes' hashes by (index, term), in ascending order."""
    positions: dict[tuple[int, int], dict[NodeId, StateHash]] = {}
    for node, points in hashes_by_node.items():
        for point in points:
            positions.setdefault((point.index, point.term), {})[node] = point
    return dict(sorted(positions.items()))
