"""Incremental reconciliation: each pass revisits only the services affected by changes since the last one.

The result for a service depends on its own objects, its tasks and their statuses, its dependencies and the nodes. It is
cached until one of these changes or the service's timer (alarm) fires.

- A service is revisited after any write, successful or not. Services with leased tasks are always revisited, because
  leases change without an event.
- A service without capacity is revisited when a task is placed or stopped, any service's desired state changes, a
  node's failed image pulls change, another service is due by a write or timer, and every `CAPACITY_RETRY_S`.
- A pass that places or stops a task also covers all services that wait for capacity, by priority.
- Services that share a pod are reconciled together.
- Changes to nodes, cluster settings, volumes, their operations or their users need a full pass, and so does preemption.
  One also runs every `FULL_PASS_INTERVAL_S`.

An incremental pass gives the same result as a full one; simulation tests compare them after every step. Only the expiry
of a node's penalty (see `CAPACITY_RETRY_S`) may be noticed later.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct, field

from swarmlet.model.change_tracking import ChangeTracker, StateChanges
from swarmlet.model.ids import ServiceId, service_id, stack_of
from swarmlet.model.observed import ObservedNode, ServiceProblem
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.changes.clock_skew import has_future_timestamps
from swarmlet.workloads.controllers.isolation import NeedsFullPass, ServiceFault
from swarmlet.workloads.controllers.nodes.records import failed_image_pulls
from swarmlet.workloads.controllers.outcome import (
    ReconcileInput,
    ReconcileResult,
    ServiceDecisions,
    quarantine_unreadable,
)
from swarmlet.workloads.controllers.placement.allocations import Allocations, holds_no_resources
from swarmlet.workloads.controllers.reconcile import build_reconcile_result, plan_and_place_services, run_full_pass
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import (
    group_pod_tasks,
    include_pod_members,
    services_by_pod,
)
from swarmlet.workloads.controllers.view.task import TaskReadiness
from swarmlet.workloads.controllers.view.volumes import VolumeRelations

FULL_PASS_INTERVAL_S = 60.0
CAPACITY_RETRY_S = 5.0
"""Retry interval for unplaced tasks: penalties for failed pulls and flapping expire without an event."""


class _ServiceRelations(Struct, frozen=True):
    """Relations between services, derived from their specs."""

    dependents: dict[ServiceId, set[ServiceId]]
    """The services that depend on each service directly."""
    in_pods: frozenset[ServiceId]
    ever_stopped: frozenset[ServiceId]
    """The services that may wait for their dependents to stop."""
    revisions: dict[ServiceId, int]
    """The store revision of each service, to detect that a spec has changed."""

    @classmethod
    def of(cls, state: ClusterState) -> "_ServiceRelations":
        dependents: dict[ServiceId, set[ServiceId]] = {}
        ever_stopped = set()
        revisions = {}
        for id_, stored in state.services.items():
            service = stored.value
            revisions[id_] = stored.revision
            if service.incarnation:  # each stop or restart raises it
                ever_stopped.add(id_)
            for name in service.spec.depends_on:
                dependency = service_id(service.stack, name)
                dependents.setdefault(dependency, set()).add(id_)

        in_pods: set[ServiceId] = set()
        for members in services_by_pod(state).values():
            in_pods.update(member.id for member in members)
        return cls(dependents, frozenset(in_pods), frozenset(ever_stopped), revisions)

    def find_dependents(self, services: Iterable[ServiceId]) -> set[ServiceId]:
        """Return the services that depend on any of these, directly or indirectly."""
        dependents: set[ServiceId] = set()
        pending = list(services)
        while pending:  # this ends, because each dependent is added only once
            service = pending.pop()
            new_dependents = self.dependents.get(service, set()) - dependents
            dependents |= new_dependents
            pending += new_dependents
        return dependents


class _PassCache(Struct):
    """The state cached from one reconcile pass to the next."""

    inputs: ReconcileInput
    view: ClusterView
    allocations: Allocations
    relations: _ServiceRelations
    revision: int
    """The store revision that the cache reflects."""
    next_full_pass_at: float
    capacity_retry_at: float
    """When the services that wait for capacity are retried."""
    collected_at: int = 0
    """The last store revision at which there was no garbage to collect."""
    revisit: frozenset[ServiceId] = frozenset()
    """Services that the last pass wrote to or failed to reconcile."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    awaiting_capacity: frozenset[ServiceId] = frozenset()

    @property
    def in_pods(self) -> frozenset[ServiceId]:
        """Services that share a pod, or have tasks that do."""
        return self.relations.in_pods | self.view.in_pods

    def with_their_pods(self, services: frozenset[ServiceId]) -> frozenset[ServiceId]:
        """Return the services, and if any of them is in a pod, all services that are in pods."""
        if services.isdisjoint(self.in_pods):
            return services
        return services | self.in_pods

    def record(self, result: ReconcileResult, decisions: ServiceDecisions) -> None:
        """Remember what a finished pass leaves for the next one to do."""
        # A write may fail without any event, so every service that was written to is checked again.
        self.revisit = frozenset(result.service_transactions)
        self.problems = result.problems
        if not result.others:
            self.collected_at = self.revision
        # The services that the pass did not cover are still waiting.
        still_waiting = self.awaiting_capacity - decisions.asked
        self.awaiting_capacity = still_waiting | decisions.requesting_capacity


