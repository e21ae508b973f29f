"""A service's revision history, and the rollout commands pause, resume, abort and rollback.

Revision numbers increase and are never reused while the service exists. A rollback adds a new revision with the old
spec. The last `HISTORY_MAX` revisions are kept, and always the last healthy one, as a rollback target. The history is
garbage-collected with its service.

Each command returns a guarded transaction or raises `AdmissionError`. Commands never touch tasks; the next reconcile
pass does.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from swarmlet.model.ids import RevisionHash, ServiceId
from swarmlet.model.objects import SERVICES, DesiredTaskState, Service
from swarmlet.model.revisions import (
    NO_REVISION,
    REASON_CHARS_MAX,
    Revision,
    RevisionBaseline,
    RevisionOutcome,
    Rollout,
    RolloutState,
)
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, put
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, DesiredChange, Initiator, admit_change
from swarmlet.workloads.admission.policies.summary import summarize_policy
from swarmlet.workloads.admission.refusals import require_service
from swarmlet.workloads.controllers.scaling.autoscale import replicas_after_deploy
from swarmlet.workloads.controllers.view.pods import services_by_pod
from swarmlet.workloads.stack_isolation import restrict_earlier_service

HISTORY_MAX = 10
"""Revisions kept per service besides the last healthy one. Each is a full spec with configs and secrets."""
BASELINE_NODES_MAX = 16
"""The most node names to record for a healthy revision. A service on more nodes hardly depends on specific ones."""
TIMESTAMP_STEP_S = 0.001
"""The amount added to a timestamp to get one that sorts strictly after it."""

History = Mapping[int, Versioned[Revision]]


def revisions_of(state: ClusterState, service: ServiceId) -> History:
    """Return the service's stored revisions by number."""
    return state.history.get(service, {})


def service_at_last_healthy(state: ClusterState, service: Service) -> Service | None:
    """Return the service at its last healthy revision; None if there is none, or its tasks could not be replicas."""
    return _with_revision(service, state.last_healthy_revision(service.id, service.revision))


def service_at_revision(state: ClusterState, service: Service, revision: RevisionHash) -> Service | None:
    """Return the service at an earlier revision, to replace one of its tasks; None if unknown or incompatible."""
    if revision == service.revision:
        return None  # the current revision is not an earlier one
    # The history can have the same revision hash several times, because a rollback adds it again under a new number.
    history = revisions_of(state, service.id)
    matches = [stored.value for stored in history.values() if stored.value.revision == revision]
    latest = max(matches, key=lambda match: match.number, default=None)
    return _with_revision(service, latest)


def _with_revision(service: Service, earlier: Revision | None) -> Service | None:
    """Return a copy of the service with an earlier revision's spec, or None if that is missing or incompatible."""
    if earlier is None or not _has_compatible_slots(earlier.spec, service.spec):
        return None
    return service.model_copy(update={"spec": earlier.spec, "revision": earlier.revision})


def _has_compatible_slots(earlier: ServiceSpec, current: ServiceSpec) -> bool:
    """Return whether a task of the earlier spec can serve as a replica of the service with its current spec."""
    return (
        earlier.mode == current.mode
        and (earlier.job is None) == (current.job is None)
        and earlier.template.pod == current.template.pod
        and earlier.template.exclusive == current.template.exclusive
    )


def image_digests(state: ClusterState, service: ServiceId, revision: RevisionHash) -> dict[str, str]:
    """Return the image digests that a revision is pinned to, by architecture."""
    digests: dict[str, str] = {}
    # A rollback adds the same revision to the history again, so there may be several entries. They are visited oldest
    # first, and for each architecture the digest that was pinned first wins.
    for _, stored in sorted(revisions_of(state, service).items()):
        if stored.value.revision == revision:
            digests = {**stored.value.image_digests, **digests}
    return digests


