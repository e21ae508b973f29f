"""The reconcile pass: compute the transactions that move observed state towards desired state.

It is level-triggered and pure, so any peer can take over after any transaction. Once its transactions are applied it
proposes nothing more until an observation changes or `wake_at` is reached. Each transaction is guarded by comparisons
on the objects it depends on. Observations (readiness, free capacity) cannot be guarded; the next pass corrects stale
decisions.

Phases: `Situation` -> `ClusterView` -> `Plans` -> `PlacedPlans` -> `Decisions` -> `Outcome`. Those from `Plans` to
`Decisions` can run for a subset of services (see `passes`).

Node updates come first, with their consequences, so a node failure and its replacement tasks are one commit. Then come
each service's transactions, and last the new replica counts, which the next pass acts on.

An exception while reconciling a service is raised as its `ServiceFault` (see `isolation`).
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId
from swarmlet.model.observed import ServiceProblem
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.controllers.addresses import given_addresses, given_subnets
from swarmlet.workloads.controllers.changes.clocks import taken_back
from swarmlet.workloads.controllers.changes.garbage_collection import collected
from swarmlet.workloads.controllers.changes.steps import StopDecision, pack
from swarmlet.workloads.controllers.dependencies import init_ends
from swarmlet.workloads.controllers.outcome import Decisions, Outcome, Situation, legible
from swarmlet.workloads.controllers.placement.allocations import Allocations
from swarmlet.workloads.controllers.placement.jobs import place_one_off_runs, plan_job
from swarmlet.workloads.controllers.placement.rebalance import gently
from swarmlet.workloads.controllers.placement.reservations import ReservationLedger
from swarmlet.workloads.controllers.placement.tasks import Placing
from swarmlet.workloads.controllers.plans import Plans
from swarmlet.workloads.controllers.scaling.autoscale import scale_all
from swarmlet.workloads.controllers.scaling.sleep import put_to_sleep
from swarmlet.workloads.controllers.services.dead_tasks import clear_removed, expire
from swarmlet.workloads.controllers.services.eviction import request_eviction
from swarmlet.workloads.controllers.services.plan import ServicePlan, finish
from swarmlet.workloads.controllers.view.cluster import ClusterView


class PlacedPlans(Struct, frozen=True):
    """Plans whose vacancies have been through the scheduler."""

    plans: Plans
    decisions: Decisions
    """So far only for jobs, whose runs are decided during placement."""


def reconcile(situation: Situation) -> Outcome:
    """Run a full reconcile pass from scratch. Raises `ServiceFault` for a service that is not quarantined."""
    return whole_pass(situation, Allocations())[0]


def whole_pass(situation: Situation, allocations: Allocations) -> tuple[Outcome, ClusterView | None, Decisions | None]:
    """Run a full pass and also return its view and decisions; those are None if it only repairs timestamps."""
    if corrections := taken_back(situation.state, situation.now):
        return Outcome([], {}, corrections, wake_at=situation.now), None, None
    situation = legible(situation)
    view = ClusterView.of(situation)
    decided = decide(view, allocations)
    outcome = outcome_of(situation, view, decided, known={})
    services = situation.state.services
    disturbed = (id_ in view.aside or services[id_].value.spec.job is None for id_ in outcome.problems)
    if situation.settings.rebalance and not outcome.transactions and not any(disturbed):
        others = gently(view)
        wake_times = [*view.alarms.values(), *([outcome.wake_at] if outcome.wake_at else [])]
        outcome = replace(outcome, others=others, wake_at=min(wake_times, default=None))
    return outcome, view, decided


def decide(
    view: ClusterView,
    allocations: Allocations,
    among: Collection[ServiceId] | None = None,
    competing: Collection[ServiceId] = (),
) -> Decisions:
    """Plan and place all services, or only those in `among`, plus the `competing` ones if capacity changes.

    Raises `NeedsWholePass` if the subset turns out to be insufficient.
    """
    view.reset_alarms(among or ())
    plans = Plans.of(view, among)
    if among is not None and plans.take_or_free_room:
        more = set(competing) - set(among)
        among = more | set(among)
        view.reset_alarms(more)
        plans |= Plans.of(view, more)
    return _finish(view, _place(view, plans, allocations, among), among)


def _place(
    view: ClusterView, planned: Plans, allocations: Allocations, among: Collection[ServiceId] | None
) -> PlacedPlans:
    """Place tasks by priority, filling all empty slots before any surge tasks."""
    allocations.outdate(planned, view.with_tasks() if among is None else among)
    placing = Placing(view, ReservationLedger(view, planned, allocations, is_whole=among is None))
    plans, declared, decisions = planned.services, view.state.services, Decisions(frozenset(among or ()))
    ids = (declared.keys() if among is None else declared.keys() & among) - view.aside
    # At equal priority services come before jobs, which can wait.
    ranks = (
        (-declared[id_].value.spec.priority, declared[id_].value.spec.job is not None, _claim(plans.get(id_)), id_)
        for id_ in ids
    )
    by_priority = [declared[id_] for *_, id_ in sorted(ranks)]
    for service in by_priority:
        with view.deciding_on(service.value.id):
            if service.value.spec.job is not None:
                plan_job(view, service, placing, decisions)
            else:
                placing.fill(plans[service.value.id], beside=False)
    for id_ in (each.value.id for each in by_priority if each.value.id in plans):
        with view.deciding_on(id_):
            placing.fill(plans[id_], beside=True)
    for id_ in sorted(ids & {run.value.service for run in view.state.one_off_runs.values()}):
        with view.deciding_on(id_):
            place_one_off_runs(view, id_, placing, decisions)
    return PlacedPlans(planned, decisions)


def _claim(plan: ServicePlan | None) -> int:
    """Rank a service among equal priorities, so that on a full cluster new slots cannot displace existing ones."""
    vacancies = plan.vacancies if plan is not None else ()
    if plan is None or not any(each.key in plan.newest for each in vacancies):
        return 3
    if plan.service.spec.is_pinned_by_data:
        return 0
    return 1 if any(plan.made_room(each) for each in vacancies) else 2


def _finish(view: ClusterView, placed: PlacedPlans, among: Collection[ServiceId] | None) -> Decisions:
    plans, decisions = placed.plans, placed.decisions
    of_jobs, decisions.of_services = decisions.of_services, {}
    for id_, plan in plans.services.items():
        with view.deciding_on(id_):
            finish(plan)
            expire(view, plan)
            commit_service(view, plan, decisions)
        if plan.report.lines:
            decisions.problems[id_] = plan.report.problem(id_)
    there = view.with_tasks() - view.aside
    for id_ in sorted(there if among is None else there & set(among)):
        with view.deciding_on(id_):
            if stops := clear_removed(view, id_):
                commit_removed(view, id_, stops, decisions)
    for id_, turn in of_jobs.items():
        # Leftover tasks of removed runs stop before a new run starts.
        decisions.of_services.setdefault(id_, []).extend(turn)
    wanting = {id_ for id_, plan in plans.services.items() if plan.vacancies or plan.waits_for_data_node}
    decisions.wanting = frozenset(wanting | {run.service.id for run in plans.runs.values() if run.vacancies})
    return decisions


def outcome_of(
    situation: Situation,
    view: ClusterView,
    decided: Decisions,
    known: Mapping[ServiceId, ServiceProblem],
    *,
    collects: bool = True,
) -> Outcome:
    """Assemble a pass's result, adding autoscaling, address allocation and garbage collection to the decisions.

    `known` holds the previous pass's problems. `collects` enables garbage collection.
    """
    problems = {id_: each for id_, each in known.items() if id_ not in decided.asked}
    problems |= {id_: _left_alone(id_, situation.aside.get(id_, "")) for id_ in view.aside}
    problems |= decided.problems
    of_nodes = commit_nodes(view, decided)
    of_services = {id_: turn for id_, turn in decided.of_services.items() if turn}
    written = _written([*of_nodes, *(each for turn in of_services.values() for each in turn)])
    others = pack(init_ends(view, written), "how tasks ended that others wait for")
    others += pack(view.data.confirmations(written), "data is in use on its node")
    written |= _written(others)
    scaled, wake_times = scale_all(situation, lambda id_: (each.task for each in view.tasks_of(id_)), written)
    others += scaled
    asleep, idle = put_to_sleep(situation, written | _written(others))
    others, wake_times = others + asleep, wake_times + idle
    others += given_addresses(situation.state, situation.settings.virtual_addresses)
    others += given_subnets(situation.state, situation.settings.task_addresses)
    others += collected(situation.state, written | _written(others)) if collects else []
    return Outcome(of_nodes, of_services, others, problems, min([*view.alarms.values(), *wake_times], default=None))


def _written(transactions: Iterable[Transaction]) -> set[str]:
    return {operation.key for done in transactions for operation in done.operations}


def _left_alone(service: ServiceId, why: str) -> ServiceProblem:
    """Describe a quarantined service. `why` is empty if it only shares a pod with the faulty one."""
    cause = f"the leader fails to decide about it ({why})" if why else "the leader fails to decide about its pod"
    message = f"{cause}: what runs of it goes on as it is; this is tried again, and the leader's log says more"
    return ServiceProblem(service=service, message=message)


SURVIVORS_COMPARED_MAX = 1_000
"""Remaining tasks that guard a scale-down. Beyond this, the next pass corrects a missing task."""

NODES_NAMED_MAX = 10
"""Nodes listed in a transaction's reason."""