class IncrementalReconciler:
    """An incremental reconciler that caches results between the passes of one leader term."""

    def __init__(self) -> None:
        self._change_tracker = ChangeTracker()
        self._cache: _PassCache | None = None

    def run_pass(self, inputs: ReconcileInput) -> ReconcileResult:
        """Run an incremental reconcile pass if possible, otherwise a full one. Raises `ServiceFault`."""
        return self.try_incremental_pass(inputs) or self.run_full_pass(inputs)

    def run_full_pass(self, inputs: ReconcileInput) -> ReconcileResult:
        """Run a full reconcile pass after `try_incremental_pass` returned None.

        Given a copy of the state, this may run in a thread.
        """
        allocations = Allocations()
        result, view, decisions = run_full_pass(inputs, allocations)
        if view is None or decisions is None or result.node_transactions:
            return result  # node updates affect all services, so cache nothing yet

        # Warm the cache of allocations, so that the next placement need not build the whole ledger.
        allocations.build_cluster_capacity(view)
        cache = _PassCache(
            inputs=inputs,
            view=view,
            allocations=allocations,
            relations=_ServiceRelations.of(inputs.state),
            revision=inputs.state.revision,
            next_full_pass_at=inputs.now + FULL_PASS_INTERVAL_S,
            capacity_retry_at=inputs.now + CAPACITY_RETRY_S,
        )
        cache.record(result, decisions)
        self._cache = cache
        return result

    def try_incremental_pass(self, inputs: ReconcileInput) -> ReconcileResult | None:
        """Reconcile only the services affected by changes. Return None if a full reconcile pass is needed."""
        inputs = quarantine_unreadable(inputs)
        changes = self._change_tracker.pop_changes(inputs.state, inputs.observed)

        # The cache is updated in place. Take it out meanwhile, so that an early exit cannot leave it half updated.
        cache = self._cache
        self._cache = None
        if cache is None or not _is_cache_valid(cache, inputs, changes):
            return None
        due_services = _find_due_services(cache, inputs, changes)
        if due_services is None:
            return None

        competing = cache.awaiting_capacity | cache.in_pods
        may_have_garbage = cache.collected_at != inputs.state.revision
        try:
            decisions = plan_and_place_services(cache.view, cache.allocations, due_services, competing)
            result = build_reconcile_result(inputs, cache.view, decisions, cache.problems, collects=may_have_garbage)
        except NeedsFullPass:
            return None
        except ServiceFault:
            # The caller repeats the pass without the faulty service. The changes are consumed, so keep their effect.
            cache.revisit |= due_services
            self._cache = cache
            raise
        cache.record(result, decisions)
        self._cache = cache
        return result


def _is_cache_valid(cache: _PassCache, inputs: ReconcileInput, changes: StateChanges) -> bool:
    """Return whether nothing has changed that affects all services."""
    previous = cache.inputs
    if changes.cluster or changes.nodes or inputs.settings != previous.settings:
        return False

    # These inputs decide the nodes' statuses and roles.
    if inputs.gone != previous.gone or inputs.hosts_without_agent != previous.hosts_without_agent:
        return False
    if inputs.voters != previous.voters:
        return False
    if (inputs.listening_since is None) != (previous.listening_since is None):
        return False

    # The cached timers mean nothing once the clock has jumped or gone backwards.
    if inputs.clock_jumped_at != previous.clock_jumped_at or inputs.now < previous.now:
        return False

    # A timer that belongs to no service, such as a drain's deadline, concerns all of them.
    cluster_timer_at = cache.view.wake_times.get(None, cache.next_full_pass_at)
    return inputs.now < min(cache.next_full_pass_at, cluster_timer_at)


