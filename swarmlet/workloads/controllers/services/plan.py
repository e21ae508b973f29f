"""The plan of a service or job run: the tasks that one reconcile pass stops, and the replicas that need a new task.

A slot is the place of one replica, and a vacancy is a slot that needs a new task. `planner` makes the plan of a
service, `jobs.runs` that of a run, and `placement` then chooses the nodes.
"""

from collections.abc import Iterator

from msgspec import Struct, field

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Service, StopCode, Task
from swarmlet.model.service.job import RunId
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import RevisionPrecondition, Transaction
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.nodes.records import NodeRecord
from swarmlet.workloads.controllers.outcome import ProblemCollector
from swarmlet.workloads.controllers.services.rollout_progress import RolloutProgress
from swarmlet.workloads.controllers.view.cluster import NO_RUN, ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey, is_pod_member
from swarmlet.workloads.controllers.view.task import ReplicaSlot, SlotKey, TaskRecord, slot_key
from swarmlet.workloads.scheduler.filters import DISK_FAILED, ENGINE_DAMAGED


class MissingTask(Struct, frozen=True):
    """A vacancy: a slot, which is the place of one replica, that needs a new task."""

    key: SlotKey
    service: Service
    """The service at the revision to start: the current one or an earlier one."""
    overlaps_old_task: bool
    """Whether the slot's existing task keeps running until the new task is ready."""
    evicted_task: TaskRecord | None = None
    """The evicted task that the new one replaces, if any."""
    stopped_task: TaskRecord | None = None
    """The replica's stopped task, which is resumed in its container if its node takes it (see `kept_containers`)."""

    @property
    def node(self) -> NodeId | None:
        """The node that the new task must run on, or None if the scheduler may choose."""
        _, slot_node = self.key
        if slot_node:
            return slot_node  # a global service's slot
        if self.evicted_task is not None and self.evicted_task.task.relocate_to:
            return self.evicted_task.task.relocate_to  # the eviction request has named a target node
        return None

    @property
    def pod(self) -> PodKey | None:
        """The pod that the new task belongs to, if any. A pod has one instance for each replica index."""
        slot_index, _ = self.key
        spec = self.service.spec
        is_replicated = slot_index != 0  # the slots of a global service have index 0
        if is_replicated and is_pod_member(spec):
            return PodKey(self.service.stack, spec.template.pod, slot_index)
        return None


class TaskCreation(Struct, frozen=True):
    """A new task, with the replica that it fills, its node and the transaction that creates it."""

    vacancy: MissingTask
    """The replica that lacked a task."""
    task: Task
    step: Transaction
    """The transaction that stores the task."""
    node: NodeRecord


class Plan(Struct, kw_only=True):
    """The tasks to stop and start for one service or job run in a reconcile pass."""

    service: Service
    service_guard: RevisionPrecondition
    """The transaction precondition that the stored service has not changed since this plan was made."""
    newest_tasks: dict[SlotKey, TaskRecord] = field(default_factory=dict)
    """The newest stored task of each slot (the place of one replica), running or not."""
    run_id: RunId = NO_RUN
    """The job run that is planned, or `NO_RUN` for a long-running service."""
    started_at: float = 0.0
    """When the service's rollout started. New tasks are dated no earlier, so that they count as part of it."""
    stops: dict[TaskId, StopDecision] = field(default_factory=dict)
    vacancies: list[MissingTask] = field(default_factory=list)
    """The slots that need a new task. Each gets an entry in `creations` once a node is found for it."""
    creations: list[TaskCreation] = field(default_factory=list)
    """The new tasks that were placed."""
    cancelled_evictions: list[TaskRecord] = field(default_factory=list)
    """Tasks that no longer have to move, because the node that they were asked to move to rejects them."""
    report: ProblemCollector = field(default_factory=ProblemCollector)
    """The messages that tell the user why the service has not reached its desired state."""
    blocked_reason: str = ""
    """Why a rollout or an eviction cannot proceed; empty if nothing is blocked."""

    def stopped_predecessor(self, vacancy: MissingTask) -> TaskRecord | None:
        """Return the replica's previous task if a rollout has stopped it to make way for the missing task."""
        if vacancy.overlaps_old_task:
            return None
        previous = self.newest_tasks.get(vacancy.key)
        if previous is not None and previous.task.stop_code is StopCode.STOP_FIRST:
            return previous
        return None


