"""Scale to zero: stop all tasks of an idle service (`ServiceSpec.idle_s`) until it is used again. Pure.

- Nodes count uses of such a service, and the leader notes when a count changes, so other clocks do not matter. The
  start of its term and a task becoming ready also count as uses.
- A service sleeps only after its rollout is done.
- Sleep is stored as a separate object, so the configured replica count and its history are unchanged. A new count or
  revision wakes the service (`ClusterState.desired_replicas_of`).
"""

from collections.abc import Collection

from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import DesiredTaskState, ScaledToZero, Service, Task
from swarmlet.model.observed import ObservedState
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.workloads.controllers.changes.steps import batch_transactions
from swarmlet.workloads.controllers.isolation import wrap_errors_as_service_fault
from swarmlet.workloads.controllers.outcome import ReconcileInput


class IdleTracker:
    """The leader's record of when each scale-to-zero service was last used."""

    def __init__(self, now: float) -> None:
        """`now` is monotonic time, as in `observe`."""
        self._term_began_at = now
        self._use_counts: dict[tuple[NodeId, ServiceId], int] = {}
        self._ready_tasks: frozenset[TaskId] = frozenset()
        self._last_used_at: dict[ServiceId, float] = {}

    def observe(self, state: ClusterState, observed: ObservedState, now: float) -> dict[ServiceId, float]:
        """Update the last-use times and return the idle seconds of each scale-to-zero service."""
        tracked_services = [id_ for id_, stored in state.services.items() if stored.value.spec.idle_s]
        if not tracked_services:
            return {}

        # A changed counter is a use. Timing it here keeps the nodes' clocks out of the decision.
        for node, uses in observed.uses.items():
            for service, count in uses.counts.items():
                if self._use_counts.get((node, service)) != count:
                    self._use_counts[node, service] = count
                    self._last_used_at[service] = now

        # So is a task becoming ready, which gives a service that has just started its whole idle time.
        ready_tasks = set()
        for service in tracked_services:
            for task in _running_tasks(state, service):
                if not _is_ready(observed, task):
                    continue
                ready_tasks.add(task.id)
                if task.id not in self._ready_tasks:
                    self._last_used_at[service] = now
        self._ready_tasks = frozenset(ready_tasks)

        return {service: now - self._last_used_at.get(service, self._term_began_at) for service in tracked_services}


def _running_tasks(state: ClusterState, service: ServiceId) -> list[Task]:
    return [stored.value for stored in state.tasks_of(service) if stored.value.desired is DesiredTaskState.RUN]


def _is_ready(observed: ObservedState, task: Task) -> bool:
    status = observed.status(task.node, task.id)
    return status is not None and status.ready


def scale_idle_to_zero(inputs: ReconcileInput, written: Collection[str]) -> tuple[list[Transaction], list[float]]:
    """Return transactions that scale idle services to zero, and the times to check again.

    Services whose keys are in `written` are left to the next pass.
    """
    state = inputs.state

    # A new replica count or revision has woken these services, so their records of sleep are obsolete.
    deletions = []
    for id_, sleep_record in state.asleep.items():
        if id_ in state.services and not state.is_scaled_to_zero(id_):
            deletions.append(sleep_record.build_delete())
    transactions = batch_transactions(deletions, "the tasks differ from those that were put to sleep")

    wake_times: list[float] = []
    for id_, unused_s in sorted(inputs.idle_s.items()):
        stored = state.services.get(id_)
        if stored is None or id_ in state.asleep or id_ in inputs.quarantined or stored.key in written:
            continue
        service = stored.value
        with wrap_errors_as_service_fault(id_):
            if not _may_sleep(state, inputs.observed, service):
                continue
            idle_s = service.spec.idle_s
            if unused_s < idle_s:
                wake_times.append(inputs.now + idle_s - unused_s)
                continue
            asleep = ScaledToZero(service=id_, revision=service.revision, replicas=service.spec.replicas)
            write = build_write(asleep, None, f"{id_} sleeps: idle for {idle_s:g} s")
            transactions.append(write.with_preconditions(stored.unchanged_precondition))
    return transactions, wake_times


def _may_sleep(state: ClusterState, observed: ObservedState, service: Service) -> bool:
    """Return whether the service's rollout is done, and it has tasks, all of which are ready."""
    if not _is_rolled_out(state, service.id, service.revision):
        return False
    tasks = _running_tasks(state, service.id)
    return bool(tasks) and all(_is_ready(observed, task) for task in tasks)


def _is_rolled_out(state: ClusterState, service: ServiceId, revision: RevisionHash) -> bool:
    rollout = state.rollouts.get(service)
    return rollout is not None and rollout.value.revision == revision and rollout.value.state is RolloutState.DONE


def is_scale_from_zero_task(state: ClusterState, task: Task) -> bool:
    """Return whether a new task wakes an already rolled-out service and so skips the monitor period.

    Tasks that publish ports are still monitored: their clients may not notice that nothing listens yet.
    """
    stored = state.services.get(task.service)
    may_sleep = stored is not None and stored.value.spec.idle_s > 0 and not task.template.ports
    return may_sleep and _is_rolled_out(state, task.service, task.revision)


def build_scale_from_zero(state: ClusterState, service: ServiceId) -> Transaction | None:
    """Return the transaction that wakes a sleeping service, or None if it is awake."""
    if service not in state.asleep:
        return None
    return state.asleep[service].build_delete(f"{service} is used again")
