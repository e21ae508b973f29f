"""A service's revision history, and the rollout commands pause, resume, abort and rollback.

Revision numbers increase and are never reused while the service exists. A rollback adds a new revision with the old
spec. The last `HISTORY_MAX` revisions are kept, and always the last healthy one, as a rollback target. The history is
garbage-collected with its service.

Each command returns a guarded transaction or raises `Refused`. Commands never touch tasks; the next reconcile pass
does.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from swarmlet.model.ids import RevisionHash, ServiceId
from swarmlet.model.objects import SERVICES, Desired, Service
from swarmlet.model.revisions import (
    NOBODY,
    REASON_CHARS_MAX,
    Revision,
    RevisionBaseline,
    RevisionOutcome,
    Rollout,
    RolloutState,
)
from swarmlet.model.service.rollout import Order
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState, Versioned
from swarmlet.model.transaction import Transaction, put, write
from swarmlet.workloads.admission import AdmissionRefusal, DesiredChange, Refused, Who, admitted
from swarmlet.workloads.admission.policies.summary import policy_summary
from swarmlet.workloads.admission.refusals import known_service
from swarmlet.workloads.controllers.scaling.autoscale import kept_replicas
from swarmlet.workloads.controllers.view.pods import members

HISTORY_MAX = 10
"""Revisions kept per service besides the last healthy one. Each is a full spec with configs and secrets."""
BASELINE_NODES_MAX = 16
"""A service that was healthy on more nodes than this hardly depends on specific ones."""
INSTANT_S = 0.001
"""The minimum gap that orders a timestamp after its cause."""

History = Mapping[int, Versioned[Revision]]


def history_of(state: ClusterState, service: ServiceId) -> History:
    """Return the service's stored revisions by number."""
    return state.history.get(service, {})


def before(state: ClusterState, service: Service) -> Service | None:
    """Return the service at its last healthy revision, or None if there is none with compatible slots."""
    return _as(service, state.last_healthy(service.id, service.revision))


def as_it_was(state: ClusterState, service: Service, revision: RevisionHash) -> Service | None:
    """Return the service at an earlier revision, to replace one of its tasks; None if unknown or incompatible."""
    matching = (each.value for each in history_of(state, service.id).values() if each.value.revision == revision)
    latest = max(matching, key=lambda each: each.number, default=None)
    return _as(service, latest) if revision != service.revision else None


def _as(service: Service, found: Revision | None) -> Service | None:
    if found is None or _kind(found.spec) != _kind(service.spec):
        return None
    return service.model_copy(update={"spec": found.spec, "revision": found.revision})


def _kind(spec: ServiceSpec) -> tuple[object, ...]:
    return spec.mode, spec.job is None, spec.template.pod, spec.template.exclusive


def image_digests(state: ClusterState, service: ServiceId, revision: RevisionHash) -> dict[str, str]:
    """Return the image digests that a revision is pinned to, by architecture."""
    digests: dict[str, str] = {}
    for _, each in sorted(history_of(state, service).items()):
        if each.value.revision == revision:
            digests = {**each.value.image_digests, **digests}
    return digests


def baseline(state: ClusterState, service: Service, now: float) -> RevisionBaseline:
    """Record the network policy and nodes under which the current revision has just become healthy."""
    tasks = (each.value for each in state.tasks_of(service.id))
    nodes = {task.node for task in tasks if task.desired is Desired.RUN and task.revision == service.revision}
    names = tuple(sorted(state.nodes[node].value.name for node in nodes if node in state.nodes))
    policy = policy_summary(state, service, now)
    return RevisionBaseline(policy=policy, nodes=names if len(names) <= BASELINE_NODES_MAX else ())


