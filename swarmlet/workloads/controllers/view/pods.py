"""Pod instances: the tasks of several services that share a network namespace, and so are placed and evicted together.

- A pod instance consists of the same slot's tasks of all services in a stack with the same `pod`. It is on the node of
  its oldest task; a member found elsewhere is moved there.
- If one member is evicted, all are (see `plans`).
- An exited task does not tie the pod to its node. Global services share pods per node and need none of this.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId, StackName, stack_of
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import ServiceMode, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord


class PodKey(NamedTuple):
    """The identity of a pod instance: stack, pod name and replica index."""

    stack: StackName
    pod: str
    slot: int


def pod_key_of(task: Task) -> PodKey | None:
    """Return the task's pod instance, or None if it is global or in no pod."""
    # `slot` is the replica index, which is 0 for the task of a global service.
    if not task.template.pod or not task.slot:
        return None
    return PodKey(stack_of(task.service), task.template.pod, task.slot)


def services_by_pod(state: ClusterState) -> dict[tuple[StackName, str], list[Service]]:
    """Return the replicated services of each (stack, pod), sorted by name."""
    by_pod: dict[tuple[StackName, str], list[Service]] = defaultdict(list)
    for _, versioned in sorted(state.services.items()):
        service = versioned.value
        if is_pod_member(service.spec):
            by_pod[service.stack, service.spec.template.pod].append(service)
    return dict(by_pod)


def is_pod_member(spec: ServiceSpec) -> bool:
    """Return whether the spec is a replicated, non-job member of a pod."""
    return bool(spec.template.pod) and spec.mode is ServiceMode.REPLICATED and spec.job is None


def include_pod_members(state: ClusterState, services: Collection[ServiceId]) -> frozenset[ServiceId]:
    """Return the given services and all that share a pod with any of them."""
    if not services:
        return frozenset()
    included = set(services)
    for members in services_by_pod(state).values():
        member_ids = {member.id for member in members}
        if not member_ids.isdisjoint(services):
            included |= member_ids
    return frozenset(included)


class PodTasks(Struct, frozen=True):
    """A snapshot of all pod instances."""

    members: Mapping[tuple[StackName, str], list[Service]] = field(default_factory=dict)
    """The services of each (stack, pod)."""
    anchors: Mapping[PodKey, TaskRecord] = field(default_factory=dict)
    """The oldest task of each pod instance. Its node is the instance's node, where all other members must run."""
    leaving: frozenset[PodKey] = frozenset()
    """The instances that are being evicted from their node."""


def group_pod_tasks(
    state: ClusterState, tasks: Mapping[ServiceId, list[TaskRecord]], quarantined: frozenset[ServiceId] = frozenset()
) -> PodTasks:
    """Group tasks into pod instances, and find the instances that must leave their node.

    This modifies `tasks`: a member that must move with its instance gets an eviction reason. Pods of `quarantined`
    services, which must be left unchanged because reconciling them has failed, are skipped.
    """
    members_by_pod = {}
    member_ids: set[ServiceId] = set()
    for pod, members in services_by_pod(state).items():
        # A pod's services are always quarantined together, so checking one of them is enough.
        if members[0].id not in quarantined:
            members_by_pod[pod] = members
            member_ids.update(member.id for member in members)
    if not members_by_pod:
        return PodTasks()

    # An instance consists of the tasks with the same replica index, one from each of the pod's services.
    tasks_by_instance: dict[PodKey, list[TaskRecord]] = defaultdict(list)
    for service in sorted(member_ids):
        for record in tasks.get(service, ()):
            key = pod_key_of(record.task)
            if key is not None and _ties_pod_to_node(record):
                tasks_by_instance[key].append(record)

    # An instance's node is that of its oldest task, the anchor. If a member there is evicted, the whole instance is.
    anchors: dict[PodKey, TaskRecord] = {}
    eviction_reasons: dict[PodKey, str] = {}
    for key, records in tasks_by_instance.items():
        anchor = min(records, key=lambda record: (record.task.created_at, record.id))
        anchors[key] = anchor
        for record in records:
            if record.eviction_reason and record.task.node == anchor.task.node:
                eviction_reasons[key] = record.eviction_reason
                break

    # Pass each instance's eviction on to all its members.
    for service in member_ids & tasks.keys():
        records = tasks[service]
        for index, record in enumerate(records):
            records[index] = _with_pod_eviction(record, anchors, eviction_reasons)
    return PodTasks(members_by_pod, anchors, leaving=frozenset(eviction_reasons))


def _ties_pod_to_node(record: TaskRecord) -> bool:
    """Return whether the task still runs or is about to, so that the rest of its pod must be on the same node."""
    return record.should_run and record.readiness not in (TaskReadiness.LOST, TaskReadiness.ENDED)


def _with_pod_eviction(
    record: TaskRecord, anchors: Mapping[PodKey, TaskRecord], eviction_reasons: Mapping[PodKey, str]
) -> TaskRecord:
    """Mark a task as evicted if it is not on the node of its pod instance, or if that instance is being evicted.

    `anchors` has the task that determines each instance's node, and `eviction_reasons` the instances being evicted.
    """
    key = pod_key_of(record.task)
    if key is None or not _ties_pod_to_node(record) or record.eviction_reason:
        return record
    if record.task.node != anchors[key].task.node:
        return replace(record, eviction_reason=f"its pod {key.pod} is on another node")
    if key in eviction_reasons:
        return replace(record, eviction_reason=eviction_reasons[key])
    return record
