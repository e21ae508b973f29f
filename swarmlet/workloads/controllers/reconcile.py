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
    """So far only for jobs, whose runs are decided during placement."""


class FullPass(NamedTuple):
    """The result of a full pass, with the intermediate values that incremental passes continue from.

    These are None if the pass only repaired timestamps.
    """

    result: ReconcileResult
    view: ClusterView | None
    decisions: ServiceDecisions | None


class _PlacementRank(IntEnum):
    """The order in which services of equal priority get capacity, first to last.

    Slots that had a task come before new ones, so that on a full cluster new slots cannot displace existing ones.
    A pinned service comes first among its kind, because it has no other node to go to.
    """

    PINNED_REPLACEMENT = auto()
    STOP_FIRST_REPLACEMENT = auto()
    """A rollout has stopped the slot's task in order to start this one."""
    REPLACEMENT = auto()
    PINNED_NEW = auto()
    NEW = auto()


class _ServiceSteps(Struct, frozen=True):
    """A service's task creations and stops, by the way in which they must be committed."""

    with_nodes: list[Transaction] = field(default_factory=list)
    """Steps that must commit together with this pass's update of a node."""
    independent: list[Transaction] = field(default_factory=list)
    scale_down: list[Transaction] = field(default_factory=list)
    """Stops that are right only while the service's other tasks stay."""


def reconcile(inputs: ReconcileInput) -> ReconcileResult:
    """Run a full reconcile pass from scratch. Raises `ServiceFault` for a service that is not quarantined."""
    return run_full_pass(inputs, Allocations()).result


def run_full_pass(inputs: ReconcileInput, allocations: Allocations) -> FullPass:
    """Reconcile all services, and also return the cluster view and the decisions."""
    # Timestamps from a leader with a fast clock would stall every timer. Repair them first, and run again at once.
    if corrections := reset_future_timestamps(inputs.state, inputs.now):
        result = ReconcileResult([], {}, others=corrections, wake_at=inputs.now)
        return FullPass(result, view=None, decisions=None)

    inputs = quarantine_unreadable(inputs)
    view = ClusterView.from_input(inputs)
    decisions = plan_and_place_services(view, allocations)
    result = build_reconcile_result(inputs, view, decisions, known={})

    if inputs.settings.rebalance and _is_cluster_settled(view, result):
        moves = auto_rebalance(view)
        # Rebalancing sets timers of its own.
        wake_times = list(view.wake_times.values())
        if result.wake_at:
            wake_times.append(result.wake_at)
        result = replace(result, others=moves, wake_at=min(wake_times, default=None))
    return FullPass(result, view, decisions)


def _is_cluster_settled(view: ClusterView, result: ReconcileResult) -> bool:
    """Return whether the pass changes nothing, no service is quarantined, and only jobs have problems."""
    if result.transactions:
        return False
    for service_id in result.problems:
        if service_id in view.aside or view.state.services[service_id].value.spec.job is None:
            return False
    return True


def plan_and_place_services(
    view: ClusterView,
    allocations: Allocations,
    among: Collection[ServiceId] | None = None,
    competing: Collection[ServiceId] = (),
) -> ServiceDecisions:
    """Plan and schedule the tasks of all services, or of those in `among` and any that compete for their capacity.

    Raises `NeedsFullPass` if the subset turns out to be insufficient.
    """
    view.clear_reconcile_timers(among or ())
    plans = ReconcilePlans.build(view, among)
    if among is not None and plans.changes_capacity:
        # Capacity goes by priority, so the services that wait for some must take part as well.
        competitors = set(competing) - set(among)
        among = competitors | set(among)
        view.clear_reconcile_timers(competitors)
        plans |= ReconcilePlans.build(view, competitors)
    scheduled = place_planned_tasks(view, plans, allocations, among)
    return _build_decisions(view, scheduled, among)