def capture_healthy_baseline(state: ClusterState, service: Service, now: float) -> RevisionBaseline:
    """Return the network policy and nodes with which the revision has become healthy, to diagnose later failures."""
    node_ids = set()
    for stored in state.tasks_of(service.id):
        task = stored.value
        if task.desired is DesiredTaskState.RUN and task.revision == service.revision:
            node_ids.add(task.node)
    node_names = sorted(state.nodes[node].value.name for node in node_ids if node in state.nodes)
    if len(node_names) > BASELINE_NODES_MAX:
        node_names = []  # a service on so many nodes hardly depends on particular ones
    return RevisionBaseline(policy=summarize_policy(state, service, now), nodes=tuple(node_names))


def new_rollout(state: ClusterState, service: Service, now: float, **extra_fields: Any) -> Rollout:
    """Create the rollout record for the service's new revision."""
    stored = state.rollouts.get(service.id)
    previous = stored.value if stored else None

    # `serving` is the only revision that gets traffic during a blue-green rollout. At first that is the revision which
    # has all the traffic now. If an unfinished rolling update has left the traffic split between revisions, `serving`
    # stays unset and this is a normal rollout.
    serving = NO_REVISION
    if previous is not None and service.spec.rollout.blue_green:
        if previous.serving != NO_REVISION:
            serving = previous.serving  # the previous rollout is an unfinished blue-green one
        elif previous.state is RolloutState.DONE:
            serving = previous.revision

    # Revision numbers count up, and are never reused.
    last_number = max(revisions_of(state, service.id), default=0)
    if previous is not None:
        last_number = max(last_number, previous.number)

    # Tasks are attributed to a rollout by their creation time. So the rollout must start after all existing tasks, even
    # if an earlier leader whose clock was ahead has created them.
    started_at = now
    for task in state.tasks_of(service.id):
        started_at = max(started_at, task.value.created_at + TIMESTAMP_STEP_S)

    return Rollout(
        service=service.id,
        number=last_number + 1,
        revision=service.revision,
        started_at=started_at,
        replicas=service.spec.replicas,
        serving=serving,
        **extra_fields,
    )


def record_rollout_start(
    state: ClusterState,
    service: Service,
    rollout: Rollout,
    outcome: RevisionOutcome = RevisionOutcome.ROLLING,
    previous_outcome: RevisionOutcome = RevisionOutcome.SUPERSEDED,
    why: str = "",
) -> Transaction:
    """Return the transaction that stores a new rollout, adds its revision to the history and prunes the history.

    `outcome` is recorded for the new revision. `previous_outcome` and `why` are recorded for the revision it replaces.
    """
    # A healthy revision records its nodes and network policy (its baseline), which help to diagnose later failures.
    baseline = None
    if outcome is RevisionOutcome.HEALTHY:
        baseline = capture_healthy_baseline(state, service, rollout.started_at)
    revision = Revision(
        service=service.id,
        number=rollout.number,
        revision=service.revision,
        spec=service.spec,
        started_at=rollout.started_at,
        outcome=outcome,
        reason=rollout.reason,
        image_digests=image_digests(state, service.id, service.revision),
        baseline=baseline,
    )
    # A service has one rollout record, which is overwritten. The history entry is new.
    previous_rollout = state.rollouts.get(service.id)
    rollout_write = build_write(rollout, previous_rollout)
    transaction = rollout_write.merge(build_write(revision, None))

    # Record how the previous revision ended. An outcome that it already has is overwritten only by a failure.
    history = revisions_of(state, service.id)
    previous_entry = history.get(previous_rollout.value.number) if previous_rollout else None
    if previous_entry is not None:
        is_unfinished = previous_entry.value.outcome is RevisionOutcome.ROLLING
        if is_unfinished or previous_outcome is RevisionOutcome.FAILED:
            reason = why[:REASON_CHARS_MAX]
            outcome_update = previous_entry.build_update(outcome=previous_outcome, reason=reason, baseline=None)
            transaction = transaction.merge(outcome_update)
        elif rollout.rollback and previous_entry.value.outcome is RevisionOutcome.FAILED:
            # A person has ended its crash loop by a rollback, so no later one may return to it (`has_worked`).
            transaction = transaction.merge(previous_entry.build_update(baseline=None))

    for old in _revisions_to_prune(history):
        transaction = transaction.merge(old.build_delete())
    return transaction


