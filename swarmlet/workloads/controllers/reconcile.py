"""The reconcile pass: compute the transactions that move observed state towards desired state.

It is level-triggered and pure, so any peer can take over after any transaction. Once its transactions are applied it
proposes nothing more until an observation changes or `wake_at` is reached. Each transaction is guarded by comparisons
on the objects it depends on. Observations (readiness, free capacity) cannot be guarded; the next pass corrects stale
decisions.

Phases: `ReconcileInput` -> `ClusterView` -> `ReconcilePlans` -> `ScheduledPlans` -> `ServiceDecisions` ->
`ReconcileResult`. Those from `ReconcilePlans` to `ServiceDecisions` can run for a subset of services
(see `incremental`).

Node updates come first, with their consequences, so a node failure and its replacement tasks are one commit. Then come
each service's transactions, and last the new replica counts, which the next pass acts on.

An exception while reconciling a service is raised as its `ServiceFault` (see `isolation`).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, auto
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import ServiceProblem
from swarmlet.model.transaction import RevisionPrecondition, Transaction, put
from swarmlet.workloads.controllers.addresses import allocate_node_subnets, allocate_service_ips
from swarmlet.workloads.controllers.changes.clock_skew import reset_future_timestamps
from swarmlet.workloads.controllers.changes.garbage_collection import collect_garbage
from swarmlet.workloads.controllers.changes.steps import StopDecision, batch_transactions
from swarmlet.workloads.controllers.dependencies import record_exit_codes
from swarmlet.workloads.controllers.outcome import (
    ReconcileInput,
    ReconcileResult,
    ServiceDecisions,
    quarantine_unreadable,
)
from swarmlet.workloads.controllers.placement.allocations import Allocations
from swarmlet.workloads.controllers.placement.jobs import place_one_off_runs, reconcile_job
from swarmlet.workloads.controllers.placement.rebalance import auto_rebalance
from swarmlet.workloads.controllers.placement.reservations import CapacityReservations
from swarmlet.workloads.controllers.placement.tasks import TaskPlacer
from swarmlet.workloads.controllers.plans import ReconcilePlans
from swarmlet.workloads.controllers.scaling.autoscale import autoscale_services
from swarmlet.workloads.controllers.scaling.scale_to_zero import scale_idle_to_zero
from swarmlet.workloads.controllers.services.dead_tasks import expire_dead_tasks, stop_orphaned_tasks
from swarmlet.workloads.controllers.services.eviction import request_eviction
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.services.planner import finalize_plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.volumes.provisioning import sync_volume_options


class ScheduledPlans(Struct, frozen=True):
    """The plans of a reconcile pass after the scheduler has assigned their new tasks to nodes."""

    plans: ReconcilePlans
    decisions: ServiceDecisions
    """The decisions for jobs, which are made during placement. Those for services are added later."""


class FullPass(NamedTuple):
    """The result of a pass over all services, with the intermediate values that incremental passes reuse.

    `view` and `decisions` are None if the pass ended early to repair timestamps.
    """

    result: ReconcileResult
    view: ClusterView | None
    decisions: ServiceDecisions | None


class _PlacementRank(IntEnum):
    """The order in which services of equal priority are placed, and so get the remaining capacity.

    Replacements for existing replicas come before additional replicas, so that on a full cluster a scale-up cannot take
    the place of a replica that was running. Within each group, services that are pinned to a node by their volumes come
    first, because they cannot use any other node.
    """

    PINNED_REPLACEMENT = auto()
    STOP_FIRST_REPLACEMENT = auto()
    """A rollout has already stopped the replica's old task to make way for the new one."""
    REPLACEMENT = auto()
    PINNED_NEW = auto()
    NEW = auto()


