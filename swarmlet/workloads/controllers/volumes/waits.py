"""Why volumes keep a replica from getting a new task, and what the operator can do about it."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Service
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
"""Affinities need the accounts of all nodes, which exist only once tasks are being placed."""


class ReplacementObstacle(NamedTuple):
    """Why volumes would keep a task's replacement waiting. Both fields are empty if they would not."""

    description: str = ""
    """The cause and the next step."""
    node_refusal: str = ""
    """Why the node with the data would reject the replacement, if that is the cause."""


def replacement_obstacle(view: ClusterView, service: Service, old: TaskRecord) -> ReplacementObstacle:
    """Return why volumes would keep the replacement of task `old` waiting.

    A stop-first rollout asks before it stops `old`, so that a running database is not traded for a waiting one.
    """
    claims = claims_of(view.state, service, old.task.slot, old.task.node)
    if claim_problem := describe_unusable_claim(view.state, claims):
        return ReplacementObstacle(claim_problem)

    # With data, the replacement can run only where that data is.
    volumes = view.data_of(service, old.task.slot)
    if not volumes:
        return ReplacementObstacle()
    data_nodes = frozenset(volume.node for volume in volumes)
    data_node = view.nodes.get(min(data_nodes))
    refusal = _node_refusal(view, service, old, data_node, data_nodes) if data_node else REMOVED
    if not refusal:
        return ReplacementObstacle()
    return ReplacementObstacle(describe_wait_for_data_node(view, volumes, refusal), refusal)


def describe_unusable_claim(state: ClusterState, claims: Iterable[VolumeClaim]) -> str:
    """Describe the first claim that no node could satisfy, with the next step; empty if there is none."""
    for claim in claims:
        name = claim.name
        stored = state.volumes.get(name)
        if stored is None or not (stored.value.is_provisioned or stored.value.operation):
            # Any other missing volume is created together with the task.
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
    """Describe why a task keeps running on a draining node, and how to stop it if its volumes cannot move."""
    node_name = view.node_name(task.task.node)
    group = view.volumes.usage.group_of(replicas=[Replica(task.task.service, task.task.slot)])
    if not immovable_reason(view.state, group):
        volume_names = list_names(group.volumes)
        return f"stays on {node_name} until its volumes have moved ({volume_names}): see 'swarmlet volume ls'"

    # The data cannot move, so only a deadline ends the wait.
    outcome = f"stays on {node_name} with its data"
    drain = task.node.node.drain if task.node else None
    if drain is not None and drain.deadline is not None:
        return f"{outcome} until the drain's deadline, then waits for 'swarmlet node uncordon {node_name}'"
    return f"{outcome}: 'swarmlet node drain {node_name} --deadline 0' stops it until you uncordon"


def immovable_reason(state: ClusterState, group: PlacementGroup) -> str:
    """Return why a placement group cannot be moved to another node; empty if it can."""
    for name in group.volumes:
        stored = state.volumes.get(name)
        if stored is not None and stored.value.volume_class is VolumeClass.HOST:
            return f"volume {stored.value.name} is a host path or device, which cannot be moved"
    for replica in group.replicas:
        if replica.node:
            return f"{replica.service} is a global service, whose volumes belong to their node"
    return ""


def list_names(names: Iterable[str]) -> str:
    """Join the first few distinct names for a message."""
    distinct_names = list(dict.fromkeys(names))
    shown_names = distinct_names[:NAMES_SHOWN_MAX]
    if len(distinct_names) > NAMES_SHOWN_MAX:
        shown_names.append("…")
    return ", ".join(shown_names)


def _node_refusal(
    view: ClusterView, service: Service, old: TaskRecord, record: NodeRecord, data_nodes: frozenset[NodeId]
) -> str:
    """Return why a node would reject the replacement of task `old`; empty if it would accept it."""
    # Build the scheduler's account of the node as it would be once `old` has stopped.
    account = build_scheduler_node(record.node, record.observed, view.voters, view.now, view.state.active_feature_level)
    services_on_node = {task.service for task in view.state.tasks_on(account.id)}
    for neighbour_id in sorted(services_on_node):
        neighbour = view.state.services.get(neighbour_id)
        if neighbour is None or neighbour.value.spec.priority < service.spec.priority:
            continue  # its tasks are stopping, or can be preempted
        for other in (*view.tasks_of(neighbour_id), *view.run_tasks_of(neighbour_id)):
            keeps_running = other.should_run and other.readiness is not TaskReadiness.ENDED and other.id != old.id
            if keeps_running and other.task.node == account.id:
                reservation = build_placement_request(neighbour_id, other.task.template)
                reservation = replace(reservation, allocated=other.task.devices)
                account.update_reservations(reservation, leaving=neighbour_id == service.id)

    # Run the scheduler's filters on that node alone.
    request = build_placement_request(service.id, service.spec.template, service.spec)
    request = replace(request, data_nodes=data_nodes)
    rules = PreparedRules.for_request(request, ClusterTopology([account]), _SINGLE_NODE_RULES)
    return rules.rejection_reason(account) or ""


def _next_step(view: ClusterView, volumes: Sequence[Volume]) -> str:
    """Advise the operator on a node that holds the volumes and refuses their task."""
    volume = volumes[0]
    node = view.nodes.get(volume.node)
    if node is None:
        return _describe_last_resorts(volume)
    if not node.is_alive:
        return f"bring the node back; only if its host is gone for good, {_describe_last_resorts(volume)}"

    node_name = view.node_name(volume.node)
    if node.node.cordoned:
        step = f"run 'swarmlet node uncordon {node_name}'"
    else:
        step = f"change the service or {node_name} so that it fits there"
    if any(other.volume_class is VolumeClass.HOST for other in volumes):
        return step  # a host path cannot be moved
    return f"{step}, or move the data with 'swarmlet volume move {volume.name}'"


def _describe_last_resorts(volume: Volume) -> str:
    """List the ways to go on without a volume's node, starting with the least loss of data."""
    options = []
    if volume.volume_class in MANAGED_CLASSES:
        if volume.replica_nodes:
            options.append(f"run 'swarmlet volume promote {volume.name}'")
        options.append(f"restore a backup with 'swarmlet volume restore {volume.name} --backup ID'")
    options.append(f"give up the data with 'swarmlet volume rm {volume.name}' (remove the service, or pass --force)")
    return ", or ".join(options)