def build_rollback(
    state: ClusterState,
    service: Versioned[Service],
    target_number: int,
    now: float,
    why: str,
    initiator: Initiator,
    *,
    keep_replicas: bool,
) -> Transaction:
    """Return the transaction that starts a rollback of the whole service to revision `target_number`.

    With `keep_replicas`, the service keeps its current replica count instead of returning to the old one.

    Raises `AdmissionError` if admission rejects the old spec, for example because another service now has its ports.
    """
    current = service.value
    target = revisions_of(state, current.id)[target_number]
    # If the stack is a clone (an isolated copy of another stack), its present restrictions apply to the old spec too.
    spec = restrict_earlier_service(state, current.stack, target.value.spec)

    # A rollback restores the old replica count too, unless the service was scaled after its current rollout began.
    current_rollout = state.rollouts.get(current.id)
    was_scaled = current_rollout is not None and current_rollout.value.replicas != current.spec.replicas
    replicas = _replicas_after_rollback(state, current, spec, keep_replicas=keep_replicas or was_scaled)
    spec = spec.model_copy(update={"replicas": replicas})

    # If an old and a new task would write to the same files, the old one must stop before the new one starts. The old
    # spec may date from before the service was given that stop-first order, so carry the order over to it.
    may_stop_task = spec.max_unavailable.count_for(spec.replicas) > 0  # otherwise stop-first could never proceed
    is_stop_first_now = current.spec.rollout.update.order is UpdateOrder.STOP_FIRST
    if spec.has_overlapping_writes and may_stop_task and is_stop_first_now:
        spec = spec.model_copy(update={"rollout": spec.rollout.with_stop_first_order()})

    # The old spec must pass admission again, because the cluster may have changed since it was deployed.
    admission = admit_change(state, DesiredChange({current.id: spec}), initiator, now=now)
    spec = admission.change.services[current.id]
    restored = current.model_copy(update={"spec": spec, "revision": target.value.revision, "is_skipped": False})
    preconditions = (target.unchanged_precondition, *admission.compares)
    operations = (put(restored.key, restored), *admission.operations)
    service_write = Transaction(preconditions, operations)

    # A rollback is a rollout to the old spec, begun in the same transaction.
    reason = f"back to revision {target_number}: {why}"[:REASON_CHARS_MAX]
    rollout = new_rollout(
        state, restored, now, rollback=True, reverts=current.revision, rollback_to=target_number, reason=reason
    )
    # A manual rollback does not mark the revision as failed.
    previous_outcome = RevisionOutcome.FAILED if initiator is Initiator.CLUSTER else RevisionOutcome.ABORTED
    rollout_start = record_rollout_start(state, restored, rollout, previous_outcome=previous_outcome, why=why)
    return service_write.merge(rollout_start)


def _replicas_after_rollback(state: ClusterState, current: Service, spec: ServiceSpec, *, keep_replicas: bool) -> int:
    """Return the replica count after a rollback to `spec`, within that spec's limits."""
    if keep_replicas:
        spec = spec.model_copy(update={"replicas": current.spec.replicas})
    if spec.template.exclusive:
        return min(spec.replicas, 1)  # an exclusive service must never run twice
    # All services in a pod must have the same replica count, so use that of a member that is not being rolled back.
    for member in services_by_pod(state).get((current.stack, spec.template.pod), ()):
        if member.id != current.id:
            return member.spec.replicas
    return replicas_after_deploy(spec, current.spec)  # an autoscaled service keeps its current count


def _revisions_to_prune(history: History) -> Iterator[Versioned[Revision]]:
    """Yield the oldest revisions, which must be deleted so that the history has room for one more."""
    numbers = sorted(history)
    healthy_numbers = [number for number in numbers if history[number].value.has_worked]
    last_healthy_number = max(healthy_numbers, default=0)
    count_with_new_revision = len(numbers) + 1
    excess = max(0, count_with_new_revision - HISTORY_MAX)
    for number in numbers[:excess]:
        if number != last_healthy_number:  # keep the revision that a rollback would return to
            yield history[number]


