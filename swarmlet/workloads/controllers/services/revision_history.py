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
"""A service that was healthy on more nodes than this hardly depends on specific ones."""
TIMESTAMP_STEP_S = 0.001
"""The minimum gap that orders a timestamp after its cause."""

History = Mapping[int, Versioned[Revision]]


def revisions_of(state: ClusterState, service: ServiceId) -> History:
    """Return the service's stored revisions by number."""
    return state.history.get(service, {})


def service_at_last_healthy(state: ClusterState, service: Service) -> Service | None:
    """Return the service at its last healthy revision, or None if there is none with compatible slots."""
    return _with_revision(service, state.last_healthy_revision(service.id, service.revision))


def service_at_revision(state: ClusterState, service: Service, revision: RevisionHash) -> Service | None:
    """Return the service at an earlier revision, to replace one of its tasks; None if unknown or incompatible."""
    matching = (
        stored.value for stored in revisions_of(state, service.id).values() if stored.value.revision == revision
    )
    latest = max(matching, key=lambda revision: revision.number, default=None)
    return _with_revision(service, latest) if revision != service.revision else None


def _with_revision(service: Service, found: Revision | None) -> Service | None:
    if found is None or _kind(found.spec) != _kind(service.spec):
        return None
    return service.model_copy(update={"spec": found.spec, "revision": found.revision})


def _kind(spec: ServiceSpec) -> tuple[object, ...]:
    return spec.mode, spec.job is None, spec.template.pod, spec.template.exclusive


def image_digests(state: ClusterState, service: ServiceId, revision: RevisionHash) -> dict[str, str]:
    """Return the image digests that a revision is pinned to, by architecture."""
    digests: dict[str, str] = {}
    for _, stored in sorted(revisions_of(state, service).items()):
        if stored.value.revision == revision:
            digests = {**stored.value.image_digests, **digests}
    return digests


def capture_healthy_baseline(state: ClusterState, service: Service, now: float) -> RevisionBaseline:
    """Record the network policy and nodes under which the current revision has just become healthy."""
    tasks = (stored.value for stored in state.tasks_of(service.id))
    nodes = {task.node for task in tasks if task.desired is DesiredTaskState.RUN and task.revision == service.revision}
    names = tuple(sorted(state.nodes[node].value.name for node in nodes if node in state.nodes))
    policy = summarize_policy(state, service, now)
    return RevisionBaseline(policy=policy, nodes=names if len(names) <= BASELINE_NODES_MAX else ())


def new_rollout(state: ClusterState, service: Service, now: float, **more: Any) -> Rollout:
    """Create the rollout record for the service's new revision."""
    stored = state.rollouts.get(service.id)
    before = stored.value if stored else None
    serving = NO_REVISION
    if before is not None and service.spec.rollout.blue_green:
        # The single revision that gets all connections, if there is one.
        serving = before.serving or (before.revision if before.state is RolloutState.DONE else NO_REVISION)
    return Rollout(
        service=service.id,
        number=max((*revisions_of(state, service.id), before.number if before else 0)) + 1,
        revision=service.revision,
        # Later than all existing tasks, which a leader with a fast clock may have created.
        started_at=max([now, *(stored.value.created_at + TIMESTAMP_STEP_S for stored in state.tasks_of(service.id))]),
        replicas=service.spec.replicas,
        serving=serving,
        **more,
    )


def record_rollout_start(
    state: ClusterState,
    service: Service,
    rollout: Rollout,
    outcome: RevisionOutcome = RevisionOutcome.ROLLING,
    closing: RevisionOutcome = RevisionOutcome.SUPERSEDED,
    why: str = "",
) -> Transaction:
    """Return the step that stores a rollout and its revision, closes the previous one and prunes the history."""
    history, stored = revisions_of(state, service.id), state.rollouts.get(service.id)
    revision = Revision(
        service=service.id,
        number=rollout.number,
        revision=service.revision,
        spec=service.spec,
        started_at=rollout.started_at,
        outcome=outcome,
        reason=rollout.reason,
        image_digests=image_digests(state, service.id, service.revision),
        baseline=capture_healthy_baseline(state, service, rollout.started_at)
        if outcome is RevisionOutcome.HEALTHY
        else None,
    )
    step = build_write(rollout, stored).merge(build_write(revision, None))
    before = history.get(stored.value.number) if stored else None
    if before is not None and (before.value.outcome is RevisionOutcome.ROLLING or closing is RevisionOutcome.FAILED):
        step = step.merge(before.build_update(outcome=closing, reason=why[:REASON_CHARS_MAX]))
    for old in _too_old(history):
        step = step.merge(old.build_delete())
    return step