class ServicePlan(Plan, kw_only=True):
    """The plan of a long-running service, with its slots and rollout progress."""

    slots: dict[SlotKey, ReplicaSlot]
    """The tasks that remain after the planned stops, by slot (replica). A slot without a task has no entry."""
    desired_slots: list[SlotKey]
    """The slots that the service should have."""
    progress: RolloutProgress
    kept_tasks: dict[SlotKey, list[TaskRecord]] = field(default_factory=dict)
    """The stopped tasks whose containers are kept, for each replica that has no running task."""
    pending_evictions: list[TaskRecord] = field(default_factory=list)
    """Evicted tasks that must stop before they are replaced.

    `plans.stop_evicted_groups` stops them as far as the disruption budget (`max_unavailable`) allows.
    """
    deferred_stops: dict[TaskId, StopDecision] = field(default_factory=dict)
    """Stops that wait for another service (see `stop_order`). Their tasks are in no slot, as if they were stopping."""
    budget_exempt_task_ids: frozenset[TaskId] = frozenset()
    """Tasks that are not serving but do not count against the disruption budget of evictions."""
    waits_for_data_node: bool = False
    """Whether an old task keeps running because the node with its data would refuse the replacement."""

    @property
    def is_global(self) -> bool:
        """Whether the service runs one task on every node."""
        return self.service.spec.mode is ServiceMode.GLOBAL

    @property
    def desired_replicas(self) -> int:
        """The desired number of replicas."""
        return len(self.desired_slots)

    @property
    def is_interrupted_by_volume(self) -> bool:
        """Whether a replica has no task because its last one had to release a volume, as when the volume is moved."""
        for key in self.desired_slots:
            has_task = key in self.slots
            lacks_earlier_task = key not in self.newest_tasks
            if has_task or lacks_earlier_task:
                continue
            last_task = self.newest_tasks[key]
            # A stop that this pass has planned is not in the stored task yet.
            planned_stop = self.stops.get(last_task.id) or self.deferred_stops.get(last_task.id)
            stop_code = last_task.task.stop_code if planned_stop is None else planned_stop.code
            if stop_code is StopCode.VOLUME:
                return True
        return False

    def stop_task(
        self,
        record: TaskRecord,
        reason: str,
        *guards: RevisionPrecondition,
        if_others_stay: bool = False,
        code: StopCode = StopCode.OTHER,
    ) -> None:
        """Plan to stop a task, provided that the preconditions in `guards` still hold at commit time.

        With `if_others_stay`, the stop is also conditional on the service's other tasks still running.
        """
        self.stops[record.id] = StopDecision(record, reason, guards, if_others_stay=if_others_stay, code=code)

    def report_no_eligible_node(self, view: ClusterView, count: int) -> None:
        """Report that `count` tasks have no eligible node to move to, with each node's reason."""
        outcome = "task stays where it is" if count == 1 else "tasks stay where they are"
        self.blocked_reason = f"{count} {outcome}: no node meets the service's requirements"
        self.report.add_message(self.blocked_reason)
        for node_id, node in view.nodes.items():
            reason = view.eligibility.ineligibility_reason(self.service.spec, node_id)
            if not reason and node.disk_failed:
                reason = DISK_FAILED
            if not reason and node.is_damaged_for(self.service.spec.template):
                reason = ENGINE_DAMAGED
            if reason:
                self.report.per_node.setdefault(view.node_name(node_id), reason)

    def tasks_in_slots(self) -> Iterator[TaskRecord]:
        """Yield the tasks of all slots (replicas)."""
        for slot in self.slots.values():
            yield from slot

    def is_kept(self, record: TaskRecord) -> bool:
        """Return whether a stopped task's container is kept for its replica."""
        return record in self.kept_tasks.get(slot_key(record.task, self.service.spec.mode), ())

    def remove_stopping_tasks(self) -> None:
        """Remove the tasks that are planned to stop from their slots, and drop empty slots."""
        if not self.stops:
            return
        for slot in list(self.slots.values()):
            # A slot lists its tasks in two groups: `outdated` ones must be replaced, and `updated` ones may stay.
            slot.updated = [record for record in slot.updated if record.id not in self.stops]
            slot.outdated = [record for record in slot.outdated if record.id not in self.stops]
            if not len(slot):
                del self.slots[slot.key]


def replica_index(slot: ReplicaSlot) -> int:
    """Return a slot's replica index, which counts from 1; 0 for a slot that is tied to a node."""
    index, _ = slot.key
    return index
