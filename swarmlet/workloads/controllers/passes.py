"""The leader's passes, one after the other: each costs what changed since the one before.

What a whole pass says of a service follows from the service's own objects, its tasks and what nodes say of them, the
services that it depends on, and the nodes. So what was said is kept until one of these changes, or until its alarm, the
moment from which on time alone may change it. Rules:

- A service that had something written is due again, whatever became of that. So is one that is exclusive, since its
  leases change without a word.
- A service that found no room is due whenever the answer may be another: a task took or left room, agreed state of any
  service changed (and with it who could give way), a node misses other images, another service is due by a write or by
  its alarm (a silent task may count as gone by now), and every `ROOM_AGAIN_S`.
- A pass that places or stops a task also decides about all services that want room, the important first.
- Services that share pods are decided about together.
- What concerns all services is answered by a whole pass: a change of nodes or of the cluster's settings, and somebody
  who is to give way. So is everything each `WHOLE_EVERY_S`, so that nothing lingers.

An outcome is what a whole pass would say, whatever was kept: the tests compare the two after every step of their
simulations. Only the end of a node's bad record (see `ROOM_AGAIN_S`) may be noticed later. Decision record 0099.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct, field

from swarmlet.model.dirty import Dirty, DirtySets
from swarmlet.model.ids import ServiceId, service_id
from swarmlet.model.observed import ObservedNode, ServiceProblem
from swarmlet.model.spec import Mode
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.changes.clocks import is_any_ahead
from swarmlet.workloads.controllers.isolation import NeedsWholePass, ServiceFault
from swarmlet.workloads.controllers.nodes.records import images_missed
from swarmlet.workloads.controllers.outcome import Decisions, Outcome, Situation, legible
from swarmlet.workloads.controllers.placement.allocations import Allocations, takes_nothing
from swarmlet.workloads.controllers.reconcile import decide, outcome_of, whole_pass
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing
from swarmlet.workloads.controllers.view.pods import held_by_data, members, sharing_with, stand_together

WHOLE_EVERY_S = 60.0
ROOM_AGAIN_S = 5.0
"""Nodes that could not get an image, or fell of late, count as other nodes after a while."""


class _Bonds(Struct, frozen=True):
    """What ties services to each other, by their specifications."""

    dependents: dict[ServiceId, set[ServiceId]]
    """Who waits for a service."""
    in_pods: frozenset[ServiceId]
    exclusive: frozenset[ServiceId]
    held: frozenset[ServiceId]
    """Whose tasks stay where their data is."""

    @classmethod
    def of(cls, state: ClusterState) -> "_Bonds":
        dependents: dict[ServiceId, set[ServiceId]] = {}
        for id_, each in state.services.items():
            for name in each.value.spec.depends_on:
                dependents.setdefault(service_id(each.value.stack, name), set()).add(id_)
        return cls(
            dependents,
            frozenset(each.id for sharing in members(state).values() for each in sharing),
            frozenset(id_ for id_, each in state.services.items() if each.value.spec.template.exclusive),
            held_by_data(state),
        )


class _Kept(Struct):
    """From one pass to the next."""

    situation: Situation
    view: ClusterView
    allocations: Allocations
    bonds: _Bonds
    revision: int
    """Of the state."""
    whole_at: float
    room_at: float
    """When all services that want room are due again."""
    collected_at: int = 0
    """Revision of the state in which nothing had lost its owner."""
    restless: frozenset[ServiceId] = frozenset()
    """Those that had something written, or about which nothing could be decided."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    wanting: frozenset[ServiceId] = frozenset()

    @property
    def in_pods(self) -> frozenset[ServiceId]:
        """Those that share pods, or have tasks that do."""
        return self.bonds.in_pods | self.view.in_pods

    def with_their_pods(self, services: frozenset[ServiceId]) -> frozenset[ServiceId]:
        return services if services.isdisjoint(self.in_pods) else services | self.in_pods

    def note(self, outcome: Outcome, decided: Decisions) -> None:
        self.restless, self.problems = frozenset(outcome.of_services), outcome.problems
        self.collected_at = self.collected_at if outcome.others else self.revision
        self.wanting = (self.wanting - decided.asked) | decided.wanting


