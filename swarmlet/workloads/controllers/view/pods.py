"""Pods as they stand: which tasks share one network, on which node, and which of them have to go together.

Rules:
- A pod instance is the tasks of one slot of all services with the same `pod` in a stack. It is where its oldest task
  is; a task of it elsewhere (after a mishap) leaves its node for that one.
- When one of its tasks has to leave its node, all of them have to (see `plans`).
- A task that has ended does nothing on its node any more and holds nobody there. Global services share by node, with no
  need of any of this.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import Mode, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.view.task import Standing, TaskRecord


class PodKey(NamedTuple):
    """One instance of a pod."""

    stack: StackName
    pod: str
    slot: int


def key_of(task: Task) -> PodKey | None:
    """None for what shares its network with nobody, or by being on one node."""
    pod, slot = task.template.pod, task.slot
    return PodKey(StackName(task.service.partition(".")[0]), pod, slot) if pod and slot else None


def members(state: ClusterState) -> dict[tuple[StackName, str], list[Service]]:
    """By stack and pod, the replicated services that share it, sorted by name."""
    found: dict[tuple[StackName, str], list[Service]] = defaultdict(list)
    for _, versioned in sorted(state.services.items()):
        service = versioned.value
        if shares(service.spec):
            found[service.stack, service.spec.template.pod].append(service)
    return dict(found)


def shares(spec: ServiceSpec) -> bool:
    return bool(spec.template.pod) and spec.mode is Mode.REPLICATED and spec.job is None


def sharing_with(state: ClusterState, services: Collection[ServiceId]) -> frozenset[ServiceId]:
    """These services, and all that share a pod with one of them."""
    pods = [{each.id for each in sharing} for sharing in members(state).values()] if services else []
    return frozenset(services).union(*(pod for pod in pods if not pod.isdisjoint(services)))


def held_by_data(state: ClusterState) -> frozenset[ServiceId]:
    """Services whose tasks stay where their volumes are, and all that share a pod with one of them."""
    specs = ((id_, each.value.spec) for id_, each in state.services.items())
    return sharing_with(state, {id_ for id_, spec in specs if spec.is_pinned_by_data and spec.job is None})


class PodTasks(Struct, frozen=True):
    """All pod instances, at one moment."""

    members: Mapping[tuple[StackName, str], list[Service]] = field(default_factory=dict)
    anchors: Mapping[PodKey, TaskRecord] = field(default_factory=dict)
    """The task that says where the instance is."""
    leaving: frozenset[PodKey] = frozenset()


def stand_together(
    state: ClusterState, tasks: Mapping[ServiceId, list[TaskRecord]], aside: frozenset[ServiceId] = frozenset()
) -> PodTasks:
    """Looks at all tasks. Those in `tasks` that go with others of their pod are replaced by ones that say so.

    `aside`: services, with all that share their pods, that are left out.
    """
    sharing = {pod: services for pod, services in members(state).items() if services[0].id not in aside}
    if not sharing:
        return PodTasks()
    ids = {service.id for services in sharing.values() for service in services}
    instances: dict[PodKey, list[TaskRecord]] = defaultdict(list)
    for id_ in sorted(ids):
        for each in tasks.get(id_, ()):
            key = key_of(each.task)
            if key is not None and _holds(each):
                instances[key].append(each)
    anchors = {key: min(found, key=lambda each: (each.task.created_at, each.id)) for key, found in instances.items()}
    leaving: dict[PodKey, str] = {}
    for key, anchor in anchors.items():
        reasons = [
            each.eviction_reason
            for each in instances[key]
            if each.eviction_reason and each.task.node == anchor.task.node
        ]
        if reasons:
            leaving[key] = reasons[0]
    for id_ in ids & tasks.keys():
        tasks[id_][:] = [_with_its_pod(each, anchors, leaving) for each in tasks[id_]]
    return PodTasks(sharing, anchors, frozenset(leaving))


def _holds(each: TaskRecord) -> bool:
    return each.runs and each.standing not in (Standing.LOST, Standing.ENDED)


def _with_its_pod(each: TaskRecord, anchors: Mapping[PodKey, TaskRecord], leaving: Mapping[PodKey, str]) -> TaskRecord:
    key = key_of(each.task)
    if key is None or not _holds(each) or each.eviction_reason:
        return each
    anchor = anchors[key]
    if each.task.node != anchor.task.node:
        return replace(each, eviction_reason=f"its pod {key.pod} is on another node")
    return replace(each, eviction_reason=leaving[key]) if key in leaving else each
