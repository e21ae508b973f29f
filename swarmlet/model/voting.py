"""Who votes: what a majority is, what a large cluster is, and how a cluster's voters and learners are changed."""

from math import log2

from msgspec import Struct

from swarmlet.model.ids import NodeId

SMALL_CLUSTER = 32
"""Nodes. Beyond it what costs each node work for every other one is done less often (decision 153)."""


def majority(voters: int) -> int:
    """How many of so many voters have to agree: any two such groups share one of them."""
    return voters // 2 + 1


def scale_of(nodes: int) -> float:
    """What pauses and timeouts are multiplied by: 1 in a small cluster, and one more each time that it doubles."""
    return 1.0 + log2(nodes / SMALL_CLUSTER) if nodes > SMALL_CLUSTER else 1.0


class AddLearners(Struct, frozen=True):
    """Any number at once: learners touch no quorum."""

    nodes: frozenset[NodeId]


class ChangeVoters(Struct, frozen=True):
    """From the present voters to these at once."""

    voters: frozenset[NodeId]
    removed: frozenset[NodeId] = frozenset()
    """Those who leave for good. Any other who votes no more stays as a learner."""

    def __post_init__(self) -> None:
        assert not self.voters & self.removed, "nobody votes and leaves"


class Remove(Struct, frozen=True):
    node: NodeId


MembershipChange = AddLearners | ChangeVoters | Remove
