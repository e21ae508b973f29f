"""Scale to zero: put an idle service to sleep, which stops all of its tasks, and wake it when it is used again.

- A service is idle when it has not been used for `ServiceSpec.idle_s`.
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
        """Start tracking at the beginning of a leader's term. `now` is monotonic time, as in `observe`."""
        self._term_began_at = now
        self._last_seen_use_counts: dict[tuple[NodeId, ServiceId], int] = {}
        """Each node's counter of the uses of each service, as of the last call of `observe`."""
        self._ready_tasks: frozenset[TaskId] = frozenset()
        """The tasks that were ready at the last call of `observe`."""
        self._last_used_at: dict[ServiceId, float] = {}

    def observe(self, state: ClusterState, observed: ObservedState, now: float) -> dict[ServiceId, float]:
        """Update the last-use times and return the idle seconds of each scale-to-zero service."""
        service_ids = [id_ for id_, stored in state.services.items() if stored.value.spec.idle_s]
        if not service_ids:
            return {}

        # Each node counts how often it has seen a service used. A changed counter means that the service was just used.
        # The leader notes the time itself, so that the nodes' clocks do not matter.
        for node, uses in observed.uses.items():
            for service, count in uses.counts.items():
                if self._last_seen_use_counts.get((node, service)) != count:
                    self._last_seen_use_counts[node, service] = count
                    self._last_used_at[service] = now

        # A task that has just become ready also counts as a use, so a freshly started service gets its full idle
        # timeout.
        ready_tasks = set()
        for service in service_ids:
            for task in _running_tasks(state, service):
                if not _is_ready(observed, task):
                    continue
                ready_tasks.add(task.id)
                if task.id not in self._ready_tasks:
                    self._last_used_at[service] = now
        self._ready_tasks = frozenset(ready_tasks)

        # A service that this leader has never seen used counts as idle since the start of the leader's term.
        return {service: now - self._last_used_at.get(service, self._term_began_at) for service in service_ids}


def _running_tasks(state: ClusterState, service: ServiceId) -> list[Task]:
    return [stored.value for stored in state.tasks_of(service) if stored.value.desired is DesiredTaskState.RUN]


def _is_ready(observed: ObservedState, task: Task) -> bool:
    status = observed.status_of(task)
    return status is not None and status.ready


def scale_idle_to_zero(inputs: ReconcileInput, written_keys: Collection[str]) -> tuple[list[Transaction], list[float]]:
    """Return the transactions that scale idle services to zero, and the times to check again.

    A service sleeps while it has a record in `state.asleep`. A service whose key is in `written_keys` is already
    changed by this reconcile pass, and is left to the next one.
    """
    state = inputs.state

    # A sleep record applies only to the replica count and revision that it was written for. If either has changed, the
    # service is awake again, so delete the record.
    deletions = []
    for id_, stored_sleep in state.asleep.items():
        if id_ in state.services and not state.is_scaled_to_zero(id_):
            deletions.append(stored_sleep.build_delete())
    transactions = batch_transactions(deletions, "the tasks differ from those that were put to sleep")

    # Put to sleep each service that has been idle for its timeout. For the others, note when the timeout would end.
    recheck_times: list[float] = []
    for id_, idle_for_s in sorted(inputs.idle_s.items()):
        stored = state.services.get(id_)
        if stored is None or id_ in state.asleep or stored.key in written_keys:
            continue
        if id_ in inputs.quarantined:
            continue  # reconciling this service has failed, so it is left unchanged
        service = stored.value
        with wrap_errors_as_service_fault(id_):
            if not _may_scale_to_zero(state, inputs.observed, service):
                continue
            idle_timeout_s = service.spec.idle_s
            if idle_for_s < idle_timeout_s:
                recheck_times.append(inputs.now + idle_timeout_s - idle_for_s)
                continue
            sleep_record = ScaledToZero(service=id_, revision=service.revision, replicas=service.spec.replicas)
            write = build_write(sleep_record, None, f"{id_} sleeps: idle for {idle_timeout_s:g} s")
            transactions.append(write.with_preconditions(stored.unchanged_precondition))
    return transactions, recheck_times


def _may_scale_to_zero(state: ClusterState, observed: ObservedState, service: Service) -> bool:
    """Return whether the service's rollout is done, and it has tasks, all of which are ready."""
    if not _is_rolled_out(state, service.id, service.revision):
        return False
    tasks = _running_tasks(state, service.id)
    return bool(tasks) and all(_is_ready(observed, task) for task in tasks)


def _is_rolled_out(state: ClusterState, service: ServiceId, revision: RevisionHash) -> bool:
    """Return whether the service has finished rolling out the given revision."""
    rollout = state.rollouts.get(service)
    return rollout is not None and rollout.value.revision == revision and rollout.value.state is RolloutState.DONE


def is_scale_from_zero_task(state: ClusterState, task: Task) -> bool:
    """Return whether a task of a scale-to-zero service may skip the period in which it is watched for crashes.

    The task's revision has proved itself in a finished rollout. A task that publishes ports is watched anyway, because
    its clients may not notice that nothing is listening yet.
    """
    stored = state.services.get(task.service)
    scales_to_zero = stored is not None and stored.value.spec.idle_s > 0
    return scales_to_zero and not task.template.ports and _is_rolled_out(state, task.service, task.revision)


def build_scale_from_zero(state: ClusterState, service: ServiceId) -> Transaction | None:
    """Return the transaction that wakes a sleeping service, or None if it is awake."""
    if service not in state.asleep:
        return None
    return state.asleep[service].build_delete(f"{service} is used again")