def new_rollout(state: ClusterState, service: Service, now: float, **more: Any) -> Rollout:
    """Create the rollout record for the service's new revision."""
    stored = state.rollouts.get(service.id)
    before = stored.value if stored else None
    serving = NOBODY
    if before is not None and service.spec.rollout.blue_green:
        # The single revision that gets all connections, if there is one.
        serving = before.serving or (before.revision if before.state is RolloutState.DONE else NOBODY)
    return Rollout(
        service=service.id,
        number=max((*history_of(state, service.id), before.number if before else 0)) + 1,
        revision=service.revision,
        # Later than all existing tasks, which a leader with a fast clock may have created.
        begun_at=max([now, *(each.value.created_at + INSTANT_S for each in state.tasks_of(service.id))]),
        replicas=service.spec.replicas,
        serving=serving,
        **more,
    )


def begin(
    state: ClusterState,
    service: Service,
    rollout: Rollout,
    outcome: RevisionOutcome = RevisionOutcome.ROLLING,
    closing: RevisionOutcome = RevisionOutcome.SUPERSEDED,
    why: str = "",
) -> Transaction:
    """Return the step that stores a rollout and its revision, closes the previous one and prunes the history."""
    history, stored = history_of(state, service.id), state.rollouts.get(service.id)
    revision = Revision(
        service=service.id,
        number=rollout.number,
        revision=service.revision,
        spec=service.spec,
        begun_at=rollout.begun_at,
        outcome=outcome,
        reason=rollout.reason,
        image_digests=image_digests(state, service.id, service.revision),
        baseline=baseline(state, service, rollout.begun_at) if outcome is RevisionOutcome.HEALTHY else None,
    )
    step = write(rollout, stored).plus(write(revision, None))
    before = history.get(stored.value.number) if stored else None
    if before is not None and (before.value.outcome is RevisionOutcome.ROLLING or closing is RevisionOutcome.FAILED):
        step = step.plus(before.changed(outcome=closing, reason=why[:REASON_CHARS_MAX]))
    for old in _too_old(history):
        step = step.plus(old.deleted())
    return step


def going_back(
    state: ClusterState, service: Versioned[Service], to: int, now: float, why: str, who: Who, *, keep_replicas: bool
) -> Transaction:
    """Return the step that starts a rollback of the whole service to revision number `to`.

    Raises `Refused` if admission rejects the old spec, for example because another service now has its ports.
    """
    before, target = service.value, history_of(state, service.value.id)[to]
    stored = state.rollouts.get(before.id)
    # The replica count is not part of a revision, so keep any scaling done since the rollout began.
    keeps = keep_replicas or (stored is not None and stored.value.replicas != before.spec.replicas)
    spec = target.value.spec
    spec = spec.model_copy(update={"replicas": _replicas_after(state, before, spec, keeps=keeps)})
    may_stop = spec.max_unavailable.of(spec.replicas) > 0
    if spec.keeps_writes and may_stop and before.spec.rollout.update.order is Order.STOP_FIRST:
        spec = spec.model_copy(update={"rollout": spec.rollout.stop_first()})  # the old spec predates this rule
    admission = admitted(state, DesiredChange({before.id: spec}), who, now=now)
    spec = admission.change.services[before.id]
    after = before.model_copy(update={"spec": spec, "revision": target.value.revision})
    reason = f"back to revision {to}: {why}"[:REASON_CHARS_MAX]
    rollout = new_rollout(state, after, now, rollback=True, undoes=before.revision, reason=reason)
    # A manual rollback does not mark the revision as failed.
    closing = RevisionOutcome.FAILED if who is Who.CLUSTER else RevisionOutcome.ABORTED
    step = begin(state, after, rollout, closing=closing, why=why)
    return Transaction((target.compare, *admission.compares), (put(after.key, after), *admission.operations)).plus(step)


def _replicas_after(state: ClusterState, before: Service, spec: ServiceSpec, *, keeps: bool) -> int:
    """Return the replica count after a rollback to `spec`, within that spec's limits."""
    if keeps:
        spec = spec.model_copy(update={"replicas": before.spec.replicas})
    if spec.template.exclusive:
        return min(spec.replicas, 1)
    sharing = members(state).get((before.stack, spec.template.pod), ())
    pod = next((each.spec.replicas for each in sharing if each.id != before.id), None)
    return kept_replicas(spec, before.spec) if pod is None else pod