class _ServiceSteps(Struct, frozen=True):
    """A service's task creations and stops, grouped by how they are committed. Each step is one atomic change."""

    node_dependent_steps: list[Transaction] = field(default_factory=list)
    """Steps that follow from a node update in this pass, and so must commit together with that update."""
    independent: list[Transaction] = field(default_factory=list)
    scale_down: list[Transaction] = field(default_factory=list)
    """Stops that may commit only if none of the service's remaining tasks has been stopped in the meantime."""


def reconcile(inputs: ReconcileInput) -> ReconcileResult:
    """Run a full reconcile pass from scratch. Raises `ServiceFault` for a service that is not quarantined."""
    return run_full_pass(inputs, Allocations()).result


def run_full_pass(inputs: ReconcileInput, allocations: Allocations) -> FullPass:
    """Reconcile all services, and also return the cluster view and the decisions."""
    # A former leader whose clock was ahead may have stored timestamps in the future, which would delay every timeout
    # that counts from them. If so, only reset them, and request another pass at once.
    if corrections := reset_future_timestamps(inputs.state, inputs.now):
        result = ReconcileResult([], {}, independent_transactions=corrections, wake_at=inputs.now)
        return FullPass(result, view=None, decisions=None)

    # Skip (quarantine) the services whose stored objects only a newer version can decode, and reconcile all others.
    inputs = quarantine_unreadable(inputs)
    view = ClusterView.from_input(inputs)
    decisions = plan_and_place_services(view, allocations)
    result = build_reconcile_result(inputs, view, decisions, previous_problems={})

    if inputs.settings.rebalance and _is_cluster_settled(view, result):
        moves = auto_rebalance(view)
        # `auto_rebalance` may have requested an earlier pass (in `view.wake_times`), so compute the wake-up time again.
        wake_times = list(view.wake_times.values())
        if result.wake_at:
            wake_times.append(result.wake_at)
        # A settled pass has no transactions, so the moves overwrite none.
        result = replace(result, independent_transactions=moves, wake_at=min(wake_times, default=None))
    return FullPass(result, view, decisions)


def _is_cluster_settled(view: ClusterView, result: ReconcileResult) -> bool:
    """Return whether the pass changes nothing, no service is quarantined, and only jobs have problems."""
    if result.transactions:
        return False
    for service_id in result.problems:
        if service_id in view.quarantined:
            return False  # the pass has skipped this service, because reconciling it failed
        is_job = view.state.services[service_id].value.spec.job is not None
        if not is_job:
            return False
    return True


def plan_and_place_services(
    view: ClusterView,
    allocations: Allocations,
    scope: Collection[ServiceId] | None = None,
    competing: Collection[ServiceId] = (),
) -> ServiceDecisions:
    """Decide which tasks to start and stop, and choose nodes for the new ones.

    Args:
        view: The cluster's desired and observed state.
        allocations: The cache of the resources that existing tasks occupy.
        scope: The services to reconcile, or None for all.
        competing: Further services to reconcile if those in `scope` may start or stop tasks, because they compete for
            the same capacity.

    Raises `NeedsFullPass` if services outside the scope turn out to be affected.
    """
    # Plan which tasks each service must start and stop. That also sets the service's wake-up timer anew.
    view.clear_reconcile_timers(scope or ())
    plans = ReconcilePlans.build(view, scope)
    if scope is not None and plans.changes_capacity:
        # Free capacity must go to the highest priority, which may be a waiting service outside the scope.
        added_services = set(competing) - set(scope)
        scope = added_services | set(scope)
        view.clear_reconcile_timers(added_services)
        plans |= ReconcilePlans.build(view, added_services)
    scheduled = place_planned_tasks(view, plans, allocations, scope)
    return _build_decisions(view, scheduled, scope)


