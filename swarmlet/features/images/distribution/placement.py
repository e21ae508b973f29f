"""Decide which nodes must keep a copy of a blob (its holders), and which node fetches it from upstream. Pure.

Nodes are ranked per blob by rendezvous hashing (Thaler and Ravishankar, 1998), so all nodes agree on the order without
talking to each other, and the load spreads evenly.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.images import ImageBlob
from swarmlet.model.objects import NodeStatus
from swarmlet.model.state import ClusterState

RESTART_GRACE_S = 120.0
"""How long the copies of a stopped agent still count, so that a restart or an upgrade moves no data."""


def rank_nodes(digest: str, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Sort nodes by rendezvous hashing, which gives each blob a different order on which all nodes agree."""
    return sorted(nodes, key=lambda node: hashlib.sha256(f"{digest}{node}".encode()).digest())


def rank_fetchers(state: ClusterState, digest: str, reachable: Collection[NodeId]) -> list[NodeId]:
    """Return the voters in the order in which they are asked to fetch a blob from upstream."""
    voters = [node for node in reachable if state.role_of(node) is NodeRole.VOTER]
    return rank_nodes(digest, voters)


def rank_holders(
    state: ClusterState, digest: str, reachable: Collection[NodeId], preferred: Collection[NodeId]
) -> list[NodeId]:
    """Return the nodes in the order in which they should be asked to hold a blob.

    Draining nodes come last. Otherwise current holders come first, then voters, then the `preferred` nodes.
    """
    holders = state.image_blobs[digest].value.holders if digest in state.image_blobs else ()

    def rank(node: NodeId) -> tuple[bool, ...]:
        is_voter = state.role_of(node) is NodeRole.VOTER
        return is_draining(state, node), node not in holders, not is_voter, node not in preferred  # False sorts first

    # The sort is stable, so the rendezvous order decides between nodes of equal rank.
    return sorted(rank_nodes(digest, reachable), key=rank)


def is_draining(state: ClusterState, node: NodeId) -> bool:
    """Return whether a node is being emptied."""
    return node in state.nodes and state.nodes[node].value.drain is not None


def _is_member(state: ClusterState, node: NodeId) -> bool:
    return state.role_of(node) is not None  # an unknown or removed node has no role


def find_stable_nodes(state: ClusterState, now: float) -> set[NodeId]:
    """Return the nodes whose copies count: members that are neither down, stopped for long, nor draining."""
    stable = {node for node in state.identities if _is_member(state, node)}
    for stored in state.nodes.values():
        node = stored.value
        is_restarting = node.status is NodeStatus.LEFT and now - node.status_since < RESTART_GRACE_S
        is_available = node.status is NodeStatus.UP or is_restarting
        if node.drain or not is_available:
            stable.discard(node.id)
    return stable


def count_required_copies(state: ClusterState, copies: int) -> int:
    """Return how many nodes must have a blob before a push is acknowledged."""
    member_count = sum(1 for node in state.identities if _is_member(state, node))
    return max(1, min(copies, member_count))


def needs_repair(blob: ImageBlob, stable: set[NodeId]) -> bool:
    """Return whether a blob has too few copies, although another node could take one."""
    stable_copies = len(stable.intersection(blob.holders))
    achievable_copies = min(blob.copies, len(stable))
    return stable_copies < achievable_copies


def count_leaving_blobs(state: ClusterState, node: NodeId, now: float) -> int:
    """Return how many pushed blobs of a draining node still wait for a copy on another node.

    A cached upstream blob, which has `copies == 1`, is not counted, because it can be fetched again.
    """
    stable = find_stable_nodes(state, now)
    count = 0
    for stored in state.image_blobs.values():
        blob = stored.value
        is_pushed = blob.copies > 1
        if is_pushed and node in blob.holders and needs_repair(blob, stable):
            count += 1
    return count


def count_last_copies(state: ClusterState) -> Counter[NodeId]:
    """Count, for each member, the pushed blobs of which it is the only holder."""
    counts: Counter[NodeId] = Counter()
    for stored in state.image_blobs.values():
        blob = stored.value
        if blob.copies > 1:  # a cached upstream blob has one copy, and can be fetched again
            holders = [node for node in blob.holders if _is_member(state, node)]
            if len(holders) == 1:
                counts[holders[0]] += 1
    return counts


def merge_holders(
    state: ClusterState, blob: ImageBlob, confirmed: Iterable[NodeId], stable: set[NodeId]
) -> tuple[NodeId, ...]:
    """Return a blob's holders after adding the nodes in `confirmed`, which have just taken a copy.

    Surplus and unstable holders are dropped, but only if enough stable holders remain.
    """
    # The confirmed nodes come first, so that the surplus is taken from the earlier holders.
    distinct_nodes = dict.fromkeys((*confirmed, *blob.holders))
    holders = [node for node in distinct_nodes if _is_member(state, node)]
    stable_holders = [node for node in holders if node in stable]
    if len(stable_holders) >= blob.copies:
        holders = stable_holders[: blob.copies]
    return tuple(sorted(holders))
