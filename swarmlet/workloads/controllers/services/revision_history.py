"""The history of a service: what is noted down when a revision is begun, proves healthy or fails, and where to go back.

Rules: numbers rise and are never given twice while the service exists; going back to an old revision makes a new one
with the old spec, so that the history reads as what happened. Kept are the last `HISTORY_MAX`, and the last healthy one
whatever its age: without it nothing could be rolled back to. All of it goes when its service does (`collection`).

What people may do with a rollout: pause it, let it go on, take it back; and go back to any revision on record.
Each is a transaction on what was read, refused with a reason where it makes no sense. A word from somebody never
touches a task: the controllers do, at their next pass.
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
"""Revisions kept a service, besides the last healthy one: each is a whole spec, with its configs and secrets."""
BASELINE_NODES_MAX = 16
"""A service that was healthy on more nodes hardly depends on which they are."""
INSTANT_S = 0.001
"""What follows from something is dated later than that."""

History = Mapping[int, Versioned[Revision]]


def history_of(state: ClusterState, service: ServiceId) -> History:
    return state.history.get(service, {})


def before(state: ClusterState, service: Service) -> Service | None:
    """The service as its last healthy revision, where a task of that one could sit in a slot of the present one."""
    return _as(service, state.last_healthy(service.id, service.revision))


def as_it_was(state: ClusterState, service: Service, revision: RevisionHash) -> Service | None:
    """The service as an earlier revision, of which a task serves and needs a successor; None where that can't be."""
    known = (each.value for each in history_of(state, service.id).values() if each.value.revision == revision)
    found = max(known, key=lambda each: each.number, default=None)
    return _as(service, found) if revision != service.revision else None


def _as(service: Service, found: Revision | None) -> Service | None:
    if found is None or _kind(found.spec) != _kind(service.spec):
        return None
    return service.model_copy(update={"spec": found.spec, "revision": found.revision})


def _kind(spec: ServiceSpec) -> tuple[object, ...]:
    return spec.mode, spec.job is None, spec.template.pod, spec.template.exclusive


def image_digests(state: ClusterState, service: ServiceId, revision: RevisionHash) -> dict[str, str]:
    """What a revision's image is pinned to, by architecture."""
    found: dict[str, str] = {}
    for _, each in sorted(history_of(state, service).items()):
        if each.value.revision == revision:
            found = {**each.value.image_digests, **found}
    return found


def baseline(state: ClusterState, service: Service, now: float) -> RevisionBaseline:
    """Of the service's present revision, which has just become healthy."""
    tasks = (each.value for each in state.tasks_of(service.id))
    nodes = {task.node for task in tasks if task.desired is Desired.RUN and task.revision == service.revision}
    names = tuple(sorted(state.nodes[node].value.name for node in nodes if node in state.nodes))
    policy = policy_summary(state, service, now)
    return RevisionBaseline(policy=policy, nodes=names if len(names) <= BASELINE_NODES_MAX else ())