def place_planned_tasks(
    view: ClusterView, plans: ReconcilePlans, allocations: Allocations, scope: Collection[ServiceId] | None
) -> ScheduledPlans:
    """Choose nodes for the new tasks of the services in `scope` (None for all), highest priority first."""
    # The plans change which tasks count on each node, so the cached allocations of the planned services are dropped.
    # Quarantined services, whose reconciliation has failed, get no new tasks.
    services = view.state.services
    if scope is None:
        allocations.invalidate(plans, view.services_with_tasks())
        service_ids = services.keys() - view.quarantined
    else:
        allocations.invalidate(plans, scope)
        service_ids = (services.keys() & scope) - view.quarantined
    reservations = CapacityReservations(view, plans, allocations, is_full_pass=scope is None)
    placer = TaskPlacer(view, reservations)
    decisions = ServiceDecisions(covered_services=frozenset(scope or ()))

    def placement_order(service_id: ServiceId) -> tuple[int, bool, _PlacementRank, ServiceId]:
        spec = services[service_id].value.spec
        # At equal priority, services are placed before jobs, because jobs can wait.
        is_job = spec.job is not None
        rank = _placement_rank(view, plans.services.get(service_id))
        return -spec.priority, is_job, rank, service_id

    # First place the replicas that have no task at all, because the service lacks them right now.
    ordered_ids = sorted(service_ids, key=placement_order)
    for service_id in ordered_ids:
        stored = services[service_id]
        with view.service_scope(service_id):  # attributes timers and exceptions to this service
            if stored.value.spec.job is not None:
                reconcile_job(view, stored, placer, decisions)
            else:
                placer.place_missing_tasks(plans.services[service_id], surge=False)

    # Then place the surge tasks, which start alongside the old tasks that they replace. They are less urgent, because
    # the old tasks still serve.
    for service_id in ordered_ids:
        if service_id in plans.services:
            with view.service_scope(service_id):
                placer.place_missing_tasks(plans.services[service_id], surge=True)

    # One-off commands, which run a single command in a new container of a service, are placed last.
    services_with_commands = {run.value.service for run in view.state.one_off_runs.values()}
    for service_id in sorted(service_ids & services_with_commands):
        with view.service_scope(service_id):
            place_one_off_runs(view, service_id, placer, decisions)
    return ScheduledPlans(plans, decisions)


def _placement_rank(view: ClusterView, plan: ServicePlan | None) -> _PlacementRank:
    """Return a service's position in the placement order among those of equal priority. `plan` is None for a job."""
    if plan is None:
        return _PlacementRank.NEW
    is_pinned = plan.service.id in view.volumes.pinned  # local volumes tie it to particular nodes
    # A vacancy is a replica that needs a new task. `plan.newest_tasks` has an entry for it if it has had a task before.
    replaces_a_task = any(vacancy.key in plan.newest_tasks for vacancy in plan.vacancies)
    if not replaces_a_task:
        return _PlacementRank.PINNED_NEW if is_pinned else _PlacementRank.NEW
    if is_pinned:
        return _PlacementRank.PINNED_REPLACEMENT
    if any(plan.stopped_predecessor(vacancy) for vacancy in plan.vacancies):
        return _PlacementRank.STOP_FIRST_REPLACEMENT
    return _PlacementRank.REPLACEMENT


