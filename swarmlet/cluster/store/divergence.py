"""Detect replicas whose state has diverged although they applied the same log.

Rules:

- Every replica hashes its state at the log indices divisible by `HASH_INTERVAL_ENTRIES`. It keeps a few recent hashes
  at several spacings, so that a lagging replica and a current one still have a hash for the same index.
- Hashes are compared only at equal index and term, where the logs are identical (Raft §5.3, log matching) and so the
  states must be too.
- The state of a majority of voters is taken as correct. Without a majority, an operator has to decide.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Set

from msgspec import Struct, field

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import StateHash
from swarmlet.model.voting import majority

HASH_INTERVAL_ENTRIES = 64
"""The number of log entries between checkpoints. A checkpoint is a log index at which replicas hash their state."""
CHECKPOINT_SPACINGS = tuple(HASH_INTERVAL_ENTRIES * factor for factor in (1, 4, 16, 64, 256))
"""The distances between retained checkpoints, in log entries.

For each spacing, a replica keeps the hashes of the last `HASHES_PER_SPACING` indices that are multiples of it. The
largest spacing exceeds any replica's lag, so two replicas have at least one checkpoint in common.
"""
HASHES_PER_SPACING = 2


class StateHashHistory:
    """The state hashes that a replica computed at recent checkpoints in the log."""

    def __init__(self) -> None:
        self._hashes_by_spacing: dict[int, deque[StateHash]] = {
            spacing: deque(maxlen=HASHES_PER_SPACING) for spacing in CHECKPOINT_SPACINGS
        }

    def record(self, state_hash: StateHash) -> None:
        """Record the state hash at a checkpoint, whose index must be divisible by `HASH_INTERVAL_ENTRIES`."""
        assert state_hash.index % HASH_INTERVAL_ENTRIES == 0, f"index {state_hash.index} is not a checkpoint index"
        for spacing, hashes in self._hashes_by_spacing.items():
            if state_hash.index % spacing == 0:
                hashes.append(state_hash)

    def recent_hashes(self) -> tuple[StateHash, ...]:
        """Return the retained state hashes in log order."""
        # One checkpoint can be a multiple of several spacings, so remove the duplicates.
        hash_by_index: dict[int, StateHash] = {}
        for hashes in self._hashes_by_spacing.values():
            for state_hash in hashes:
                hash_by_index[state_hash.index] = state_hash
        return tuple(hash_by_index[index] for index in sorted(hash_by_index))

    def clear(self) -> None:
        """Discard all hashes, for use after the state was replaced as a whole."""
        for hashes in self._hashes_by_spacing.values():
            hashes.clear()


class StateDivergence(Struct, frozen=True):
    """Evidence that a replica's state differs from that of the majority."""

    diverged_hash: StateHash
    """The diverged replica's state hash, with the log index and term at which it was computed."""
    majority_nodes: frozenset[NodeId]
    """The nodes of the majority, which have a different hash at that index."""


class StateHashComparison(Struct, frozen=True):
    """The result of comparing the state hashes of all replicas."""

    diverged: Mapping[NodeId, StateDivergence] = field(default_factory=dict)
    """The nodes whose state hash differs from the hash of a majority of voters."""
    undecided: Mapping[int, frozenset[NodeId]] = field(default_factory=dict)
    """For each log index at which hashes differ and none can reach a majority: the nodes that reported a hash."""


def compare_state_hashes(
    hashes_by_node: Mapping[NodeId, Iterable[StateHash]], voters: Set[NodeId], live_voters: Set[NodeId] = frozenset()
) -> StateHashComparison:
    """Compare the replicas' state hashes and identify the nodes that diverge from the majority of voters.

    `live_voters` are the voters that may still report more hashes. An index without a majority is not reported as
    undecided while their missing hashes could still complete one.
    """
    diverged: dict[NodeId, StateDivergence] = {}
    undecided: dict[int, frozenset[NodeId]] = {}
    for (index, _term), hash_by_node in _group_by_log_position(hashes_by_node).items():
        nodes_by_hash: dict[str, set[NodeId]] = {}
        for node, state_hash in hash_by_node.items():
            nodes_by_hash.setdefault(state_hash.hash, set()).add(node)
        if len(nodes_by_hash) == 1:
            continue  # all nodes agree at this index

        # Find the group of nodes with equal hashes that contains the most voters.
        largest_group = max(nodes_by_hash.values(), key=lambda nodes: len(nodes & voters))
        votes = len(largest_group & voters)
        if votes >= majority(len(voters)):
            for node in hash_by_node.keys() - largest_group:
                diverged[node] = StateDivergence(hash_by_node[node], frozenset(largest_group))
            continue

        # No hash has a majority yet. Report the index only if the voters that have yet to report cannot change that.
        pending_voters = (live_voters & voters) - hash_by_node.keys()
        if votes + len(pending_voters) < majority(len(voters)):
            undecided[index] = frozenset(hash_by_node)
    return StateHashComparison(diverged, undecided)


def _group_by_log_position(
    hashes_by_node: Mapping[NodeId, Iterable[StateHash]],
) -> dict[tuple[int, int], dict[NodeId, StateHash]]:
    """Group the nodes' hashes by (index, term), in ascending order."""
    positions: dict[tuple[int, int], dict[NodeId, StateHash]] = {}
    for node, hashes in hashes_by_node.items():
        for state_hash in hashes:
            positions.setdefault((state_hash.index, state_hash.term), {})[node] = state_hash
    return dict(sorted(positions.items()))