def place_planned_tasks(
    view: ClusterView, planned: ReconcilePlans, allocations: Allocations, among: Collection[ServiceId] | None
) -> ScheduledPlans:
    """Place tasks by priority, filling all empty slots before any surge tasks."""
    services = view.state.services
    if among is None:
        allocations.invalidate(planned, view.services_with_tasks())
        service_ids = services.keys() - view.aside
    else:
        allocations.invalidate(planned, among)
        service_ids = (services.keys() & among) - view.aside
    reservations = CapacityReservations(view, planned, allocations, is_full_pass=among is None)
    placer = TaskPlacer(view, reservations)
    decisions = ServiceDecisions(asked=frozenset(among or ()))

    def placement_order(service_id: ServiceId) -> tuple[int, bool, _PlacementRank, ServiceId]:
        spec = services[service_id].value.spec
        is_job = spec.job is not None  # at equal priority services come before jobs, which can wait
        return -spec.priority, is_job, _placement_rank(view, planned.services.get(service_id)), service_id

    # Empty slots come first, because each is a replica that does not serve.
    ordered_ids = sorted(service_ids, key=placement_order)
    for service_id in ordered_ids:
        stored = services[service_id]
        with view.service_scope(service_id):
            if stored.value.spec.job is not None:
                reconcile_job(view, stored, placer, decisions)
            else:
                placer.place_missing_tasks(planned.services[service_id], beside=False)

    # Surge tasks can wait, because the tasks that they replace still run.
    for service_id in ordered_ids:
        if service_id in planned.services:
            with view.service_scope(service_id):
                placer.place_missing_tasks(planned.services[service_id], beside=True)

    # One-off commands are placed last.
    services_with_commands = {run.value.service for run in view.state.one_off_runs.values()}
    for service_id in sorted(service_ids & services_with_commands):
        with view.service_scope(service_id):
            place_one_off_runs(view, service_id, placer, decisions)
    return ScheduledPlans(planned, decisions)


def _placement_rank(view: ClusterView, plan: ServicePlan | None) -> _PlacementRank:
    """Rank a service among equal priorities. A job has no service plan."""
    if plan is None:
        return _PlacementRank.NEW
    is_pinned = plan.service.id in view.volumes.pinned
    replaces_a_task = any(vacancy.key in plan.newest_tasks for vacancy in plan.vacancies)
    if not replaces_a_task:
        return _PlacementRank.PINNED_NEW if is_pinned else _PlacementRank.NEW
    if is_pinned:
        return _PlacementRank.PINNED_REPLACEMENT
    if any(plan.stopped_predecessor(vacancy) for vacancy in plan.vacancies):
        return _PlacementRank.STOP_FIRST_REPLACEMENT
    return _PlacementRank.REPLACEMENT


def _build_decisions(
    view: ClusterView, scheduled: ScheduledPlans, among: Collection[ServiceId] | None
) -> ServiceDecisions:
    """Turn the plans, whose tasks now have nodes, into each service's transactions and problems."""
    plans = scheduled.plans
    decisions = scheduled.decisions
    # Placement has already produced the transactions of job runs. Set them aside, because they must come last.
    run_transactions = decisions.service_transactions
    decisions.service_transactions = {}

    for service_id, plan in plans.services.items():
        with view.service_scope(service_id):
            finalize_plan(plan)
            expire_dead_tasks(view, plan)
            add_service_transactions(view, plan, decisions)
        if plan.report.lines:
            decisions.problems[service_id] = plan.report.to_problem(service_id)

    # No plan covers the tasks of removed services and runs. They stop before a new run starts.
    task_owners = view.services_with_tasks() - view.aside
    if among is not None:
        task_owners &= set(among)
    for service_id in sorted(task_owners):
        with view.service_scope(service_id):
            if stops := stop_orphaned_tasks(view, service_id):
                add_removal_transactions(view, service_id, stops, decisions)
    for service_id, transactions in run_transactions.items():
        decisions.service_transactions.setdefault(service_id, []).extend(transactions)

    # Incremental passes revisit these services when capacity may have become free.
    waiting_services = {id_ for id_, plan in plans.services.items() if plan.vacancies or plan.waits_for_data_node}
    waiting_jobs = {plan.service.id for plan in plans.runs.values() if plan.vacancies}
    decisions.requesting_capacity = frozenset(waiting_services | waiting_jobs)
    return decisions