def new_rollout(state: ClusterState, service: Service, now: float, **more: Any) -> Rollout:
    """Of the service as it is to be."""
    stored = state.rollouts.get(service.id)
    before = stored.value if stored else None
    serving = NOBODY
    if before is not None and service.spec.rollout.blue_green:
        # The one revision whose tasks get all connections; nobody's where it is no single one.
        serving = before.serving or (before.revision if before.state is RolloutState.DONE else NOBODY)
    return Rollout(
        service=service.id,
        number=max((*history_of(state, service.id), before.number if before else 0)) + 1,
        revision=service.revision,
        # Later than all of its tasks, whose leader's clock may have been ahead.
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
    """Note a rollout down with its revision, close the unfinished one before it, and forget what is too old."""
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
    """The whole service becomes what it was as a revision on record (`to`: its number), by a rollout of its own.

    Raises `Refused`: what it was then may be somebody else's by now.
    """
    before, target = service.value, history_of(state, service.value.id)[to]
    stored = state.rollouts.get(before.id)
    # How many there are is no part of a version; what somebody said since the rollout began stays said.
    keeps = keep_replicas or (stored is not None and stored.value.replicas != before.spec.replicas)
    spec = target.value.spec
    spec = spec.model_copy(update={"replicas": _replicas_after(state, before, spec, keeps=keeps)})
    may_stop = spec.max_unavailable.of(spec.replicas) > 0
    if spec.keeps_writes and may_stop and before.spec.rollout.update.order is Order.STOP_FIRST:
        spec = spec.model_copy(update={"rollout": spec.rollout.stop_first()})  # written when that was no rule yet
    found = admitted(state, DesiredChange({before.id: spec}), who, now=now)
    spec = found.change.services[before.id]
    after = before.model_copy(update={"spec": spec, "revision": target.value.revision})
    reason = f"back to revision {to}: {why}"[:REASON_CHARS_MAX]
    rollout = new_rollout(state, after, now, rollback=True, undoes=before.revision, reason=reason)
    # What people take back has not failed.
    closing = RevisionOutcome.FAILED if who is Who.CLUSTER else RevisionOutcome.ABORTED
    step = begin(state, after, rollout, closing=closing, why=why)
    return Transaction((target.compare, *found.compares), (put(after.key, after), *found.operations)).plus(step)


def _replicas_after(state: ClusterState, before: Service, spec: ServiceSpec, *, keeps: bool) -> int:
    """How many tasks a service that goes back to `spec` will have, within what that allows."""
    if keeps:
        spec = spec.model_copy(update={"replicas": before.spec.replicas})
    if spec.template.exclusive:
        return min(spec.replicas, 1)
    sharing = members(state).get((before.stack, spec.template.pod), ())
    pod = next((each.spec.replicas for each in sharing if each.id != before.id), None)
    return kept_replicas(spec, before.spec) if pod is None else pod


def _too_old(history: History) -> Iterator[Versioned[Revision]]:
    """What has to go to make room for one more."""
    numbers = sorted(history)
    healthy = [number for number in numbers if history[number].value.outcome is RevisionOutcome.HEALTHY]
    for number in numbers[: max(0, len(numbers) + 1 - HISTORY_MAX)]:
        if number != max(healthy, default=0):
            yield history[number]


def noted(history: History, number: int, changes: Mapping[str, object]) -> Transaction:
    """A change of what is on record of a revision; an empty one where nothing changes."""
    before = history.get(number)
    if before is None or before.value.model_copy(update=changes) == before.value:
        return Transaction((), ())
    return before.changed(**changes)


def pause(state: ClusterState, service: ServiceId, reason: str) -> Transaction:
    stored = _rollout(state, service, "pause")
    if stored.value.state is not RolloutState.RUNNING:
        raise _nothing_to(service, "pause")
    return stored.changed(f"pause the rollout of {service}", state=RolloutState.PAUSED, reason=reason)


def resume(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Go on with a paused rollout, or from a canary step that waits for somebody."""
    stored = _rollout(state, service, "resume")
    rollout, why = stored.value, f"resume the rollout of {service}"
    if rollout.state is RolloutState.PAUSED:
        return stored.changed(why, state=RolloutState.RUNNING, reason="", judged_from=now)
    if rollout.state is RolloutState.RUNNING and rollout.step_reached_at:
        return stored.changed(why, step=rollout.step + 1, step_reached_at=0.0, judged_from=now)
    raise _nothing_to(service, "resume")


def abort(state: ClusterState, service: ServiceId, now: float) -> Transaction:
    """Take back a rollout that is not done: the whole service becomes the last healthy revision again."""
    stored = _rollout(state, service, "abort")
    if stored.value.state is RolloutState.DONE or stored.value.rollback:
        raise _nothing_to(service, "abort")
    target = state.last_healthy(service, state.services[service].value.revision)
    return _go_back(state, service, target, now, "aborted", keep_replicas=False)


def rollback(state: ClusterState, service: ServiceId, number: int | None, now: float) -> Transaction:
    """Go back to a revision on record, whatever became of it; None: to the last healthy one before the present."""
    found, history = known_service(state, service).value, history_of(state, service)
    target = state.last_healthy(service, found.revision) if number is None else _target(service, history, number)
    if target is not None and target.revision == found.revision:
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


def _rollout(state: ClusterState, service: ServiceId, what: str) -> Versioned[Rollout]:
    found = known_service(state, service)
    stored = state.rollouts.get(service)
    if stored is None or stored.value.revision != found.value.revision:
        raise _nothing_to(service, what)
    return stored


def _nothing_to(service: ServiceId, what: str) -> Refused:
    return _refused("no-rollout", service, f"has no rollout to {what}: see 'swarmlet service rollout status {service}'")


def _refused(rule: str, service: ServiceId, why: str) -> Refused:
    return Refused(AdmissionRefusal(rule, SERVICES + service, f"'{service}' {why}"))