def _build_decisions(
    view: ClusterView, scheduled: ScheduledPlans, scope: Collection[ServiceId] | None
) -> ServiceDecisions:
    """Turn the plans, whose tasks now have nodes, into each service's transactions and problems."""
    plans = scheduled.plans
    decisions = scheduled.decisions
    # Placement has already produced the transactions of job runs. Take them out for now, so that they can be appended
    # after the transactions that stop each service's old tasks.
    run_transactions = decisions.service_transactions
    decisions.service_transactions = {}

    # Complete each service's plan, add the deletion of its old stopped tasks, and turn the plan into transactions.
    for service_id, plan in plans.services.items():
        with view.service_scope(service_id):
            finalize_plan(plan)
            expire_dead_tasks(view, plan)
            add_service_transactions(view, plan, decisions)
        if plan.report.lines:
            decisions.problems[service_id] = plan.report.to_problem(service_id)

    # Stop the tasks whose service or job run was removed. No plan covers them.
    services_with_tasks = view.services_with_tasks() - view.quarantined
    if scope is not None:
        services_with_tasks &= set(scope)
    for service_id in sorted(services_with_tasks):
        with view.service_scope(service_id):
            if stops := stop_orphaned_tasks(view, service_id):
                add_removal_transactions(view, service_id, stops, decisions)

    # Put the job runs' transactions back, now last in each service's list.
    for service_id, transactions in run_transactions.items():
        decisions.service_transactions.setdefault(service_id, []).extend(transactions)

    # Record the services that need a node for a missing task (`vacancies`), or room on the node that has their volumes.
    # They are reconciled again when capacity may have become free.
    waiting_services = {id_ for id_, plan in plans.services.items() if plan.vacancies or plan.waits_for_data_node}
    waiting_jobs = {plan.service.id for plan in plans.runs.values() if plan.vacancies}
    decisions.requesting_capacity = frozenset(waiting_services | waiting_jobs)
    decisions.deferring_stops = frozenset(id_ for id_, plan in plans.services.items() if plan.deferred_stops)
    return decisions


def build_reconcile_result(
    inputs: ReconcileInput,
    view: ClusterView,
    decisions: ServiceDecisions,
    previous_problems: Mapping[ServiceId, ServiceProblem],
    *,
    check_stored_objects: bool = True,
) -> ReconcileResult:
    """Assemble a pass's result from the services' decisions, autoscaling, address allocation and cleanup.

    `check_stored_objects` enables garbage collection and the update of volume options. Both depend only on stored
    state, so the caller may skip them while that is unchanged.
    """
    # Keep the previous problem of each service that this pass did not reconcile.
    problems = {id_: problem for id_, problem in previous_problems.items() if id_ not in decisions.covered_services}
    # A quarantined service is skipped because reconciling it has failed, and reports that error.
    for service_id in view.quarantined:
        problems[service_id] = _quarantine_problem(service_id, inputs.quarantined.get(service_id, ""))
    problems |= decisions.problems

    # Track the store keys that this pass writes. Later controllers must skip these objects: their transactions require
    # the object to be unchanged, and would fail after the earlier write.
    node_transactions = build_node_transactions(view, decisions)
    written_keys = _written_keys(node_transactions)
    service_transactions = {}
    for service_id, transactions in decisions.service_transactions.items():
        if transactions:
            service_transactions[service_id] = transactions
            written_keys |= _written_keys(transactions)

    # Copy reported exit codes into the stored tasks, and changed volume settings into the stored volumes.
    exit_code_updates = record_exit_codes(view, written_keys)
    independent_transactions = batch_transactions(exit_code_updates, "record the exit status of tasks")
    if check_stored_objects:
        option_updates = sync_volume_options(view.state, view.volumes.usage, written_keys)
        independent_transactions += batch_transactions(option_updates, "volume options changed")
    written_keys |= _written_keys(independent_transactions)

    def tasks_of(service_id: ServiceId) -> Iterator[Task]:
        return (record.task for record in view.tasks_of(service_id))

    # Autoscaling only stores new replica counts. The next pass starts or stops the tasks.
    autoscale_transactions, autoscale_wake_times = autoscale_services(inputs, tasks_of, written_keys)
    independent_transactions += autoscale_transactions
    written_keys |= _written_keys(autoscale_transactions)
    scale_to_zero_transactions, idle_wake_times = scale_idle_to_zero(inputs, written_keys)
    independent_transactions += scale_to_zero_transactions

    # Allocate addresses, and finally delete the objects whose owner is gone.
    independent_transactions += allocate_service_ips(inputs.state, inputs.settings.service_addresses)
    independent_transactions += allocate_node_subnets(inputs.state, inputs.settings.task_addresses)
    if check_stored_objects:
        written_keys |= _written_keys(independent_transactions)
        independent_transactions += collect_garbage(inputs.state, written_keys)

    wake_at = min([*view.wake_times.values(), *autoscale_wake_times, *idle_wake_times], default=None)
    return ReconcileResult(node_transactions, service_transactions, independent_transactions, problems, wake_at)