class Passes:
    """Of one leader's time in office."""

    def __init__(self) -> None:
        self._dirty = DirtySets()
        self._kept: _Kept | None = None

    def next(self, situation: Situation) -> Outcome:
        """Raises `ServiceFault`; then nothing is kept."""
        return self.part(situation) or self.whole(situation)

    def whole(self, situation: Situation) -> Outcome:
        """After `part` has said None. The state may be a copy of the one that it saw, so this may run in a thread."""
        allocations = Allocations()
        outcome, view, decided = whole_pass(situation, allocations)
        if view is None or decided is None or outcome.of_nodes:
            return outcome  # this has consequences for all, and they are not known yet
        now, state = situation.now, situation.state
        allocations.ledger(view)  # so that the next one who needs it does not have to wait for all of it
        kept = _Kept(
            situation, view, allocations, _Bonds.of(state), state.revision, now + WHOLE_EVERY_S, now + ROOM_AGAIN_S
        )
        kept.note(outcome, decided)
        self._kept = kept
        return outcome

    def part(self, situation: Situation) -> Outcome | None:
        """Decides about those services of which something else may be said than before; None where that won't do."""
        situation = legible(situation)
        dirty = self._dirty.take(situation.state, situation.observed)
        kept, self._kept = self._kept, None
        due = _due(kept, situation, dirty) if kept is not None and _is_alike(kept, situation, dirty) else None
        if kept is None or due is None:
            return None
        try:
            decided = decide(kept.view, kept.allocations, due, competing=kept.wanting | kept.in_pods)
            collects = kept.collected_at != situation.state.revision
            outcome = outcome_of(situation, kept.view, decided, kept.problems, collects=collects)
        except NeedsWholePass:
            return None
        except ServiceFault:
            kept.restless |= due
            self._kept = kept
            raise
        kept.note(outcome, decided)
        self._kept = kept
        return outcome


def _is_alike(kept: _Kept, now: Situation, dirty: Dirty) -> bool:
    """Whether nothing has changed that concerns all services."""
    before = kept.situation
    if dirty.cluster or dirty.nodes:
        return False
    if (now.gone, now.hosts_there, now.voters) != (before.gone, before.hosts_there, before.voters):
        return False
    if now.leapt_at != before.leapt_at:
        return False
    if now.settings != before.settings or (now.listening_since is None) != (before.listening_since is None):
        return False
    return before.now <= now.now < min(kept.whole_at, kept.view.alarms.get(None, kept.whole_at))


def _due(kept: _Kept, situation: Situation, dirty: Dirty) -> frozenset[ServiceId] | None:
    """Brings the view up to date. The services that are to be decided about; None where these are all."""
    view, state, now = kept.view, situation.state, situation.now
    may_fit_now = False
    if state.revision != kept.revision:
        bonds = _Bonds.of(state)
        if bonds.held != kept.bonds.held or is_any_ahead(state, dirty.services, now):
            return None
        may_fit_now = bool(dirty.services)
        kept.bonds, kept.revision = bonds, state.revision
    kept.situation = situation
    heard_of = {id_: situation.observed.nodes[id_] for id_ in dirty.heard_of}
    aside = sharing_with(state, situation.aside)
    may_fit_now |= aside != view.aside
    changed = dirty.services | kept.bonds.exclusive | (aside ^ view.aside)
    if any(_cache_changed(view, node) for node in heard_of.values()):
        changed |= view.lacking_images
        may_fit_now = True
    may_fit_now |= bool(kept.wanting) and any(_misses_other_images(view, node, now) for node in heard_of.values())
    changed = kept.with_their_pods(changed)
    room = _room(view, changed) if kept.wanting else None

    view.state, view.now, view.aside = state, now, aside
    view.hear_of(heard_of)
    view.refresh(changed, situation.observed, situation.leases)
    if not changed.isdisjoint(kept.in_pods):
        view.pods = stand_together(state, view.tasks, aside)

    again = kept.restless | {id_ for id_, at in view.alarms.items() if id_ is not None and at <= now}
    due = changed | again
    due |= {id_ for service in dirty.services for id_ in kept.bonds.dependents.get(service, ())}
    if (unfinished := frozenset(view.drained_from())) != view.unfinished_drains:
        view.unfinished_drains = unfinished
        due |= {id_ for id_, each in state.services.items() if each.value.spec.mode is Mode.GLOBAL}
    if kept.wanting and (now >= kept.room_at or may_fit_now or again or _room(view, changed) != room):
        kept.room_at = now + ROOM_AGAIN_S
        due |= kept.wanting
    return kept.with_their_pods(due)


def _cache_changed(view: ClusterView, node: ObservedNode) -> bool:
    """Whether it has other images or volumes now."""
    known = view.nodes.get(node.id)
    return known is not None and known.observed is not None and known.observed.facts is not node.facts


def _misses_other_images(view: ClusterView, node: ObservedNode, now: float) -> bool:
    known = view.nodes.get(node.id)
    before = known.observed if known else None
    return before is not None and images_missed(before, view.now) != images_missed(node, now)


def _room(view: ClusterView, services: Iterable[ServiceId]) -> list[tuple[object, ...]]:
    """What the tasks of these services take of their nodes, and what counts of them in the spread."""
    return [
        (each.id, each.runs, bool(each.eviction_reason), each.standing is Standing.ENDED, takes_nothing(view, each))
        for id_ in sorted(services)
        for each in (*view.tasks_of(id_), *view.run_tasks_of(id_))
    ]