def _find_due_services(cache: _PassCache, inputs: ReconcileInput, changes: StateChanges) -> frozenset[ServiceId] | None:
    """Update the cached view and return the services to reconcile, or None for all."""
    view = cache.view
    state = inputs.state
    has_new_commits = state.revision != cache.revision
    if has_new_commits and not _try_update_relations(cache, inputs, changes):
        return None
    cache.inputs = inputs

    # Find the services whose task records are outdated. Leases change without an event, so those tasks always are.
    updated_nodes = {id_: inputs.observed.nodes[id_] for id_ in changes.updated_nodes}
    quarantined = include_pod_members(state, inputs.aside)
    changed_services = changes.services | view.with_leases | (quarantined ^ view.aside)
    have_images_changed = any(_images_changed(view, node) for node in updated_nodes.values())
    if have_images_changed:
        changed_services |= view.lacking_images
    for node in updated_nodes.values():
        if _pulls_changed(view, node):
            changed_services |= {task.service for task in state.tasks_on(node.id)}
    changed_services = cache.with_their_pods(changed_services)

    # Before the view is overwritten, check whether a task that did not fit might fit now.
    has_desired_state_changed = has_new_commits and bool(changes.services)
    may_fit_now = has_desired_state_changed or quarantined != view.aside or have_images_changed
    capacity_before = None
    if cache.awaiting_capacity:
        may_fit_now |= any(_failed_pulls_changed(view, node, inputs.now) for node in updated_nodes.values())
        capacity_before = _capacity_fingerprint(view, changed_services)

    view.state = state
    view.now = inputs.now
    view.aside = quarantined
    view.update_observed_nodes(updated_nodes)
    view.refresh_tasks(changed_services, inputs.observed, inputs.leases)
    if not changed_services.isdisjoint(cache.in_pods):
        view.pods = group_pod_tasks(state, view.tasks, quarantined)

    # Services are also due after the last pass's writes, when their timer fires, or because of another service.
    timer_fired = {id_ for id_, wake_at in view.wake_times.items() if id_ is not None and wake_at <= inputs.now}
    revisited_services = cache.revisit | timer_fired
    due_services = changed_services | revisited_services
    due_services |= _find_indirectly_affected(cache, changes, changed_services)

    if cache.awaiting_capacity:
        is_retry_due = inputs.now >= cache.capacity_retry_at or may_fit_now or bool(revisited_services)
        if is_retry_due or _capacity_fingerprint(view, changed_services) != capacity_before:
            cache.capacity_retry_at = inputs.now + CAPACITY_RETRY_S
            due_services |= cache.awaiting_capacity
    return cache.with_their_pods(due_services)


def _try_update_relations(cache: _PassCache, inputs: ReconcileInput, changes: StateChanges) -> bool:
    """Bring the cached relations up to the store's revision. Return False if the commits need a full pass."""
    state = inputs.state
    relations = _ServiceRelations.of(state)
    if has_future_timestamps(state, changes.services, inputs.now):
        return False  # only a full pass repairs them

    if relations.revisions != cache.relations.revisions:
        # A service that starts or stops using a volume changes the placement groups of other services.
        old_volumes = cache.view.volumes
        new_volumes = VolumeRelations.of(state)
        cache.view.volumes = new_volumes
        if old_volumes.usage.claims != new_volumes.usage.claims or old_volumes.pinned != new_volumes.pinned:
            return False

    cache.relations = relations
    cache.revision = state.revision
    return True


def _find_indirectly_affected(
    cache: _PassCache, changes: StateChanges, changed_services: Iterable[ServiceId]
) -> set[ServiceId]:
    """Return the services that may be waiting for a changed one, and update the view's unfinished drains."""
    # A service starts after its dependencies.
    affected = cache.relations.find_dependents(changes.services)

    # A service stops after its dependents, which are in the same stack.
    changed_stacks = set(map(stack_of, changed_services))
    affected |= {id_ for id_ in cache.relations.ever_stopped if stack_of(id_) in changed_stacks}

    # Global services leave a draining node last.
    view = cache.view
    unfinished_drains = frozenset(view.nodes_still_draining())
    if unfinished_drains != view.unfinished_drains:
        view.unfinished_drains = unfinished_drains
        affected |= {id_ for id_, stored in view.state.services.items() if stored.value.spec.mode is ServiceMode.GLOBAL}
    return affected


def _previous_report(view: ClusterView, node: ObservedNode) -> ObservedNode | None:
    """Return the node's observed state as of the previous pass."""
    record = view.nodes.get(node.id)
    return record.observed if record else None


def _images_changed(view: ClusterView, node: ObservedNode) -> bool:
    """Return whether the node's cached images have changed."""
    # A change to any other fact causes a full pass, so new facts can differ only in their images.
    previous = _previous_report(view, node)
    return previous is not None and previous.facts is not node.facts


def _pulls_changed(view: ClusterView, node: ObservedNode) -> bool:
    """Return whether a pull has begun or ended on the node."""
    previous = _previous_report(view, node)
    if previous and previous.pulls.keys() != node.pulls.keys():
        return True
    old_prepulls = previous.facts.prepulls if previous and previous.facts else None
    new_prepulls = node.facts.prepulls if node.facts else None
    return old_prepulls != new_prepulls


def _failed_pulls_changed(view: ClusterView, node: ObservedNode, now: float) -> bool:
    """Return whether the images for which the scheduler avoids the node have changed."""
    previous = _previous_report(view, node)
    return previous is not None and failed_image_pulls(previous, view.now) != failed_image_pulls(node, now)


def _capacity_fingerprint(view: ClusterView, services: Iterable[ServiceId]) -> list[tuple[object, ...]]:
    """Return a fingerprint of how the services' tasks affect node capacity and spreading."""
    fingerprint: list[tuple[object, ...]] = []
    for service in sorted(services):
        for record in (*view.tasks_of(service), *view.run_tasks_of(service)):
            is_evicted = bool(record.eviction_reason)
            has_ended = record.readiness is TaskReadiness.ENDED
            fingerprint.append((record.id, record.should_run, is_evicted, has_ended, holds_no_resources(view, record)))
    return fingerprint