def commit_service(view: ClusterView, plan: ServicePlan, decisions: Decisions) -> None:
    """Turn a service's plan into ordered transactions and add them to `decisions`."""
    joined, alone, surplus = _steps(view, plan)
    summary = _reason(plan.service.id, plan.stops.values(), len(plan.creations), len(plan.spared))
    reason, progress, of_rollout = summary, plan.progress, plan.progress.step()
    if of_rollout and not progress.rolls_back:
        # Store the rollout's state before moving its tasks.
        reason = f"{progress.describe()}; {summary}" if alone else progress.describe()
        alone.insert(0, of_rollout)
    staying = (task.compare for task in view.tasks_of(plan.service.id) if task.runs and task.id not in plan.stops)
    survivors = tuple(islice(staying, SURVIVORS_COMPARED_MAX)) if surplus else ()
    transactions = pack(alone, reason) + pack(surplus, summary, survivors)
    # Spared tasks may guard the scale-down, so write them afterwards.
    transactions += pack(
        [request_eviction(task.stored, "") for task in plan.spared if task.id not in plan.stops], summary
    )
    if of_rollout and progress.rolls_back:
        # Write the service only after the transactions that it guards.
        transactions += pack([of_rollout], progress.describe())
    decisions.with_nodes += joined
    decisions.of_services[plan.service.id] = transactions