def build_reconcile_result(
    inputs: ReconcileInput,
    view: ClusterView,
    decided: ServiceDecisions,
    known: Mapping[ServiceId, ServiceProblem],
    *,
    collects: bool = True,
) -> ReconcileResult:
    """Assemble a pass's result, adding autoscaling, address allocation and garbage collection to the decisions.

    `known` holds the previous pass's problems. `collects` enables the work that only a commit can cause.
    """
    # A service that this pass did not cover keeps its problem.
    problems = {id_: problem for id_, problem in known.items() if id_ not in decided.asked}
    for service_id in view.aside:
        problems[service_id] = _quarantine_problem(service_id, inputs.aside.get(service_id, ""))
    problems |= decided.problems

    # The controllers that get `written_keys` skip those objects, since their own guards would fail.
    node_transactions = build_node_transactions(view, decided)
    written_keys = _written_keys(node_transactions)
    service_transactions = {}
    for service_id, transactions in decided.service_transactions.items():
        if transactions:
            service_transactions[service_id] = transactions
            written_keys |= _written_keys(transactions)

    others = batch_transactions(record_exit_codes(view, written_keys), "record the exit status of tasks")
    if collects:
        option_updates = sync_volume_options(view.state, view.volumes.usage, written_keys)
        others += batch_transactions(option_updates, "volume options changed")
    written_keys |= _written_keys(others)

    def tasks_of(service_id: ServiceId) -> Iterator[Task]:
        return (record.task for record in view.tasks_of(service_id))

    # The next pass acts on the new replica counts.
    scalings, autoscale_wake_times = autoscale_services(inputs, tasks_of, written_keys)
    others += scalings
    written_keys |= _written_keys(scalings)
    sleeps, idle_wake_times = scale_idle_to_zero(inputs, written_keys)
    others += sleeps

    others += allocate_service_ips(inputs.state, inputs.settings.service_addresses)
    others += allocate_node_subnets(inputs.state, inputs.settings.task_addresses)
    if collects:
        written_keys |= _written_keys(others)
        others += collect_garbage(inputs.state, written_keys)

    wake_at = min([*view.wake_times.values(), *autoscale_wake_times, *idle_wake_times], default=None)
    return ReconcileResult(node_transactions, service_transactions, others, problems, wake_at)


def _written_keys(transactions: Iterable[Transaction]) -> set[str]:
    keys = set()
    for transaction in transactions:
        for operation in transaction.operations:
            keys.add(operation.key)
    return keys


def _quarantine_problem(service: ServiceId, why: str) -> ServiceProblem:
    """Describe a quarantined service. `why` is empty if it only shares a pod with the faulty one."""
    cause = f"the leader failed to reconcile it ({why})" if why else "the leader failed to reconcile its pod"
    message = f"{cause}: its running tasks are unaffected; the leader will retry, see its log for details"
    return ServiceProblem(service=service, message=message)


SURVIVORS_COMPARED_MAX = 1_000
"""Remaining tasks that guard a scale-down. Beyond this, the next pass corrects a missing task."""

NODES_NAMED_MAX = 10
"""Nodes listed in a transaction's reason."""


