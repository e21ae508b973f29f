"""Incremental reconciliation: each pass revisits only the services affected by changes since the last one.

The result for a service depends on its own objects, its tasks and their statuses, its dependencies and the nodes. It is
cached until one of these changes or the service's timer fires.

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
"""The longest time between two full passes, which reconcile every service and rebuild the cache."""
CAPACITY_RETRY_S = 5.0
"""How often placement is retried for tasks that found no node.

The scheduler avoids a node for a while after a failed image pull or repeated outages. No event marks the end of that
period, so it has to be polled.
"""


class _ServiceRelations(Struct, frozen=True):
    """The relations between services through which a change to one service can affect another."""

    dependents: dict[ServiceId, set[ServiceId]]
    """For each service, the services that list it in their `depends_on`."""
    services_in_pods: frozenset[ServiceId]
    """The services that belong to a pod, whose tasks share a network namespace and must run on one node."""
    stopped_or_restarted: frozenset[ServiceId]
    """The services that a user has ever stopped or restarted. Only they may be waiting for their dependents to stop."""
    revisions: dict[ServiceId, int]
    """The store revision of each service, to detect that a spec has changed."""

    @classmethod
    def of(cls, state: ClusterState) -> "_ServiceRelations":
        """Derive the relations from the stored services."""
        dependents: dict[ServiceId, set[ServiceId]] = {}
        stopped_or_restarted = set()
        revisions = {}
        for id_, stored in state.services.items():
            service = stored.value
            revisions[id_] = stored.revision
            # `incarnation` starts at 0, and each stop or restart of the service increments it.
            if service.incarnation:
                stopped_or_restarted.add(id_)
            for name in service.spec.depends_on:
                dependency = service_id(service.stack, name)
                dependents.setdefault(dependency, set()).add(id_)

        services_in_pods: set[ServiceId] = set()
        for members in services_by_pod(state).values():
            services_in_pods.update(member.id for member in members)
        return cls(dependents, frozenset(services_in_pods), frozenset(stopped_or_restarted), revisions)

    def find_dependents(self, services: Iterable[ServiceId]) -> set[ServiceId]:
        """Return the services that depend on any of these, directly or indirectly."""
        dependents: set[ServiceId] = set()
        pending = list(services)
        # The loop ends even with a dependency cycle, because each service is queued only once.
        while pending:
            service = pending.pop()
            new_dependents = self.dependents.get(service, set()) - dependents
            dependents |= new_dependents
            pending += new_dependents
        return dependents


class _PassCache(Struct):
    """The state cached from one reconcile pass to the next."""

    inputs: ReconcileInput
    """The inputs of the previous pass, against which the new ones are compared."""
    view: ClusterView
    """The indexed nodes and tasks, which each pass updates in place."""
    allocations: Allocations
    """The resources that each task occupies on its node."""
    relations: _ServiceRelations
    revision: int
    """The store revision that the cache reflects."""
    next_full_pass_at: float
    capacity_retry_at: float
    """When placement is next retried for the services in `awaiting_capacity`."""
    garbage_free_revision: int = 0
    """The last store revision at which a pass found nothing to clean up. Cleanup is skipped until the next commit."""
    services_to_revisit: frozenset[ServiceId] = frozenset()
    """Services that the next pass must reconcile again, because the last one wrote, deferred or was aborted."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    """Why each service has not reached its desired state, as of the last pass that reconciled it."""
    awaiting_capacity: frozenset[ServiceId] = frozenset()
    """Services that needed a node for a new task when they were last reconciled."""

    @property
    def services_in_pods(self) -> frozenset[ServiceId]:
        """The services that belong to a pod, either by their current spec or through a task of an older revision."""
        return self.relations.services_in_pods | self.view.services_in_pods

    def add_pod_services(self, services: frozenset[ServiceId]) -> frozenset[ServiceId]:
        """Return `services`, plus the services of all pods if any of them is in a pod.

        A pod's services must be reconciled together. For simplicity, this does not tell one pod from another.
        """
        if services.isdisjoint(self.services_in_pods):
            return services
        return services | self.services_in_pods

    def record_pass(self, result: ReconcileResult, decisions: ServiceDecisions) -> None:
        """Update the cache with the outcome of a finished pass."""
        # A proposed transaction may be rejected, which leaves no change for the next pass to detect. So every service
        # with a transaction is reconciled again. So is one with a deferred stop, since other stops may wait for it.
        self.services_to_revisit = frozenset(result.service_transactions) | decisions.deferring_stops
        self.problems = result.problems
        # Garbage collection is among the independent transactions, so without any there was nothing to clean up.
        if not result.independent_transactions:
            self.garbage_free_revision = self.revision
        # A service that this pass did not reconcile is still waiting for capacity if it was before.
        still_waiting = self.awaiting_capacity - decisions.covered_services
        self.awaiting_capacity = still_waiting | decisions.requesting_capacity


class IncrementalReconciler:
    """A reconciler that caches each pass's state, so that the next pass handles only the services that changed.

    Call `try_incremental_pass` first, and `run_full_pass` if that returns None. An instance lasts one leader term.
    """

    def __init__(self) -> None:
        self._change_tracker = ChangeTracker()
        self._cache: _PassCache | None = None

    def run_full_pass(self, inputs: ReconcileInput) -> ReconcileResult:
        """Reconcile all services and rebuild the cache. Call this after `try_incremental_pass` has returned None.

        It may run in a worker thread if `inputs.state` is a copy that nothing else modifies.
        """
        allocations = Allocations()
        result, view, decisions = run_full_pass(inputs, allocations)
        if view is None or decisions is None:
            return result  # the pass only repaired timestamps, and has computed nothing to cache
        if result.node_transactions:
            return result  # a changed node forces another full pass, so a cache would not be used

        # Compute the free capacity only for a side effect: `allocations` then caches each node's reserved resources,
        # so that the next incremental pass need not add them up for the whole cluster.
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
        cache.record_pass(result, decisions)
        self._cache = cache
        return result

    def try_incremental_pass(self, inputs: ReconcileInput) -> ReconcileResult | None:
        """Reconcile only the services affected by changes. Return None if a full reconcile pass is needed."""
        inputs = quarantine_unreadable(inputs)  # skips the services that only a newer version can decode
        changes = self._change_tracker.pop_changes(inputs.state, inputs.observed)

        # This pass modifies the cache in place. Detach it now and store it again only when it is consistent, so that an
        # early return or an unexpected exception leads to a full pass instead of a half-updated cache.
        cache = self._cache
        self._cache = None
        if cache is None or not _is_cache_valid(cache, inputs, changes):
            return None
        due_services = _find_due_services(cache, inputs, changes)  # the services that this pass must reconcile
        if due_services is None:
            return None

        # If the due services start or stop tasks, the pass also covers the services that compete for the capacity:
        # those that wait for a node, and pods, which reserve room for their missing members.
        competing_services = cache.awaiting_capacity | cache.services_in_pods
        # Only a commit can create garbage, so look for it only if there was one since the last search found none.
        may_have_garbage = cache.garbage_free_revision != inputs.state.revision
        try:
            decisions = plan_and_place_services(cache.view, cache.allocations, due_services, competing_services)
            result = build_reconcile_result(
                inputs, cache.view, decisions, cache.problems, check_stored_objects=may_have_garbage
            )
        except NeedsFullPass:
            return None  # other services turned out to be affected, as by preemption
        except ServiceFault:
            # Reconciling one service raised an exception, and the caller will repeat the pass without that service. The
            # change tracker will not report the same changes again, so remember which services were due.
            cache.services_to_revisit |= due_services
            self._cache = cache
            raise
        cache.record_pass(result, decisions)
        self._cache = cache
        return result


def _is_cache_valid(cache: _PassCache, inputs: ReconcileInput, changes: StateChanges) -> bool:
    """Return whether an incremental pass is possible, which requires that no cluster-wide input has changed."""
    previous = cache.inputs
    has_shared_state_changed = changes.cluster or changes.nodes
    if has_shared_state_changed or inputs.settings != previous.settings:
        return False

    # Failure reports and Raft membership determine the nodes' statuses and roles, on which every service depends.
    if inputs.failed_nodes != previous.failed_nodes or inputs.hosts_without_agent != previous.hosts_without_agent:
        return False
    if inputs.voters != previous.voters:
        return False
    # Once the leader receives gossip, nodes that it has never heard from start to time out.
    receives_gossip = inputs.listening_since is not None
    received_gossip_before = previous.listening_since is not None
    if receives_gossip != received_gossip_before:
        return False

    # The cached wake-up times are wall-clock times, which are wrong after the clock has jumped or gone backwards.
    if inputs.clock_jumped_at != previous.clock_jumped_at or inputs.now < previous.now:
        return False

    # The timer under the key None belongs to no single service. It marks an event such as the deadline of a node's
    # drain, which can affect any service.
    cluster_timer_at = cache.view.wake_times.get(None, cache.next_full_pass_at)
    return inputs.now < min(cache.next_full_pass_at, cluster_timer_at)


def _find_due_services(cache: _PassCache, inputs: ReconcileInput, changes: StateChanges) -> frozenset[ServiceId] | None:
    """Bring the cached view up to date and return the services to reconcile, or None if a full pass is needed."""
    view = cache.view
    state = inputs.state
    has_new_commits = state.revision != cache.revision
    if has_new_commits and not _try_update_relations(cache, inputs, changes):
        return None
    cache.inputs = inputs

    # A quarantined service is skipped because reconciling it has failed, and so is the rest of its pod.
    quarantined = include_pod_members(state, inputs.quarantined)
    entering_or_leaving_quarantine = quarantined ^ view.quarantined
    updated_nodes = {id_: inputs.observed.nodes[id_] for id_ in changes.updated_nodes}
    have_images_changed = any(_images_changed(view, node) for node in updated_nodes.values())

    # Find the services whose cached task records must be rebuilt, starting with those known to have changed.
    services_to_refresh = changes.services | entering_or_leaving_quarantine
    # A task that must never run twice holds a lease, which is renewed or expires without any reported change.
    services_to_refresh |= view.services_with_leases
    # A task that cannot pull its image may move once another node has that image.
    if have_images_changed:
        services_to_refresh |= view.services_lacking_images
    # An image pull that begins or ends on a node affects every service with a task there.
    for node in updated_nodes.values():
        if _pulls_changed(view, node):
            services_to_refresh |= {task.service for task in state.tasks_on(node.id)}
    services_to_refresh = cache.add_pod_services(services_to_refresh)

    # Check whether a task that found no node earlier might fit now. These checks compare against the previous pass's
    # state in `view`, so they must run before `view` is updated.
    has_desired_state_changed = has_new_commits and bool(changes.services)
    may_fit_now = has_desired_state_changed or bool(entering_or_leaving_quarantine) or have_images_changed
    capacity_before = None
    if cache.awaiting_capacity:
        may_fit_now |= any(_failed_pulls_changed(view, node, inputs.now) for node in updated_nodes.values())
        capacity_before = _capacity_fingerprint(view, services_to_refresh)

    # Apply the new state to the cached view, rebuilding only the changed services' task records.
    view.state = state
    view.now = inputs.now
    view.quarantined = quarantined
    view.update_observed_nodes(updated_nodes)
    view.refresh_tasks(services_to_refresh, inputs.observed, inputs.leases)
    if not services_to_refresh.isdisjoint(cache.services_in_pods):
        view.pods = group_pod_tasks(state, view.tasks, quarantined)

    # A service is also due if the last pass wrote to it, if its timer has fired, or if it may be waiting for one of the
    # changed services.
    revisited_services = cache.services_to_revisit | _find_services_with_fired_timer(view, inputs.now)
    due_services = services_to_refresh | revisited_services
    due_services |= _find_indirectly_affected(cache, changes, services_to_refresh)

    # Retry the services that wait for capacity: periodically, and whenever capacity may have become free.
    if cache.awaiting_capacity:
        # A service that is revisited after a write or a timer may have stopped tasks, so it causes a retry too.
        is_retry_due = inputs.now >= cache.capacity_retry_at or may_fit_now or bool(revisited_services)
        if is_retry_due or _capacity_fingerprint(view, services_to_refresh) != capacity_before:
            cache.capacity_retry_at = inputs.now + CAPACITY_RETRY_S
            due_services |= cache.awaiting_capacity
    return cache.add_pod_services(due_services)


def _find_services_with_fired_timer(view: ClusterView, now: float) -> set[ServiceId]:
    """Return the services that asked to be reconciled again by now, for example at the end of a rollout's delay."""
    services = set()
    for id_, wake_at in view.wake_times.items():
        # The key None holds the timer of the whole cluster.
        if id_ is not None and wake_at <= now:
            services.add(id_)
    return services


