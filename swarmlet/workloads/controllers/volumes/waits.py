"""Why volumes keep a replica from getting a new task, and what the operator can do about it."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import PlacementGroup, Replica, VolumeClaim, claims_of
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeClass
from swarmlet.workloads.controllers.nodes.records import NodeRecord, build_placement_request, build_scheduler_node
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord
from swarmlet.workloads.scheduler import ClusterTopology
from swarmlet.workloads.scheduler.filters import (
    FILTERS,
    existing_anti_affinity,
    service_affinity,
    service_anti_affinity,
)
from swarmlet.workloads.scheduler.rules import PreparedRules, SchedulerRules

REMOVED = "was removed from the cluster"
NAMES_SHOWN_MAX = 3
_SINGLE_NODE_RULES = SchedulerRules(
    [rule for rule in FILTERS if rule not in (service_affinity, service_anti_affinity, existing_anti_affinity)], ()
)
"""The scheduler's filters that can be checked on one node alone. Affinities depend on other nodes' tasks."""


class ReplacementObstacle(NamedTuple):
    """Why volumes would keep a task's replacement waiting. Both fields are empty if they would not."""

    description: str = ""
    """The cause and the next step."""
    node_refusal: str = ""
    """Why the node with the data would reject the replacement, if that is the cause."""


def replacement_obstacle(view: ClusterView, service: Service, old_task: TaskRecord) -> ReplacementObstacle:
    """Return why volumes would keep the replacement of `old_task` from starting.

    A stop-first rollout checks this before it stops the old task, so that it does not stop a running database whose
    replacement could not start.
    """
    # A claim is one of the replica's mounts, with the name of the volume behind it.
    claims = claims_of(view.state, service, old_task.task.slot, old_task.task.node)
    if claim_problem := describe_unusable_claim(view.state, claims):
        return ReplacementObstacle(claim_problem)

    # If the replica has local volumes, its replacement can run only on their node, so check that node.
    volumes = view.data_of(service, old_task.task.slot)
    if not volumes:
        return ReplacementObstacle()
    data_nodes = frozenset(volume.node for volume in volumes)
    data_node = view.nodes.get(min(data_nodes))  # normally the only one
    refusal = _node_refusal(view, service, old_task, data_node, data_nodes) if data_node else REMOVED
    if not refusal:
        return ReplacementObstacle()
    return ReplacementObstacle(describe_wait_for_data_node(view, volumes, refusal), refusal)


def describe_unusable_claim(state: ClusterState, claims: Iterable[VolumeClaim]) -> str:
    """Describe the first mount whose volume is unusable on every node, with a remedy; empty if there is none."""
    for claim in claims:
        name = claim.name
        stored = state.volumes.get(name)
        if stored is None or not (stored.value.is_provisioned or stored.value.operation):
            # No node has created the volume, and no operation is working on it. That is a problem only for an external
            # volume, because all others are created together with the task.
            if claim.mount.is_external:
                commands = f"'swarmlet volume create {name}' or 'swarmlet volume import {name}'"
                return f"its external volume {name} does not exist: run {commands}"
        elif not claim.mount.is_external and stored.value.driver_options != claim.mount.driver_options:
            remedy = f"use a new volume name, or remove the service and then run 'swarmlet volume rm {name}'"
            return f"volume {name} has other 'driver_opts': {remedy}"
    return ""


def describe_wait_for_data_node(view: ClusterView, volumes: Sequence[Volume], refusal: str) -> str:
    """Describe where a replica's volumes are, why that node refuses the task, and the next step."""
    data_nodes = {volume.node for volume in volumes}
    if len(data_nodes) > 1:
        places = ", ".join(f"volume {volume.name} on {view.node_name(volume.node)}" for volume in volumes)
        return f"its data is on several nodes ({places}): bring it together with 'swarmlet volume move'"
    names = list_names(f"path {volume.path}" if volume.path else f"volume {volume.name}" for volume in volumes)
    node_name = view.node_name(volumes[0].node)
    return f"its data ({names}) is on {node_name} ({refusal}): {_next_step(view, volumes)}"


def describe_held_drain(view: ClusterView, task: TaskRecord) -> str:
    """Describe why a task with local volumes keeps running on a draining node, and what will end the wait."""
    node_name = view.node_name(task.task.node)
    # The task moves together with its volumes and with all other tasks that share them.
    group = view.volumes.usage.group_of(replicas=[Replica(task.task.service, task.task.slot)])
    can_move = not immovable_reason(view.state, group)
    if can_move:
        volume_names = list_names(group.volumes)
        return f"stays on {node_name} until its volumes have moved ({volume_names}): see 'swarmlet volume ls'"

    # The volumes cannot be moved, so the task stops only when the drain reaches a deadline.
    outcome = f"stays on {node_name} with its data"
    drain = task.node.node.drain if task.node else None
    if drain is not None and drain.deadline is not None:
        return f"{outcome} until the drain's deadline, then waits for 'swarmlet machine uncordon {node_name}'"
    return f"{outcome}: 'swarmlet machine drain {node_name} --deadline 0' stops it until you uncordon"


