"""The cluster's feature level: a number that enables new features only once every node's version supports them.

It is the minimum level of all members. Failed and absent members count until they are forgotten, because they may
return and read the store. It never decreases, since data that needs it may already be written. It does not
rise from the start of an upgrade until that has succeeded or was dismissed, since nodes may still revert.
"""

from collections.abc import Collection

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.upgrades import UPGRADE_KEY, UpgradeState
from swarmlet.model.releases.versions import FIRST_LEVEL, SUPPORTED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, build_write


def raise_feature_level(
    state: ClusterState, observed: ObservedState, members: Collection[NodeId]
) -> Transaction | None:
    """Return the transaction that raises the feature level to what all nodes and Raft `members` support, or None."""
    if state.upgrade is not None and state.upgrade.value.state is not UpgradeState.SUCCEEDED:
        # An upgrade is unfinished, so nodes may still be rolled back to the old version.
        return None

    all_nodes = _member_ids(state, observed) | set(members)
    common_level = min((node_feature_level(observed, node) for node in all_nodes), default=FIRST_LEVEL)
    new_level = min(common_level, SUPPORTED_LEVEL)
    # A new cluster has no stored level yet. Its first level is stored even if that is no increase.
    if state.feature_level is not None and new_level <= state.active_feature_level:
        return None

    reason = f"all nodes support feature level {common_level}"
    transaction = build_write(FeatureLevel(level=new_level), state.feature_level, reason)
    no_upgrade_has_begun = RevisionPrecondition(UPGRADE_KEY, state.revision_of(UPGRADE_KEY))
    return transaction.with_preconditions(no_upgrade_has_begun)


def node_feature_level(observed: ObservedState, node: NodeId) -> int:
    """Return the feature level that a node advertises, or the lowest level if it is unknown."""
    member = observed.nodes.get(node)
    return member.level if member else FIRST_LEVEL


def outdated_node_names(state: ClusterState, observed: ObservedState) -> list[str]:
    """Return the names of the nodes that must be upgraded to enable all features of this release.

    Live nodes that have not reported their facts yet are omitted, since they may have just joined.
    """
    names = []
    for node_id in _member_ids(state, observed):
        node = observed.nodes.get(node_id)
        if node is not None and node.liveness is Liveness.ALIVE and node.facts is None:
            continue
        if node_feature_level(observed, node_id) < SUPPORTED_LEVEL:
            names.append(node.name if node else state.nodes[node_id].value.name)
    return sorted(names)


def version_skew_warnings(state: ClusterState, observed: ObservedState) -> list[str]:
    """Return warnings about nodes that are too old for the cluster, or absent and blocking an upgrade."""
    live_nodes = {node.name: node for node in observed.nodes.values() if node.liveness is Liveness.ALIVE}
    messages = []
    for name in sorted(live_nodes):
        node = live_nodes[name]
        if node.facts is not None and node.level < state.active_feature_level:
            messages.append(
                f"{name} runs a version older than the cluster's feature level and cannot read all of the cluster "
                "state: upgrade it"
            )

    # Warn only if every outdated node is offline. The level is then held back solely by nodes that may never return.
    if state.active_feature_level < SUPPORTED_LEVEL:
        outdated_names = outdated_node_names(state, observed)
        if outdated_names and live_nodes.keys().isdisjoint(outdated_names):
            messages.append(
                f"this version's new features are waiting for {', '.join(outdated_names)}, last seen with an older "
                "version: upgrade them, or `swarmlet machine rm --force` those that will not return"
            )
    return messages


def _member_ids(state: ClusterState, observed: ObservedState) -> set[NodeId]:
    """Return the stored nodes, and the live nodes that have joined but are not stored yet."""
    member_ids = set(state.nodes)
    for node_id, node in observed.nodes.items():
        has_joined = state.role_of(node_id) is not None
        if node.liveness is Liveness.ALIVE and has_joined:
            member_ids.add(node_id)
    return member_ids