def update_revision(history: History, number: int, changes: Mapping[str, object]) -> Transaction:
    """Return the transaction that updates a stored revision; empty if nothing changes."""
    stored = history.get(number)
    if stored is None or stored.value.model_copy(update=changes) == stored.value:
        return Transaction((), ())  # no preconditions and no operations
    return stored.build_update(**changes)


def pause_rollout(state: ClusterState, service: ServiceId) -> Transaction:
    """Return the transaction that pauses a running rollout at a user's request."""
    stored = _require_rollout(state, service, "pause")
    if stored.value.state is not RolloutState.RUNNING:
        raise _no_rollout_error(service, "pause")
    return stored.build_update(
        f"pause the rollout of {service}", state=RolloutState.PAUSED, reason="by hand", is_paused_manually=True
    )


def resume_rollout(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that resumes a paused rollout or promotes a waiting canary step."""
    stored = _require_rollout(state, service, "resume")
    rollout = stored.value
    why = f"resume the rollout of {service}"
    # Ignore failures from before the resume. Otherwise the failures that paused the rollout would pause it again.
    if rollout.state is RolloutState.PAUSED:
        return stored.build_update(why, state=RolloutState.RUNNING, reason="", failures_count_from=now)
    # A canary that has reached its current step is promoted to the next step. Until then `step_reached_at` is 0.
    if rollout.state is RolloutState.RUNNING and rollout.step_reached_at:
        return stored.build_update(why, step=rollout.step + 1, step_reached_at=0.0, failures_count_from=now)
    raise _no_rollout_error(service, "resume")


def abort_rollout(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that aborts an unfinished rollout and restores the last healthy revision."""
    stored = _require_rollout(state, service, "abort")
    if stored.value.state is RolloutState.DONE or stored.value.rollback:  # a rollback is never rolled back
        raise _no_rollout_error(service, "abort")
    target = state.last_healthy_revision(service, state.services[service].value.revision)
    return _build_manual_rollback(state, service, target, now, "aborted", keep_replicas=False)


def roll_back_service(state: ClusterState, service: ServiceId, number: int | None, now: float) -> Transaction:
    """Return the transaction that rolls back to revision `number`, or to the previous healthy one if None."""
    current = require_service(state, service).value
    if number is None:
        target = state.last_healthy_revision(service, current.revision)
    else:
        target = _require_revision(service, revisions_of(state, service), number)
    if target is not None and target.revision == current.revision:
        raise _build_admission_error("already-at-revision", service, f"already matches revision {target.number}")
    return _build_manual_rollback(state, service, target, now, "requested", keep_replicas=True)


def _build_manual_rollback(
    state: ClusterState, service: ServiceId, target: Revision | None, now: float, why: str, *, keep_replicas: bool
) -> Transaction:
    """Return the transaction for a rollback that a user has requested. Raises `AdmissionError` if `target` is None."""
    if target is None:
        raise _build_admission_error(
            "no-healthy-revision", service, "has no other healthy revision in its history to roll back to"
        )
    current = state.services[service]
    transaction = build_rollback(state, current, target.number, now, why, Initiator.PERSON, keep_replicas=keep_replicas)
    return replace(transaction, reason=f"{service} back to revision {target.number}: {why}")


def _require_revision(service: ServiceId, history: History, number: int) -> Revision:
    if number not in history:
        available = ", ".join(map(str, sorted(history))) or "none"
        raise _build_admission_error(
            "unknown-revision", service, f"has no revision {number} in its history; available: {available}"
        )
    return history[number].value


def _require_rollout(state: ClusterState, service: ServiceId, action: str) -> Versioned[Rollout]:
    """Return the rollout of the service's current revision, or raise an error that there is none to `action`."""
    current = require_service(state, service)
    stored = state.rollouts.get(service)
    if stored is None or stored.value.revision != current.value.revision:
        raise _no_rollout_error(service, action)
    return stored


def _no_rollout_error(service: ServiceId, action: str) -> AdmissionError:
    return _build_admission_error(
        "no-rollout", service, f"has no rollout to {action}: see 'swarmlet explain {service}'"
    )


def _build_admission_error(rule: str, service: ServiceId, why: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal(rule, SERVICES + service, f"'{service}' {why}"))