def _try_update_relations(cache: _PassCache, inputs: ReconcileInput, changes: StateChanges) -> bool:
    """Update the cached service and volume relations after new commits. Return False if a full pass is needed."""
    state = inputs.state
    relations = _ServiceRelations.of(state)
    if has_future_timestamps(state, changes.services, inputs.now):
        # A leader whose clock was ahead has stored timestamps in the future. Only a full pass resets them.
        return False

    if relations.revisions != cache.relations.revisions:
        # A service has changed. Services that share a local volume must run on one node, so a change in the volumes
        # that it mounts can affect the placement of any other service.
        old_volumes = cache.view.volumes
        new_volumes = VolumeRelations.of(state)
        cache.view.volumes = new_volumes
        have_mounts_changed = old_volumes.usage.claims != new_volumes.usage.claims
        have_pinned_services_changed = old_volumes.pinned != new_volumes.pinned  # those that volumes tie to a node
        if have_mounts_changed or have_pinned_services_changed:
            return False

    cache.relations = relations
    cache.revision = state.revision
    return True


def _find_indirectly_affected(
    cache: _PassCache, changes: StateChanges, refreshed_services: Iterable[ServiceId]
) -> set[ServiceId]:
    """Return the services that may be waiting for a changed service. Also updates `unfinished_drains`.

    `changes.services` has the services with a reported change. `refreshed_services` has these, plus the services whose
    tasks may have changed without a report.
    """
    # A service waits for its dependencies before it starts, so a change to one of them may unblock it.
    affected = cache.relations.find_dependents(changes.services)

    # A service that is being stopped waits until its dependents have stopped. They are always in its own stack, so any
    # change in that stack may end the wait.
    changed_stacks = set(map(stack_of, refreshed_services))
    affected |= {id_ for id_ in cache.relations.stopped_or_restarted if stack_of(id_) in changed_stacks}

    # The tasks of global services stay on a draining node until all other tasks have left it. So they are affected
    # whenever the set of nodes that still have other tasks changes.
    view = cache.view
    unfinished_drains = frozenset(view.nodes_still_draining())
    if unfinished_drains != view.unfinished_drains:
        view.unfinished_drains = unfinished_drains
        affected |= {id_ for id_, stored in view.state.services.items() if stored.value.spec.mode is ServiceMode.GLOBAL}
    return affected


