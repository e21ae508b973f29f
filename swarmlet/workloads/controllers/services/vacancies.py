"""List a service's vacancies, the slots (replicas) that need a new task, and choose the revision for each.

- An empty slot is filled at once. In a stop-first service (`requires_stop_first`), its old tasks must be gone first.
- In a start-first rollout, a slot gets a new task while its old task still runs. Such extra tasks are the surge, which
  is limited.
- Replacements for evicted tasks do not count against the surge. If the rollout's new tasks are failing, a replacement
  keeps the evicted task's revision.
- While the rollout is partial (paused, waiting for dependencies, at a canary step, before a blue-green switch), lost
  tasks are replaced with the fallback revision, which is the last healthy one, unless the slot was already updated.
- The fallback revision is also started in slots whose only task is new and not serving: in all such slots before a
  blue-green switch, and in those with a failing task while the rollout is halted.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.objects import Service
from swarmlet.workloads.controllers.convergence import is_failing
from swarmlet.workloads.controllers.services import eviction, revision_history, rollout
from swarmlet.workloads.controllers.services.plan import MissingTask, ServicePlan
from swarmlet.workloads.controllers.services.rollout import RolloutContext
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import ReplicaSlot, SlotKey, TaskRecord, slot_key


class VacancyFinder(Struct, frozen=True):
    """A finder of a service's slots (replicas) that need a new task, and of the revision that each new task gets."""

    view: ClusterView
    plan: ServicePlan
    context: RolloutContext

    def find_vacancies(self) -> list[MissingTask]:
        """Return all tasks that should start now.

        They fill empty slots, replace evicted tasks, restore the last healthy revision where a new task does not serve
        (fallback tasks), or form the rollout's next batch.
        """
        slots = self.plan.slots.values()

        # The surge is the number of tasks that may run above the replica count. Replacements for evicted tasks do not
        # need any, so that a stuck rollout cannot block a drain. The rollout's parallelism limits them instead.
        replacements_max = self.context.parallelism - rollout.count_eviction_replacements(slots, self.context)
        replacements = list(islice(self._eviction_replacements(), max(0, replacements_max)))

        # Fallback tasks run beside the new tasks, so they count against the surge.
        remaining_surge = rollout.remaining_surge(slots, self.context)
        fallbacks = list(islice(self._fallback_vacancies(), max(0, remaining_surge)))

        refills = list(self._empty_slot_vacancies())
        # The rollout's next batch comes last, and gets the surge that the extra tasks above leave.
        next_batch = list(self._next_batch(used_surge=len(replacements) + len(fallbacks)))
        return refills + replacements + fallbacks + next_batch

    def _empty_slot_vacancies(self) -> Iterator[MissingTask]:
        """Yield a new task for each slot (replica) that has none.

        While the rollout is limited to some slots, as at a canary step, only that many slots get the new revision. The
        others get the fallback revision, which is the last healthy one.
        """
        fallback = self.context.fallback_service
        remaining_new_slots = rollout.remaining_new_slots(self.plan.slots.values(), self.context)
        # Start with the slots whose last task had the new revision, so that those do not go back to the old revision.
        for key in sorted(self._fillable_slots(), key=self._had_new_revision, reverse=True):
            # A halted rollout updates no further slots, but it does not revert those that it has updated either.
            was_updated_before_halt = self.context.is_halted and self._had_new_revision(key)
            gets_new_revision = remaining_new_slots > 0 or was_updated_before_halt
            if fallback is None or gets_new_revision:
                remaining_new_slots -= 1
                yield MissingTask(key, self.plan.service, overlaps_old_task=False)
            else:
                yield MissingTask(key, fallback, overlaps_old_task=False)

    def _fillable_slots(self) -> list[SlotKey]:
        """Return the desired slots (replicas) that have no task and may get one now."""
        filled_slots = self.plan.slots
        stopping_keys = self._slots_with_stopping_task()
        empty_keys = [key for key in self.plan.desired_slots if key not in filled_slots and key not in stopping_keys]
        if self.plan.is_global:
            # A global service has one slot per node, which can be filled only while that node is alive.
            return [(index, node) for index, node in empty_keys if self.view.nodes[node].is_alive]
        # A scale-down may have kept a slot with a high index, such as slots 1 and 3 for two replicas. Slot 2 then looks
        # empty but must not be filled, so limit the result to the number of replicas that are really missing.
        missing_count = self.plan.desired_replicas - len(filled_slots) - len(stopping_keys)
        # For the same reason, a replica whose container is kept may have a high index. Such replicas come first.
        kept_keys = [key for key in self.plan.kept_tasks if key not in filled_slots and key not in stopping_keys]
        other_keys = [key for key in empty_keys if key not in self.plan.kept_tasks]
        return sorted([*kept_keys, *other_keys][: max(0, missing_count)])

    def _slots_with_stopping_task(self) -> set[SlotKey]:
        """Return the empty slots whose last task is still shutting down, if the service's tasks must not overlap."""
        service = self.plan.service
        is_stop_first = self.context.is_stop_first or self.view.requires_stop_first(service)
        if not is_stop_first:
            return set()
        occupied_keys: set[SlotKey] = set()
        for record in self.view.tasks_of(service.id):
            # A task that was told to stop still holds its ports and volumes until it has stopped.
            has_stopped = record.is_gone or self.view.is_task_dead(record)
            if not has_stopped:
                occupied_keys.add(slot_key(record.task, service.spec.mode))
        slots_with_running_task = self.plan.slots.keys()
        return occupied_keys - slots_with_running_task

    def _had_new_revision(self, key: SlotKey) -> bool:
        """Return whether the slot's most recent task, running or not, has the service's current revision."""
        last_task = self.plan.newest_tasks.get(key)
        return last_task is not None and last_task.task.revision == self.plan.service.revision

    def _eviction_replacements(self) -> Iterator[MissingTask]:
        """Yield the replacement for each evicted task that keeps serving until it is replaced."""
        slots = self.plan.slots.values()
        for slot, evicted in eviction.slots_needing_replacement(self.view, self.plan.service, slots, self.context):
            service = self._service_for_replacement(slot, evicted)
            if service is not None:
                yield MissingTask(slot.key, service, overlaps_old_task=True, evicted_task=evicted)

    def _service_for_replacement(self, slot: ReplicaSlot, evicted: TaskRecord) -> Service | None:
        """Choose the revision for an evicted task's replacement, and return the service at that revision.

        `slot` holds the tasks of the evicted task's replica. None means that no replacement can start now.
        """
        current = self.plan.service

        # If the replica already has a task of the new revision, that task has failed or awaits a blue-green switch, or
        # no replacement would be needed. A second such task would not help, so use the evicted task's revision.
        # `service_at_revision` returns None if that is the new revision too.
        has_task_of_new_revision = bool(slot.updated)
        if has_task_of_new_revision:
            return revision_history.service_at_revision(self.view.state, current, evicted.task.revision)

        # If the new revision has failed in other replicas, prefer the evicted task's own revision.
        if self.context.failed_task_ids:
            same_revision = revision_history.service_at_revision(self.view.state, current, evicted.task.revision)
            if same_revision is not None:
                return same_revision

        # While the rollout is limited to some replicas, as at a canary step, `fallback` is the last healthy revision.
        # An eviction must not spread the new revision, so the replacement gets that only if the evicted task had it.
        fallback = self.context.fallback_service
        if fallback is None or evicted.task.revision == current.revision:
            return current
        return fallback

    def _fallback_vacancies(self) -> Iterator[MissingTask]:
        """Yield a task of the last healthy revision for each slot (replica) whose only task is new and not serving.

        This restores capacity when a slot has lost its old task before a blue-green switch or in a halted rollout.
        """
        context = self.context
        fallback = context.fallback_service
        if fallback is None or not (context.is_blue_green or context.is_halted):
            return
        for slot in self.plan.slots.values():
            new_task = slot.new_task
            has_old_task = bool(slot.outdated)
            if has_old_task or new_task is None:
                continue
            # Before a blue-green switch, even a healthy new task gets no traffic.
            if context.is_blue_green or is_failing(new_task.status):
                yield MissingTask(slot.key, fallback, overlaps_old_task=True)

    def _next_batch(self, used_surge: int) -> Iterator[MissingTask]:
        """Yield the new tasks that the rollout starts next, each beside the old task of its slot (replica).

        The surge is the number of tasks that may run above the replica count. `used_surge` is the part of it that the
        other new tasks of this plan already take.
        """
        if self.context.is_halted or self.context.is_stop_first:
            return
        slots = self.plan.slots.values()
        candidate_slots = [slot for slot in slots if self._may_update(slot)]
        context = replace(self.context, surge_max=self.context.surge_max - used_surge)
        for slot in rollout.next_slots_to_update(self.view, slots, context, candidate_slots):
            _, node_id = slot.key
            node = self.view.nodes.get(node_id)
            # The slot of a global service is tied to one node, so it is updated only while that node is alive.
            is_node_alive = node is not None and node.is_alive
            if not self.plan.is_global or is_node_alive:
                yield MissingTask(slot.key, self.plan.service, overlaps_old_task=True)

    def _may_update(self, slot: ReplicaSlot) -> bool:
        """Return whether the rollout may give the slot a new task. A slot with an evicted task is usually skipped."""
        if not eviction.evicted_tasks(slot):
            return True
        if self.plan.is_global:
            return False  # a global slot is tied to its node, so a new task would be evicted at once
        # An evicted task normally gets its own replacement, so the rollout leaves the slot alone. But no replacement is
        # started for a task that a blue-green switch will stop anyway, so the rollout must update that slot.
        return rollout.is_stopped_by_blue_green_switch(slot, self.context)
