"""The leader starts a failover for each placement group whose primary is lost and that has a common replica.

It first waits until the leases of the writing tasks have expired. By then those tasks have stopped themselves, so the
failover never stops a task that could have kept running on a primary that returns.

Whether the loss of writes is acceptable is known only once the primary is fenced (see `progress`). Each replica is
tried once per outage; after that the volume waits for its primary or for an operator.
"""

from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.features.volumes.core.operations import build_failure, start_operation
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.model.gated_volumes import list_promotable_nodes
from swarmlet.model.ids import NO_NODE, NodeId
from swarmlet.model.objects import NODES, NodeStatus
from swarmlet.model.volume_claims import PlacementGroup, VolumeUsage, placement_group, tasks_using, writes_to
from swarmlet.model.volumes import CopyRole, OperationKind, OperationStep, Volume, VolumeOperation
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.companions import find_destination, list_other_companions
from swarmlet.workloads.controllers.volumes.data_nodes import (
    find_refusals,
    group_volumes_on_node,
    has_role,
    is_lost,
    is_missing,
    live_report,
    node_name,
)
from swarmlet.workloads.controllers.volumes.provisioning import find_failures


class _Choice(NamedTuple):
    """The target of a failover, or why there is none."""

    node: NodeId = NO_NODE
    obstacle: str = ""


def start_failovers(inputs: ReconcileInput, decisions: Decisions) -> None:
    """Start a failover for each group of volumes whose primary is lost, or report why it cannot fail over."""
    state = inputs.state
    lost_names = []
    for stored in state.volumes.values():
        if stored.value.replica_nodes and _needs_failover(inputs, stored.value):
            lost_names.append(stored.value.name)
    lost_names.sort()
    if not lost_names:
        return

    usage = VolumeUsage(state)
    handled_names = set[str]()
    for name in lost_names:
        if name in handled_names:
            continue
        with decisions.isolate(f"volume {name}"):
            group = usage.group_of(volumes=(name,))
            volumes = group_volumes_on_node(state, group, state.volumes[name].value.node)
            handled_names.update(volume.name for volume in volumes)
            if (due_at := _failover_due_at(inputs, volumes)) > inputs.now:
                decisions.wake_at.append(due_at)
            elif running_operation := next(filter(None, map(state.operation_of, volumes)), None):
                # A volume has one operation at a time, so a failover can start only after this one has ended.
                if (
                    running_operation.kind in (OperationKind.MOVE, OperationKind.SNAPSHOT)
                    and not running_operation.blocks_tasks
                ):
                    # This operation would wait for the lost primary until the replicas are too old to take over, so
                    # fail it now.
                    error = f"{node_name(state, running_operation.source)}, which has the data, was lost"
                    decisions.transactions.append(build_failure(state, running_operation, error, inputs.now))
            elif obstacle := _start_failover(inputs, group, volumes, decisions):
                decisions.problems.append(f"volume {name} has lost its primary and cannot fail over: {obstacle}")


def find_automatic_target(inputs: ReconcileInput, volume: Volume) -> NodeId:
    """Return the node to which a volume whose primary is lost fails over without a person; empty if there is none."""
    state = inputs.state
    if not volume.replica_nodes and not state.operation_of(volume):
        return NO_NODE  # spares the index of all volumes for each plain volume of a lost node
    group = placement_group(state, volume)
    volumes = group_volumes_on_node(state, group, volume.node)
    for task in tasks_using(state, group.volumes):
        # Nothing is certain to stop such a writer, so the failover waits for a person.
        if task.may_start and not task.template.needs_lease and any(writes_to(task, other.id) for other in volumes):
            return NO_NODE
    if operation := state.operation_of(volume):
        return operation.target if operation.kind is OperationKind.FAILOVER else NO_NODE
    return _choose_target(inputs, group, volumes).node if volume in volumes else NO_NODE


def _needs_failover(inputs: ReconcileInput, volume: Volume) -> bool:
    # A host that was told to reboot returns with all its data, whereas a replica lacks the last writes.
    if inputs.state.is_rebooting(volume.node):
        return False
    return is_lost(inputs, volume.node, grace_s=0) or is_missing(inputs, volume)


