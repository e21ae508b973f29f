"""Safety checks before the autoscaler deletes a node's server.

The node must not be a Raft voter or hold the only copy of any data, and the cluster must not be partitioned.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

from swarmlet.features.images.distribution.placement import count_leaving_blobs, is_draining
from swarmlet.features.volumes.losses import describe_retained_data
from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Versioned
from swarmlet.model.volumes import CopyRole
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import has_role, is_available

UNREACHABLE_SHARE_MAX = 1 / 3
"""If a larger share of the nodes is unreachable, a network partition is assumed."""
DATA_GUARDS_MAX = 5_000
"""The most preconditions that `build_data_guards` adds to one transaction."""


def describe_outage(inputs: ReconcileInput) -> str:
    """Return a message if so many nodes are unreachable that the cause is probably the network, not the nodes."""
    node_count = 0
    unreachable = 0
    for node_id, stored in inputs.state.nodes.items():
        if stored.value.drain is None:
            node_count += 1
            if inputs.observed.liveness(node_id) is not Liveness.ALIVE:
                unreachable += 1

    # A single unreachable node is never taken for an outage, however small the cluster is.
    if unreachable <= max(1, node_count * UNREACHABLE_SHARE_MAX):
        return ""
    return (
        f"nothing is deleted while {unreachable} of {node_count} nodes are unreachable: restore them, "
        "or give them up with 'swarmlet machine rm --force'"
    )


def find_removal_obstacle(inputs: ReconcileInput, node: NodeId) -> str:
    """Return why a node's server must not be deleted, or an empty string if deleting it is safe."""
    if inputs.state.role_of(node) is NodeRole.VOTER or node in inputs.voters:
        return "it is a voter: see 'swarmlet machine demote'"
    if not node:
        return ""  # the server never joined, so it has no data
    return next(_find_only_copies(inputs, node), "")


def is_handing_over_data(inputs: ReconcileInput, node: NodeId) -> bool:
    """Return whether a draining node still has volume replicas or image blobs that are being copied elsewhere."""
    state = inputs.state
    has_replica = any(node in stored.value.replica_nodes for stored in state.volumes.values())
    return has_replica or count_leaving_blobs(state, node, inputs.now) > 0


def build_data_guards(state: ClusterState, node: NodeId) -> Iterator[RevisionPrecondition]:
    """Return preconditions that make a node's removal fail if the locations of data changed after the check."""
    blobs = (stored for stored in state.image_blobs.values() if node in stored.value.holders)
    backups = state.tables[VOLUME_BACKUPS].objects.values()
    guarded: Iterator[Versioned[Any]] = chain(state.nodes.values(), state.volumes.values(), backups, blobs)
    return (stored.unchanged_precondition for stored in islice(guarded, DATA_GUARDS_MAX))


def _find_only_copies(inputs: ReconcileInput, node: NodeId) -> Iterator[str]:
    """Yield a message for each volume, backup or image that deleting the node's server could destroy.

    Copies on unavailable nodes do not count as copies.
    """
    state = inputs.state
    is_member = state.role_of(node) is not None
    for stored_volume in state.volumes.values():
        volume = stored_volume.value
        operation = state.operation_of(volume)
        # A volume that is not provisioned yet counts only while its node is a member, which may still create it.
        if volume.node == node and (volume.is_provisioned or is_member):
            yield f"it holds volume {volume.name}: move, restore or remove the volume"
        elif node in volume.replica_nodes and not has_role(inputs, volume.node, volume, CopyRole.PRIMARY):
            yield f"it holds a replica of volume {volume.name}, whose primary is unavailable"
        elif operation and node in (operation.source, operation.target):
            yield f"it takes part in a {operation.kind} of volume {volume.name}"

    for data in describe_retained_data(state, inputs.observed).get(node, ()):
        yield f"it holds {data}: to give them up, drain the node and run 'swarmlet machine rm --force'"

    for stored_blob in state.image_blobs.values():
        blob = stored_blob.value
        # `copies` is the desired number of copies. It is 1 for a cached blob that can be pulled again.
        if blob.copies > 1 and node in blob.holders and not _has_other_holder(inputs, blob.holders, node):
            yield "it holds the only available copy of a pushed image: push the image again, or remove it"


def _has_other_holder(inputs: ReconcileInput, holders: Iterable[NodeId], node: NodeId) -> bool:
    """Return whether a holder other than `node` is available and not about to leave."""
    for holder in holders:
        if holder != node and not is_draining(inputs.state, holder) and is_available(inputs, holder):
            return True
    return False