def immovable_reason(state: ClusterState, group: PlacementGroup) -> str:
    """Return why a group of volumes and the tasks that share them cannot move to another node; empty if they can."""
    for name in group.volumes:
        stored = state.volumes.get(name)
        if stored is not None and stored.value.volume_class is VolumeClass.HOST:
            return f"volume {stored.value.name} is a host path or device, which cannot be moved"
    for replica in group.replicas:
        is_global = bool(replica.node)  # only a global service's replicas name a node
        if is_global:
            return f"{replica.service} is a global service, whose volumes belong to their node"
    return ""


def list_names(names: Iterable[str]) -> str:
    """Join the first few distinct names for a message."""
    distinct_names = list(dict.fromkeys(names))
    return format_name_list(distinct_names, NAMES_SHOWN_MAX)


def _node_refusal(
    view: ClusterView, service: Service, old_task: TaskRecord, record: NodeRecord, data_nodes: frozenset[NodeId]
) -> str:
    """Return why a node would reject the replacement of `old_task`; empty if it would accept it."""
    # Build the scheduler's view of the node, with the reservations of all tasks that would remain after the old task
    # has stopped.
    scheduler_node = build_scheduler_node(
        record.node, record.observed, view.voters, view.now, view.state.active_feature_level
    )
    services_on_node = {task.service for task in view.state.tasks_on(scheduler_node.id)}
    for other_service_id in sorted(services_on_node):
        other_service = view.state.services.get(other_service_id)
        if other_service is None or other_service.value.spec.priority < service.spec.priority:
            # The tasks of a removed service are stopping, and those of a lower priority can be preempted.
            continue
        for other in (*view.tasks_of(other_service_id), *view.run_tasks_of(other_service_id)):
            keeps_running = other.should_run and other.readiness is not TaskReadiness.ENDED and other.id != old_task.id
            if keeps_running and other.task.node == scheduler_node.id:
                reservation = build_placement_request(other_service_id, other.task.template)
                reservation = replace(reservation, allocated=other.task.devices)
                # The service's own tasks are about to be replaced. Marked as `leaving`, they occupy resources but do
                # not count as replicas on this node.
                is_own_task = other_service_id == service.id
                scheduler_node.update_reservations(reservation, leaving=is_own_task)

    # Run the scheduler's filters on that node alone.
    request = build_placement_request(service.id, service.spec.template, service.spec)
    request = replace(request, data_nodes=data_nodes)
    rules = PreparedRules.for_request(request, ClusterTopology([scheduler_node]), _SINGLE_NODE_RULES)
    return rules.rejection_reason(scheduler_node) or ""


def _next_step(view: ClusterView, volumes: Sequence[Volume]) -> str:
    """Return advice for the operator when the node that stores the volumes cannot run their task."""
    volume = volumes[0]
    node = view.nodes.get(volume.node)
    if node is None:
        return _describe_last_resorts(view.state, volume, is_member=False)  # the node was removed from the cluster
    if node.node.reboot_step.refuses_tasks:
        return "wait until it has rebooted"
    if not node.is_alive:
        last_resorts = _describe_last_resorts(view.state, volume, is_member=True)
        return f"bring the node back; only if its host is gone for good, {last_resorts}"

    node_name = view.node_name(volume.node)
    if node.node.cordoned:
        step = f"run 'swarmlet machine uncordon {node_name}'"
    else:
        step = f"change the service or {node_name} so that it fits there"
    if any(other.volume_class is VolumeClass.HOST for other in volumes):
        return step  # a host path cannot be moved
    return f"{step}, or move the data with 'swarmlet volume move {volume.name}'"


def has_backup(state: ClusterState, volume: Volume) -> bool:
    """Return whether a volume has a backup of its own, which `--from latest` restores."""
    stored = state.tables[VOLUME_BACKUPS].objects.get(volume.name)
    return stored is not None and stored.value.newest_of(volume.id) is not None


def _describe_last_resorts(state: ClusterState, volume: Volume, *, is_member: bool) -> str:
    """List the ways to go on without a volume's node, starting with the least loss of data."""
    options = []
    if volume.volume_class in MANAGED_CLASSES:
        if volume.replica_nodes:
            options.append(f"run 'swarmlet volume promote {volume.name}'")
        force = " --force" if is_member else ""  # a member may only be cut off
        if has_backup(state, volume):
            options.append(f"restore it with 'swarmlet restore --volume {volume.name} --from latest{force}'")
            return ", or ".join(options)
        options.append(f"list its saved data with 'swarmlet restore --volume {volume.name}'")
    options.append(f"give up the data with 'swarmlet volume rm {volume.name} --force'")
    return ", or ".join(options)