def _written_keys(transactions: Iterable[Transaction]) -> set[str]:
    """Return the store keys that the transactions write or delete."""
    keys = set()
    for transaction in transactions:
        for operation in transaction.operations:
            keys.add(operation.key)
    return keys


def _quarantine_problem(service: ServiceId, error: str) -> ServiceProblem:
    """Build the problem report of a service that is skipped because reconciling it failed.

    `error` is empty if the service is skipped only because it shares a pod with the failing one.
    """
    cause = f"the leader failed to reconcile it ({error})" if error else "the leader failed to reconcile its pod"
    message = f"{cause}: its running tasks are unaffected; the leader will retry, see its log for details"
    return ServiceProblem(service=service, message=message)


SCALE_DOWN_GUARDS_MAX = 1_000
"""The limit on remaining tasks that a scale-down transaction requires to be unchanged.

If a task beyond this limit is stopped concurrently, the next pass replaces it.
"""

NODES_NAMED_MAX = 10
"""The limit on nodes that are named in a transaction's description."""


def add_service_transactions(view: ClusterView, plan: ServicePlan, decisions: ServiceDecisions) -> None:
    """Turn a service's plan into transactions, in the order in which they must commit, and add them to `decisions`."""
    steps = _classify_steps(view, plan)
    summary = _summarize(
        plan.service.id, plan.stops.values(), created=len(plan.creations), spared=len(plan.cancelled_evictions)
    )
    # `rollout_step` either stores the rollout's progress or, if the rollout has failed, rolls the service back.
    progress = plan.progress
    rollout_step = progress.to_transaction()
    is_rollback = bool(progress.rollback_transaction)

    # Store the rollout's progress before the task changes that follow from it. A rollback is handled below.
    if rollout_step and not is_rollback:
        reason = f"{progress.describe()}; {summary}" if steps.independent else progress.describe()
        transactions = batch_transactions([rollout_step, *steps.independent], reason)
    else:
        transactions = batch_transactions(steps.independent, summary)

    # A scale-down commits only if the tasks that it keeps are unchanged, so that it cannot leave too few replicas.
    if steps.scale_down:
        transactions += batch_transactions(steps.scale_down, summary, _guard_remaining_tasks(view, plan))

    # Withdraw eviction requests (an empty reason clears one) only after the scale-down. The scale-down requires the
    # remaining tasks to be unchanged, and would fail if they were written first.
    staying_tasks = [task for task in plan.cancelled_evictions if task.id not in plan.stops]
    withdrawals = [request_eviction(task.stored, reason="") for task in staying_tasks]
    transactions += batch_transactions(withdrawals, summary)

    # A rollback changes the stored service. It comes last, because the other transactions require the service to be
    # unchanged.
    if rollout_step and is_rollback:
        transactions += batch_transactions([rollout_step], progress.describe())

    decisions.node_dependent_steps += steps.node_dependent_steps
    decisions.service_transactions[plan.service.id] = transactions


def _guard_remaining_tasks(view: ClusterView, plan: ServicePlan) -> tuple[RevisionPrecondition, ...]:
    """Return preconditions that the tasks which survive a scale-down are unchanged.

    If one of them is stopped concurrently, the scale-down fails instead of leaving too few replicas.
    """
    guards: list[RevisionPrecondition] = []
    for record in view.tasks_of(plan.service.id):
        if len(guards) == SCALE_DOWN_GUARDS_MAX:
            break
        if record.should_run and record.id not in plan.stops:
            guards.append(record.unchanged_precondition)
    return tuple(guards)