def _failover_due_at(inputs: ReconcileInput, volumes: Sequence[Volume]) -> float:
    """Return the time at which a group may fail over, which is when the last lease of its writers expires.

    Without a writer, the group waits for as long as a lease would last.
    """
    node = inputs.state.nodes.get(volumes[0].node)
    if node is None or node.value.status is NodeStatus.UP:
        return inputs.now  # the node was removed, or is up but has lost the data
    tasks = tasks_using(inputs.state, (volume.name for volume in volumes))
    # Include tasks that were told to stop, as happens when their lease expires. Otherwise the group would then seem to
    # have no writers, and would wait until `due_without_writers`.
    lease_ends = []
    for task in tasks:
        if task.template.needs_lease and task.node == node.value.id:
            lease_ends.append(inputs.leases.expiry_of(task.id))
    due_without_writers = node.value.status_since + min(volume.options.lease_s for volume in volumes)
    return max(lease_ends, default=due_without_writers)


def _start_failover(
    inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume], decisions: Decisions
) -> str:
    """Start the failover of a group, or return why it has to wait."""
    target, obstacle = _choose_target(inputs, group, volumes)
    if not obstacle:
        reason = f"{node_name(inputs.state, volumes[0].node)} was lost"
        fields = {"target": target, "step": OperationStep.STOPPING, "reason": reason}
        started = start_operation(inputs.state, OperationKind.FAILOVER, volumes, inputs.now, **fields)
        decisions.transactions.append(started.transaction)
    return obstacle


def _choose_target(inputs: ReconcileInput, group: PlacementGroup, volumes: Sequence[Volume]) -> _Choice:
    state = inputs.state
    first = volumes[0]
    next_step = f"bring {node_name(state, first.node)} back, or see 'swarmlet volume inspect {first.name}'"

    for volume in volumes:
        # The services need all these volumes on one node, so the group fails over as a whole or not at all. A volume
        # holds it back if it has no replica, or if its own primary is still usable.
        if not volume.replica_nodes or not _needs_failover(inputs, volume):
            return _Choice(obstacle=f"it must stay beside volume {volume.name}: {next_step}")

    nodes_with_all_replicas = []
    for node in first.replica_nodes:
        if all(has_role(inputs, node, volume, CopyRole.REPLICA) for volume in volumes):
            nodes_with_all_replicas.append(node)
    if not nodes_with_all_replicas:
        return _Choice(obstacle=f"no available node has a current replica: {next_step}")

    for volume in volumes:
        promotable_nodes = list_promotable_nodes(state, volume)
        nodes_with_all_replicas = [node for node in nodes_with_all_replicas if node in promotable_nodes]
    if not nodes_with_all_replicas:
        cause = "no available replica is in sync, so a failover would lose acknowledged writes"
        return _Choice(obstacle=f"{cause}: {next_step}")

    # Each node is tried only once per outage.
    attempts = _find_attempts(inputs, first)
    tried = {attempt.target for attempt in attempts}
    untried = [node for node in nodes_with_all_replicas if node not in tried]
    if not untried:
        return _Choice(obstacle=attempts[-1].error)  # every candidate has failed, so report the last failure
    refusals = find_refusals(inputs, group)
    # The refusal is empty for a node that can run the group's services.
    suitable = [node for node in untried if not refusals[node]]
    if not suitable:
        node = untried[0]
        return _Choice(obstacle=f"its services cannot run on {node_name(state, node)}, which {refusals[node]}")

    # Companions choose by the same reports, or follow the one that has chosen.
    companions = list_other_companions(state, first.stack, group)
    destinations = {find_destination(state, companion) for companion in companions}
    target = max(
        suitable, key=lambda node: (node in destinations, _rank_replicas(inputs, node, [*volumes, *companions]))
    )
    return _Choice(target)


def _find_attempts(inputs: ReconcileInput, volume: Volume) -> list[VolumeOperation]:
    """Return the failovers that have failed since the primary's status last changed."""
    state = inputs.state
    # Revisions rather than times, because the records may come from leaders with different clocks.
    outage_revision = state.revision_of(NODES + volume.node)
    failures = find_failures(state, OperationKind.FAILOVER, volume)
    return [failure for failure in failures if state.volume_operations[failure.id].created > outage_revision]


def _rank_replicas(inputs: ReconcileInput, node: NodeId, volumes: Sequence[Volume]) -> tuple[int, float]:
    """Return a key that is highest for the node with the newest replicas of the volumes.

    The primary's clock may have been set back, so its times decide only among nodes that report no numbers.
    """
    reports = []
    for volume in volumes:
        if report := live_report(inputs, node, volume):
            reports.append(report)
    return sum(report.sync_sequence for report in reports), min(report.synced_at for report in reports)