def _previous_observation(view: ClusterView, node: ObservedNode) -> ObservedNode | None:
    """Return the node's observed state as of the previous pass."""
    record = view.nodes.get(node.id)
    return record.observed if record else None


def _images_changed(view: ClusterView, node: ObservedNode) -> bool:
    """Return whether the list of images that the node has cached has changed since the previous pass."""
    # `facts` is the node's report of its hardware and images, and is replaced by a new object when it changes. Only
    # the images can differ here, because any other change would have forced a full pass.
    previous = _previous_observation(view, node)
    return previous is not None and previous.facts is not node.facts


def _pulls_changed(view: ClusterView, node: ObservedNode) -> bool:
    """Return whether an image pull has begun or ended on the node, including pulls in advance of a rollout."""
    previous = _previous_observation(view, node)
    if previous and previous.pulls.keys() != node.pulls.keys():
        return True
    old_prepulls = previous.facts.prepulls if previous and previous.facts else None
    new_prepulls = node.facts.prepulls if node.facts else None
    return old_prepulls != new_prepulls


def _failed_pulls_changed(view: ClusterView, node: ObservedNode, now: float) -> bool:
    """Return whether the node's recently failed image pulls, which make the scheduler avoid it, have changed."""
    previous = _previous_observation(view, node)
    previous_pass_at = view.now  # the view has not been updated for this pass yet
    return previous is not None and failed_image_pulls(previous, previous_pass_at) != failed_image_pulls(node, now)


def _capacity_fingerprint(view: ClusterView, services: Iterable[ServiceId]) -> list[tuple[object, ...]]:
    """Return the properties of the services' tasks that affect the placement of other tasks.

    The result is only compared for equality, to detect that capacity may have become free.
    """
    fingerprint: list[tuple[object, ...]] = []
    for service in sorted(services):
        for record in (*view.tasks_of(service), *view.run_tasks_of(service)):
            is_evicted = bool(record.eviction_reason)
            has_ended = record.readiness is TaskReadiness.ENDED
            fingerprint.append((record.id, record.should_run, is_evicted, has_ended, holds_no_resources(view, record)))
    return fingerprint