def add_removal_transactions(
    view: ClusterView, service: ServiceId, stops: Sequence[StopDecision], decisions: ServiceDecisions
) -> None:
    """Add the transactions that stop the leftover tasks of a removed service or job run."""
    independent_steps = []
    for stop in stops:
        step = stop.to_transaction(view.now)
        if stop.depends_on_node_update:
            decisions.node_dependent_steps.append(step)
        else:
            independent_steps.append(step)
    transactions = decisions.service_transactions.setdefault(service, [])
    transactions += batch_transactions(independent_steps, _summarize(service, stops))


def build_node_transactions(view: ClusterView, decisions: ServiceDecisions) -> list[Transaction]:
    """Return the transactions that store the changed nodes, together with the task changes that follow from them.

    The nodes are written last, because those task changes require the stored node to be unchanged.
    """
    steps = list(decisions.node_dependent_steps)
    descriptions = []
    for record in view.nodes.values():
        if record.has_pending_update:
            node = record.node
            steps.append(Transaction((record.unchanged_precondition,), (put(node.key, node),)))
            descriptions.append(f"{node.name} is {node.status}")
    return batch_transactions(steps, ", ".join(descriptions[:NODES_NAMED_MAX]))


def _classify_steps(view: ClusterView, plan: ServicePlan) -> _ServiceSteps:
    """Group a service's task stops and creations by the transaction in which they must commit.

    A change that relies on a node update in this pass, such as marking the node as down, commits with that update. A
    scale-down commits only if the other replicas are unchanged. All other changes are independent.
    """
    # Map each replica's latest task to the new task, if any, that replaces it. `vacancy.key` identifies the replica.
    unpaired_creations = {creation.task.id: creation for creation in plan.creations}
    successor_of: dict[TaskId, TaskId] = {}
    for task_id, creation in unpaired_creations.items():
        if predecessor := plan.newest_tasks.get(creation.vacancy.key):
            successor_of[predecessor.id] = task_id

    steps = _ServiceSteps()
    for task_id, stop in plan.stops.items():
        step = stop.to_transaction(view.now)
        depends_on_node_update = stop.depends_on_node_update
        # Merge the stop with the creation of the replica's next task, so that neither commits without the other.
        if task_id in successor_of:
            successor = unpaired_creations.pop(successor_of[task_id])
            step = step.merge(successor.step)
            depends_on_node_update |= successor.node.has_pending_update

        # A stop such as a scale-down is safe only while the other replicas keep running (`if_others_stay`). Deleting
        # the record of a task that no longer runs (`drop`) needs no such condition.
        depends_on_other_tasks = stop.if_others_stay and not stop.drop
        if depends_on_other_tasks and depends_on_node_update:
            # The step would have to be part of both the node transaction and the scale-down transaction. Leave it to
            # the next pass, when the node update is committed.
            continue
        if depends_on_other_tasks:
            steps.scale_down.append(step)
        elif depends_on_node_update:
            steps.node_dependent_steps.append(step)
        else:
            steps.independent.append(step)

    # The remaining new tasks replace no task that this pass stops.
    for creation in unpaired_creations.values():
        if creation.node.has_pending_update:
            steps.node_dependent_steps.append(creation.step)
        else:
            steps.independent.append(creation.step)
    return steps


def _summarize(service: ServiceId, stops: Collection[StopDecision], created: int = 0, spared: int = 0) -> str:
    """Describe a service's task changes, as in "shop.web: tasks 2 created, 1 marked for shutdown".

    `spared` counts the tasks whose eviction was withdrawn. A stop with `drop` deletes the task's record.
    """
    stopped = sum(not stop.drop for stop in stops)
    deleted = len(stops) - stopped
    counts = {"created": created, "marked for shutdown": stopped, "forgotten": deleted, "left in place": spared}
    changes = [f"{count} {action}" for action, count in counts.items() if count]
    return f"{service}: tasks {', '.join(changes)}"
