"""Eviction: move tasks off their nodes. `eligibility` decides which tasks leave and `placement` where they go.

- A replacement starts elsewhere first. The evicted task counts as outdated in its slot (`view.task.ReplicaSlot`) and
  stops when the replacement is ready. The rollout's parallelism limits concurrent evictions.
- A stop-first task (`requires_stop_first`) stops within the disruption budget, and its slot is refilled once it is
  gone. If it need not leave, it stays while no node is eligible.
- Pod members leave together (see `plans`).
- A task that failed its rollout or never served uses no budget, since it may never serve.
- An unready task stops at once. After a drain's deadline all tasks do.
- A global service's task gets no replacement. It leaves last, because other tasks may need it.
- If the target of an eviction request rejects the task, the request is withdrawn and the task stays. The next pass
  gives its share of the surge to others.
"""

from collections.abc import Collection, Container, Iterable

from msgspec import Struct

from swarmlet.model.ids import NO_NODE, NodeId, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import MaxUnavailable, ServiceMode
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.nodes.eligibility import must_leave_node
from swarmlet.workloads.controllers.services.rollout import (
    RolloutContext,
    find_replacement_task,
    is_stopped_by_blue_green_switch,
)
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import pod_key_of
from swarmlet.workloads.controllers.view.task import ReplicaSlot, TaskReadiness, TaskRecord

AVAILABLE_STATES = (TaskReadiness.READY, TaskReadiness.ENDED)
"""The states that use up no disruption budget. An exited task is not restarted, so there is no recovery to wait for."""


class DisruptionBudget(Struct):
    """The number of a service's replicas that voluntary disruptions may make unavailable.

    This is like a PodDisruptionBudget. It applies to evictions, and to rollouts that stop an old task before starting
    the new one. Slots (replicas) that are already unavailable count against it. Scale-downs, and drains that are past
    their deadline, ignore the budget.

    An unready task may stop at any time. A task of unknown status is treated with caution both ways: it may be down,
    so its slot counts as unavailable, and it may be serving, so stopping it needs budget.
    """

    allowed: int
    """How many slots (replicas) may be unavailable at the same time."""
    unavailable: int
    """Slots not known to be serving, including those that this pass stops."""

    @classmethod
    def from_slots(
        cls,
        limit: MaxUnavailable,
        slots: Collection[ReplicaSlot],
        desired_replicas: int,
        exempt_task_ids: Container[TaskId] = (),
    ) -> "DisruptionBudget":
        """Compute the disruption budget from the service's slots. The exempt tasks are treated as available."""
        serving_count = 0
        for slot in slots:
            task = slot.best_task  # during a rollout a slot has two tasks, and the readier one counts
            if task.readiness in AVAILABLE_STATES or task.id in exempt_task_ids:
                serving_count += 1
        return cls(allowed=limit.count_for(desired_replicas), unavailable=max(0, desired_replicas - serving_count))

    def allows_stop(self, record: TaskRecord) -> bool:
        """Return whether the slot's only task may be stopped now. An unready task serves nothing, so it always may."""
        return record.readiness is TaskReadiness.UNREADY or self.unavailable < self.allowed

    def try_consume(self, record: TaskRecord) -> bool:
        """Return whether the task may be stopped, and if so count its slot as unavailable."""
        if not self.allows_stop(record):
            return False
        # A task that is not available is already included in `unavailable`, so stopping it changes nothing.
        if record.readiness in AVAILABLE_STATES:
            self.unavailable += 1
        return True

    def __str__(self) -> str:
        return f"max_unavailable is {self.allowed}, and {self.unavailable} are unavailable"


def request_eviction(task: Versioned[Task], reason: str, target_node: NodeId = NO_NODE) -> Transaction:
    """Return the transaction that asks a task to move to `target_node`, by default to any suitable node."""
    return task.build_update(relocate=reason, relocate_to=target_node)


def is_drain_overdue(view: ClusterView, task: TaskRecord) -> bool:
    """Return whether the drain deadline of the task's node has passed."""
    drain = task.node.node.drain if task.node else None
    return drain is not None and drain.is_overdue(view.now)


def may_stop_first(view: ClusterView, task: TaskRecord, services: Collection[Service]) -> bool:
    """Return whether an evicted task may stop before its replacement has been placed.

    `services` are the task's own service and any others that must move to the same node. The task may stop if its node
    was removed, drained or tainted, so that it cannot stay in any case. Otherwise some node must accept all `services`.
    """
    if task.node is None or any(must_leave_node(task.node.node, service.spec) for service in services):
        return True
    return has_eligible_node(view, services)


def has_eligible_node(view: ClusterView, services: Collection[Service]) -> bool:
    """Return whether any node accepts new tasks of all the services, ignoring capacity."""
    for node in view.nodes:
        accepts_all = all(view.eligibility.accepts_new_tasks(node, service.spec) for service in services)
        if accepts_all:
            return True
    return False


def is_evicted_with_pod(view: ClusterView, service: Service, slot: ReplicaSlot) -> bool:
    """Return whether a replica's only task must stop together with the other tasks of its pod, which is being evicted.

    `slot` holds the replica's tasks. If there are two, the evicted one is replaced like a task of an old revision.
    """
    if not view.pods.leaving or len(slot) != 1:
        return False
    evicted = evicted_tasks(slot)
    if not evicted:
        return False
    is_pod_evicted = pod_key_of(evicted[0].task) in view.pods.leaving
    return is_pod_evicted and view.requires_stop_first(service)


def slots_needing_replacement(
    view: ClusterView, service: Service, slots: Iterable[ReplicaSlot], context: RolloutContext
) -> list[tuple[ReplicaSlot, TaskRecord]]:
    """Return the slots (replicas) whose evicted task keeps running and needs a replacement, each with that task."""
    if service.spec.mode is ServiceMode.GLOBAL or view.requires_stop_first(service):
        # A global service's task gets no replacement. A stop-first service's task gets one only once it has stopped.
        return []
    slots_with_evicted_task = []
    for slot in slots:
        evicted = evicted_tasks(slot)
        other_task_count = len(slot) - len(evicted)
        if len(evicted) != 1 or other_task_count > 1:
            continue  # nothing is evicted, or the slot already has too many tasks to get another one
        # A second task in the slot is the replacement, unless it cannot take over, for example because it has failed.
        if find_replacement_task(slot, context) is not None:
            continue
        if is_stopped_by_blue_green_switch(slot, context):
            continue  # the rollout is about to replace the evicted task anyway
        slots_with_evicted_task.append((slot, evicted[0]))
    return slots_with_evicted_task


def evicted_tasks(slot: ReplicaSlot) -> list[TaskRecord]:
    """Return the replica slot's tasks that are being evicted."""
    return [record for record in slot.outdated if record.eviction_reason]
