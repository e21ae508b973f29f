"""Incremental reconciliation: each pass revisits only the services affected by changes since the last one.

The result for a service depends on its own objects, its tasks and their statuses, its dependencies and the nodes. It is
cached until one of these changes or the service's timer (alarm) fires.

- A service is revisited after any write, successful or not. Exclusive services are always revisited, because their
  leases change without an event.
- A service without capacity is revisited when a task is placed or stopped, any service's desired state changes, a
  node's failed image pulls change, another service is due by a write or timer, and every `ROOM_AGAIN_S`.
- A pass that places or stops a task also covers all services that wait for capacity, by priority.
- Services that share a pod are reconciled together.
- Node changes, cluster settings and preemption need a full pass. One also runs every `WHOLE_EVERY_S`.

An incremental pass gives the same result as a full one; simulation tests compare them after every step. Only the expiry
of a node's penalty (see `ROOM_AGAIN_S`) may be noticed later.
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
"""Retry interval for unplaced tasks: penalties for failed pulls and flapping expire without an event."""


class _Bonds(Struct, frozen=True):
    """Relations between services, derived from their specs."""

    dependents: dict[ServiceId, set[ServiceId]]
    """The services that depend on each service."""
    in_pods: frozenset[ServiceId]
    exclusive: frozenset[ServiceId]
    held: frozenset[ServiceId]
    """Services pinned by their data."""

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
    """The state cached from one pass to the next."""

    situation: Situation
    view: ClusterView
    allocations: Allocations
    bonds: _Bonds
    revision: int
    """The store revision that the cache reflects."""
    whole_at: float
    room_at: float
    """When the services that wait for capacity are retried."""
    collected_at: int = 0
    """The last store revision at which there was no garbage to collect."""
    restless: frozenset[ServiceId] = frozenset()
    """Services that the last pass wrote to or failed to reconcile."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    wanting: frozenset[ServiceId] = frozenset()

    @property
    def in_pods(self) -> frozenset[ServiceId]:
        """Services that share a pod, or have tasks that do."""
        return self.bonds.in_pods | self.view.in_pods

    def with_their_pods(self, services: frozenset[ServiceId]) -> frozenset[ServiceId]:
        return services if services.isdisjoint(self.in_pods) else services | self.in_pods

    def note(self, outcome: Outcome, decided: Decisions) -> None:
        self.restless, self.problems = frozenset(outcome.of_services), outcome.problems
        self.collected_at = self.collected_at if outcome.others else self.revision
        self.wanting = (self.wanting - decided.asked) | decided.wanting


class Passes:
    """An incremental reconciler that caches results between the passes of one leader term."""

    def __init__(self) -> None:
        self._dirty = DirtySets()
        self._kept: _Kept | None = None

    def next(self, situation: Situation) -> Outcome:
        """Run an incremental pass if possible, otherwise a full one. Raises `ServiceFault`."""
        return self.part(situation) or self.whole(situation)

    def whole(self, situation: Situation) -> Outcome:
        """Run a full pass after `part` returned None. Given a copy of the state, this may run in a thread."""
        allocations = Allocations()
        outcome, view, decided = whole_pass(situation, allocations)
        if view is None or decided is None or outcome.of_nodes:
            return outcome  # node updates affect all services, so cache nothing yet
        now, state = situation.now, situation.state
        allocations.ledger(view)  # warm the cache, so the next placement need not build the whole ledger
        kept = _Kept(
            situation, view, allocations, _Bonds.of(state), state.revision, now + WHOLE_EVERY_S, now + ROOM_AGAIN_S
        )
        kept.note(outcome, decided)
        self._kept = kept
        return outcome

    def part(self, situation: Situation) -> Outcome | None:
        """Reconcile only the services affected by changes. Return None if a full pass is needed."""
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
    """Return whether nothing has changed that affects all services."""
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
    """Update the cached view and return the services to reconcile, or None for all."""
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
    """Return whether the node's cached images or volumes have changed."""
    known = view.nodes.get(node.id)
    return known is not None and known.observed is not None and known.observed.facts is not node.facts


def _misses_other_images(view: ClusterView, node: ObservedNode, now: float) -> bool:
    known = view.nodes.get(node.id)
    before = known.observed if known else None
    return before is not None and images_missed(before, view.now) != images_missed(node, now)


def _room(view: ClusterView, services: Iterable[ServiceId]) -> list[tuple[object, ...]]:
    """Return a fingerprint of how the services' tasks affect node capacity and spreading."""
    return [
        (each.id, each.runs, bool(each.eviction_reason), each.standing is Standing.ENDED, takes_nothing(view, each))
        for id_ in sorted(services)
        for each in (*view.tasks_of(id_), *view.run_tasks_of(id_))
    ]
