"""What the cluster loses with a node that is removed."""

from collections.abc import Iterator

from swarmlet.features.images.distribution.placement import count_last_copies
from swarmlet.features.nodes.endpoints import VOTERS_SUBJECT
from swarmlet.features.volumes.core.health import find_drain_obstacle
from swarmlet.features.volumes.losses import is_disposable, list_retained_losses
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import CopyRole
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import has_role, node_name
from swarmlet.workloads.controllers.voters import target_voter_count


def list_node_losses(inputs: ReconcileInput, node: NodeId, *, is_drained_first: bool) -> Iterator[Loss]:
    """Yield the losses of a node's removal. `is_drained_first` leaves out the data that a drain would move."""
    state = inputs.state
    name = node_name(state, node)
    text = f"Node {name} leaves the cluster for good. Its certificate is revoked."
    yield Loss(kind=LossKind.NODE, subject=name, text=text)
    if _leaves_one_voter(inputs, node):
        text = (
            "The cluster is left with ONE voter, and accepts no changes while that node is down. "
            "It takes three voters to tolerate the loss of any one."
        )
        yield Loss(kind=LossKind.NODE, subject=VOTERS_SUBJECT, text=text)

    usage = VolumeUsage(state)
    for _, stored in sorted(state.volumes.items()):
        volume = stored.value
        if not volume.is_provisioned or state.is_temporary_clone(volume.stack):
            continue
        if volume.node == node:
            obstacle = find_drain_obstacle(inputs, usage, volume) if is_drained_first else ""
            if is_drained_first and not obstacle:
                continue
            text = f"The cluster loses volume {volume.name} on {name}."
            if obstacle:
                text += f" It cannot move ({obstacle})."
            text += " Its services wait until you run 'swarmlet restore --volume', 'volume promote' or 'volume rm'."
        elif node in volume.replica_nodes and not has_role(inputs, volume.node, volume, CopyRole.PRIMARY):
            text = f"The cluster loses the replica of volume {volume.name} on {name}, whose primary is unavailable."
        else:
            continue
        is_lasting = not is_disposable(state, volume.stack)
        yield Loss(kind=LossKind.VOLUME, subject=volume.name, text=text, is_only_copy=is_lasting)

    yield from list_retained_losses(inputs, node)
    if count_last_copies(state)[node] and not is_drained_first:
        text = f"The cluster loses the pushed images that only {name} has. They must be pushed again."
        yield Loss(kind=LossKind.IMAGE, subject=f"images on {name}", text=text, is_only_copy=True)


def _leaves_one_voter(inputs: ReconcileInput, node: NodeId) -> bool:
    """Return whether a node's removal takes the cluster from several voters to one. Of two, only one votes."""
    state = inputs.state
    if state.voter_list is not None:
        return node in state.voter_list.value.nodes and len(state.voter_list.value.nodes) == 2

    def count_voters(candidate_count: int) -> int:
        return target_voter_count(candidate_count, candidate_count, candidate_count, len(inputs.voters))

    candidates = {member for member in state.identities if state.role_of(member) is NodeRole.VOTER}
    return count_voters(len(candidates)) > count_voters(len(candidates - {node})) == 1