def add_service_transactions(view: ClusterView, plan: ServicePlan, decisions: ServiceDecisions) -> None:
    """Turn a service's plan into ordered transactions and add them to `decisions`."""
    steps = _classify_steps(view, plan)
    summary = _summarize(plan.service.id, plan.stops.values(), len(plan.creations), len(plan.cancelled_evictions))
    progress = plan.progress
    rollout_step = progress.to_transaction()

    # Store the rollout's state before moving its tasks.
    if rollout_step and not progress.rollback_transaction:
        reason = f"{progress.describe()}; {summary}" if steps.independent else progress.describe()
        transactions = batch_transactions([rollout_step, *steps.independent], reason)
    else:
        transactions = batch_transactions(steps.independent, summary)

    if steps.scale_down:
        transactions += batch_transactions(steps.scale_down, summary, _guard_remaining_tasks(view, plan))

    # Tasks whose eviction is withdrawn may guard the scale-down, so write them afterwards.
    withdrawals = [request_eviction(task.stored, "") for task in plan.cancelled_evictions if task.id not in plan.stops]
    transactions += batch_transactions(withdrawals, summary)

    # A rollback writes the service, so it must follow the transactions that the unchanged service guards.
    if rollout_step and progress.rollback_transaction:
        transactions += batch_transactions([rollout_step], progress.describe())

    decisions.with_nodes += steps.with_nodes
    decisions.service_transactions[plan.service.id] = transactions


def _guard_remaining_tasks(view: ClusterView, plan: ServicePlan) -> tuple[RevisionPrecondition, ...]:
    """Return guards on the tasks that stay, so that a scale-down fails to commit if one of them has been stopped."""
    guards: list[RevisionPrecondition] = []
    for record in view.tasks_of(plan.service.id):
        if len(guards) == SURVIVORS_COMPARED_MAX:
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
            decisions.with_nodes.append(step)
        else:
            independent_steps.append(step)
    transactions = decisions.service_transactions.setdefault(service, [])
    transactions += batch_transactions(independent_steps, _summarize(service, stops))


def build_node_transactions(view: ClusterView, decisions: ServiceDecisions) -> list[Transaction]:
    """Return the transactions that update nodes.

    Node objects are written last, after the changes that depend on them.
    """
    steps = list(decisions.with_nodes)
    descriptions = []
    for record in view.nodes.values():
        if record.changes:
            node = record.node
            steps.append(Transaction((record.unchanged_precondition,), (put(node.key, node),)))
            descriptions.append(f"{node.name} is {node.status}")
    return batch_transactions(steps, ", ".join(descriptions[:NODES_NAMED_MAX]))


def _classify_steps(view: ClusterView, plan: ServicePlan) -> _ServiceSteps:
    """Split the service's steps into those tied to a node update, independent ones and scale-down stops."""
    unpaired_creations = {creation.task.id: creation for creation in plan.creations}
    successor_of: dict[TaskId, TaskId] = {}
    for task_id, creation in unpaired_creations.items():
        if predecessor := plan.newest_tasks.get(creation.vacancy.key):
            successor_of[predecessor.id] = task_id

    steps = _ServiceSteps()
    for task_id, stop in plan.stops.items():
        step = stop.to_transaction(view.now)
        depends_on_node_update = stop.depends_on_node_update
        # A stop and the creation of the slot's next task form one step, so that neither commits without the other.
        if task_id in successor_of:
            successor = unpaired_creations.pop(successor_of[task_id])
            step = step.merge(successor.step)
            depends_on_node_update |= successor.node.changes

        depends_on_other_tasks = stop.if_others_stay and not stop.drop
        if depends_on_other_tasks and depends_on_node_update:
            continue  # it cannot be in both transactions, so the next pass decides again
        if depends_on_other_tasks:
            steps.scale_down.append(step)
        elif depends_on_node_update:
            steps.with_nodes.append(step)
        else:
            steps.independent.append(step)

    for creation in unpaired_creations.values():
        if creation.node.changes:
            steps.with_nodes.append(creation.step)
        else:
            steps.independent.append(creation.step)
    return steps


def _summarize(service: ServiceId, stops: Collection[StopDecision], created: int = 0, spared: int = 0) -> str:
    """Describe a transaction, as in "shop.web: tasks 2 created, 1 marked for shutdown"."""
    stopped = sum(not stop.drop for stop in stops)
    forgotten = len(stops) - stopped
    counts = {"created": created, "marked for shutdown": stopped, "forgotten": forgotten, "left in place": spared}
    changes = [f"{count} {action}" for action, count in counts.items() if count]
    return f"{service}: tasks {', '.join(changes)}"