def _too_old(history: History) -> Iterator[Versioned[Revision]]:
    """Yield the revisions to delete so that one more fits."""
    numbers = sorted(history)
    healthy = [number for number in numbers if history[number].value.outcome is RevisionOutcome.HEALTHY]
    for number in numbers[: max(0, len(numbers) + 1 - HISTORY_MAX)]:
        if number != max(healthy, default=0):
            yield history[number]


def noted(history: History, number: int, changes: Mapping[str, object]) -> Transaction:
    """Return the step that updates a stored revision; empty if nothing changes."""
    before = history.get(number)
    if before is None or before.value.model_copy(update=changes) == before.value:
        return Transaction((), ())
    return before.changed(**changes)


def pause(state: ClusterState, service: ServiceId, reason: str) -> Transaction:
    """Return the transaction that pauses a running rollout."""
    stored = _rollout(state, service, "pause")
    if stored.value.state is not RolloutState.RUNNING:
        raise _nothing_to(service, "pause")
    return stored.changed(f"pause the rollout of {service}", state=RolloutState.PAUSED, reason=reason)


def resume(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that resumes a paused rollout or promotes a waiting canary step."""
    stored = _rollout(state, service, "resume")
    rollout, why = stored.value, f"resume the rollout of {service}"
    if rollout.state is RolloutState.PAUSED:
        return stored.changed(why, state=RolloutState.RUNNING, reason="", judged_from=now)
    if rollout.state is RolloutState.RUNNING and rollout.step_reached_at:
        return stored.changed(why, step=rollout.step + 1, step_reached_at=0.0, judged_from=now)
    raise _nothing_to(service, "resume")


def abort(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Return the transaction that aborts an unfinished rollout and restores the last healthy revision."""
    stored = _rollout(state, service, "abort")
    if stored.value.state is RolloutState.DONE or stored.value.rollback:
        raise _nothing_to(service, "abort")
    target = state.last_healthy(service, state.services[service].value.revision)
    return _go_back(state, service, target, now, "aborted", keep_replicas=False)


def rollback(state: ClusterState, service: ServiceId, number: int | None, now: float) -> Transaction:
    """Return the transaction that rolls back to revision `number`, or to the previous healthy one if None."""
    current, history = known_service(state, service).value, history_of(state, service)
    target = state.last_healthy(service, current.revision) if number is None else _target(service, history, number)
    if target is not None and target.revision == current.revision:
        raise _refused("is-revision-already", service, f"is as in revision {target.number} already")
    return _go_back(state, service, target, now, "asked for", keep_replicas=True)


def _go_back(
    state: ClusterState, service: ServiceId, target: Revision | None, now: float, why: str, *, keep_replicas: bool
) -> Transaction:
    if target is None:
        raise _refused("no-healthy-revision", service, "has no other healthy revision on record to go back to")
    before = state.services[service]
    step = going_back(state, before, target.number, now, why, Who.PERSON, keep_replicas=keep_replicas)
    return replace(step, reason=f"{service} back to revision {target.number}: {why}")


def _target(service: ServiceId, history: History, number: int) -> Revision:
    if number not in history:
        kept = ", ".join(map(str, sorted(history))) or "none"
        raise _refused("unknown-revision", service, f"has no revision {number} on record; there is {kept}")
    return history[number].value


def _rollout(state: ClusterState, service: ServiceId, action: str) -> Versioned[Rollout]:
    current = known_service(state, service)
    stored = state.rollouts.get(service)
    if stored is None or stored.value.revision != current.value.revision:
        raise _nothing_to(service, action)
    return stored


def _nothing_to(service: ServiceId, action: str) -> Refused:
    return _refused(
        "no-rollout", service, f"has no rollout to {action}: see 'swarmlet service rollout status {service}'"
    )


def _refused(rule: str, service: ServiceId, why: str) -> Refused:
    return Refused(AdmissionRefusal(rule, SERVICES + service, f"'{service}' {why}"))