def build_rollback(
    state: ClusterState,
    service: Versioned[Service],
    to: int,
    now: float,
    why: str,
    who: Initiator,
    *,
    keep_replicas: bool,
) -> Transaction:
    """Return the step that starts a rollback of the whole service to revision number `to`.

    Raises `AdmissionError` if admission rejects the old spec, for example because another service now has its ports.
    """
    before, target = service.value, revisions_of(state, service.value.id)[to]
    stored = state.rollouts.get(before.id)
    # The replica count is not part of a revision, so keep any scaling done since the rollout began.
    keeps = keep_replicas or (stored is not None and stored.value.replicas != before.spec.replicas)
    spec = restrict_earlier_service(state, before.stack, target.value.spec)
    spec = spec.model_copy(update={"replicas": _replicas_after(state, before, spec, keeps=keeps)})
    may_stop = spec.max_unavailable.count_for(spec.replicas) > 0
    if spec.has_overlapping_writes and may_stop and before.spec.rollout.update.order is UpdateOrder.STOP_FIRST:
        spec = spec.model_copy(
            update={"rollout": spec.rollout.with_stop_first_order()}
        )  # the old spec predates this rule
    admission = admit_change(state, DesiredChange({before.id: spec}), who, now=now)
    spec = admission.change.services[before.id]
    after = before.model_copy(update={"spec": spec, "revision": target.value.revision, "is_skipped": False})
    reason = f"back to revision {to}: {why}"[:REASON_CHARS_MAX]
    rollout = new_rollout(state, after, now, rollback=True, reverts=before.revision, rollback_to=to, reason=reason)
    # A manual rollback does not mark the revision as failed.
    closing = RevisionOutcome.FAILED if who is Initiator.CLUSTER else RevisionOutcome.ABORTED
    step = record_rollout_start(state, after, rollout, closing=closing, why=why)
    return Transaction(
        (target.unchanged_precondition, *admission.compares), (put(after.key, after), *admission.operations)
    ).merge(step)


def _replicas_after(state: ClusterState, before: Service, spec: ServiceSpec, *, keeps: bool) -> int:
    """Return the replica count after a rollback to `spec`, within that spec's limits."""
    if keeps:
        spec = spec.model_copy(update={"replicas": before.spec.replicas})
    if spec.template.exclusive:
        return min(spec.replicas, 1)
    sharing = services_by_pod(state).get((before.stack, spec.template.pod), ())
    pod = next((service.spec.replicas for service in sharing if service.id != before.id), None)
    return replicas_after_deploy(spec, before.spec) if pod is None else pod


def _too_old(history: History) -> Iterator[Versioned[Revision]]:
    """Yield the revisions to delete so that one more fits."""
    numbers = sorted(history)
    healthy = [number for number in numbers if history[number].value.outcome is RevisionOutcome.HEALTHY]
    for number in numbers[: max(0, len(numbers) + 1 - HISTORY_MAX)]:
        if number != max(healthy, default=0):
            yield history[number]


def update_revision(history: History, number: int, changes: Mapping[str, object]) -> Transaction:
    """Return the step that updates a stored revision; empty if nothing changes."""
    before = history.get(number)
    if before is None or before.value.model_copy(update=changes) == before.value:
        return Transaction((), ())
    return before.build_update(**changes)


def pause_rollout(state: ClusterState, service: ServiceId) -> Transaction:
    """Return the transaction that pauses a running rollout at a user's request."""
    stored = _rollout(state, service, "pause")
    if stored.value.state is not RolloutState.RUNNING:
        raise _nothing_to(service, "pause")
    return stored.build_update(
        f"pause the rollout of {service}", state=RolloutState.PAUSED, reason="by hand", is_paused_manually=True
    )


def resume_rollout(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that resumes a paused rollout or promotes a waiting canary step."""
    stored = _rollout(state, service, "resume")
    rollout, why = stored.value, f"resume the rollout of {service}"
    if rollout.state is RolloutState.PAUSED:
        return stored.build_update(why, state=RolloutState.RUNNING, reason="", failures_count_from=now)
    if rollout.state is RolloutState.RUNNING and rollout.step_reached_at:
        return stored.build_update(why, step=rollout.step + 1, step_reached_at=0.0, failures_count_from=now)
    raise _nothing_to(service, "resume")


def abort_rollout(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that aborts an unfinished rollout and restores the last healthy revision."""
    stored = _rollout(state, service, "abort")
    if stored.value.state is RolloutState.DONE or stored.value.rollback:
        raise _nothing_to(service, "abort")
    target = state.last_healthy_revision(service, state.services[service].value.revision)
    return _go_back(state, service, target, now, "aborted", keep_replicas=False)


def roll_back_service(state: ClusterState, service: ServiceId, number: int | None, now: float) -> Transaction:
    """Return the transaction that rolls back to revision `number`, or to the previous healthy one if None."""
    current, history = require_service(state, service).value, revisions_of(state, service)
    target = (
        state.last_healthy_revision(service, current.revision) if number is None else _target(service, history, number)
    )
    if target is not None and target.revision == current.revision:
        raise _refused("already-at-revision", service, f"already matches revision {target.number}")
    return _go_back(state, service, target, now, "requested", keep_replicas=True)


def _go_back(
    state: ClusterState, service: ServiceId, target: Revision | None, now: float, why: str, *, keep_replicas: bool
) -> Transaction:
    if target is None:
        raise _refused("no-healthy-revision", service, "has no other healthy revision in its history to roll back to")
    before = state.services[service]
    step = build_rollback(state, before, target.number, now, why, Initiator.PERSON, keep_replicas=keep_replicas)
    return replace(step, reason=f"{service} back to revision {target.number}: {why}")


def _target(service: ServiceId, history: History, number: int) -> Revision:
    if number not in history:
        kept = ", ".join(map(str, sorted(history))) or "none"
        raise _refused("unknown-revision", service, f"has no revision {number} in its history; available: {kept}")
    return history[number].value


def _rollout(state: ClusterState, service: ServiceId, action: str) -> Versioned[Rollout]:
    current = require_service(state, service)
    stored = state.rollouts.get(service)
    if stored is None or stored.value.revision != current.value.revision:
        raise _nothing_to(service, action)
    return stored


def _nothing_to(service: ServiceId, action: str) -> AdmissionError:
    return _refused(
        "no-rollout", service, f"has no rollout to {action}: see 'swarmlet service rollout status {service}'"
    )


def _refused(rule: str, service: ServiceId, why: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal(rule, SERVICES + service, f"'{service}' {why}"))