def commit_removed(view: ClusterView, service: ServiceId, stops: Sequence[StopDecision], decisions: Decisions) -> None:
    """Add the transactions that stop the leftover tasks of a removed service or job run."""
    decisions.with_nodes += [stop.step(view.now) for stop in stops if stop.rests_on_change]
    alone = [stop.step(view.now) for stop in stops if not stop.rests_on_change]
    decisions.of_services.setdefault(service, []).extend(pack(alone, _reason(service, stops)))


def commit_nodes(view: ClusterView, decisions: Decisions) -> list[Transaction]:
    """Return the node transactions. Node objects are written last, after the steps that they guard."""
    changed = [record for record in view.nodes.values() if record.changes]
    steps = [Transaction((record.compare,), (put(record.node.key, record.node),)) for record in changed]
    summary = ", ".join(f"{record.node.name} is {record.node.status}" for record in changed[:NODES_NAMED_MAX])
    return pack([*decisions.with_nodes, *steps], summary)


def _steps(view: ClusterView, plan: ServicePlan) -> tuple[list[Transaction], list[Transaction], list[Transaction]]:
    """Split the service's steps into those tied to a node update, independent ones and scale-down stops."""
    joined: list[Transaction] = []
    alone: list[Transaction] = []
    surplus: list[Transaction] = []
    created = {each.task.id: each for each in plan.creations}
    successors = {plan.newest[key].id: id_ for id_, each in created.items() if (key := each.vacancy.key) in plan.newest}
    for id_, stop in plan.stops.items():
        step, touches = stop.step(view.now), stop.rests_on_change
        if id_ in successors:
            successor = created.pop(successors[id_])
            step, touches = step.plus(successor.step), touches or successor.node.changes
        if stop.if_others_stay and not stop.drop:
            if not touches:  # otherwise defer to the next pass: it depends on both the old node and the other tasks
                surplus.append(step)
        else:
            (joined if touches else alone).append(step)
    for each in created.values():
        (joined if each.node.changes else alone).append(each.step)
    return joined, alone, surplus


def _reason(service: ServiceId, stops: Collection[StopDecision], created: int = 0, spared: int = 0) -> str:
    stopped = sum(not stop.drop for stop in stops)
    forgotten = len(stops) - stopped
    counts = {"created": created, "told to stop": stopped, "forgotten": forgotten, "left where they are": spared}
    return f"{service}: tasks " + ", ".join(f"{count} {what}" for what, count in counts.items() if count)
