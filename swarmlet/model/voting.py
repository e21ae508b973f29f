"""Quorum size, timeout scaling for large clusters, and Raft membership changes."""

from math import log2

from msgspec import Struct

from swarmlet.model.ids import NodeId

SMALL_CLUSTER_NODES_MAX = 32
"""Node count above which all-to-all work is done less often."""


def majority(voters: int) -> int:
    """Return the quorum size for a number of voters."""
    return voters // 2 + 1


def timeout_scale_factor(nodes: int) -> float:
    """Return the multiplier for intervals and timeouts: 1 in a small cluster, plus 1 for each doubling in size."""
    return 1.0 + log2(nodes / SMALL_CLUSTER_NODES_MAX) if nodes > SMALL_CLUSTER_NODES_MAX else 1.0


class AddLearners(Struct, frozen=True):
    """A Raft membership change that adds learners. Any number is safe, because they do not affect the quorum."""

    nodes: frozenset[NodeId]


class ChangeVoters(Struct, frozen=True):
    """A Raft membership change that replaces the set of voters in one step."""

    voters: frozenset[NodeId]
    removed: frozenset[NodeId] = frozenset()
    """Nodes that leave the cluster. Other former voters become learners."""

    def __post_init__(self) -> None:
        assert not self.voters & self.removed, "nobody votes and leaves"


class RemoveMember(Struct, frozen=True):
    """A Raft membership change that removes a node."""

    node: NodeId


MembershipChange = AddLearners | ChangeVoters | RemoveMember
