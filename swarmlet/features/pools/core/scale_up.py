"""Choose the machines to buy, by packing pending tasks onto hypothetical nodes with the real scheduler.

An offer is a server size in a location. The candidates are the offers that can run the first pending task that any
offer can run. Offers with which all pending tasks fit within the pool's caps are preferred, and then the lowest cost
per task wins. A pass buys one machine, and the next pass counts that machine's capacity although it has not joined yet.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf
from random import Random
from typing import NamedTuple

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.features.pools.core.context import (
    COST_ROUNDING,
    PROVISIONING_STATES,
    AutoscalerPass,
    PoolView,
    format_offer,
    sum_costs,
)
from swarmlet.features.pools.core.demand import Demand, place_all
from swarmlet.features.pools.core.effects import ProblemKind, Purchase, build_node_labels
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.machines import POOL_MACHINES_MAX, Machine, MachineOffer, MachineState
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.spec import Resources
from swarmlet.workloads.controllers.nodes.records import LINUX, WORKER, build_scheduler_node
from swarmlet.workloads.controllers.volumes.data_nodes import absence_s
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest, SchedulerNode, Unplaceable, filters
from swarmlet.workloads.scheduler.rules import SchedulerRules

# Delays after a failed purchase. The failed offer waits longer than its pool, so the next attempt uses another offer.
POOL_BACKOFF = Backoff(30.0, 1800.0)
OFFER_BACKOFF = Backoff(120.0, 3600.0)
# Firmware and the kernel keep a share of a server's advertised memory, and a fixed amount on top.
SYSTEM_MEMORY_SHARE = 0.06
SYSTEM_MEMORY_BYTES = 64 << 20
CREATES_RUNNING_MAX = 5
PROBATION_S = 600.0
"""How long after a node has joined it is checked for rejecting the tasks that it was bought for."""
UNSATISFIED_KEPT_MAX = 100
"""How many such rejections a pool's history remembers."""
_TRANSIENT_FILTERS = (
    *(filters.data_locality, filters.node_is_up, filters.node_is_alive, filters.node_cordon),
    *(filters.service_affinity, filters.service_anti_affinity, filters.receives_log),
)
"""Scheduler filters whose result depends on the cluster's current state, not on the kind of server."""
_PERMANENT_RULES = SchedulerRules([rule for rule in filters.FILTERS if rule not in _TRANSIENT_FILTERS], ())


class _Candidate(Struct, frozen=True):
    """A machine that could be bought, and the tasks that it would leave pending."""

    pool: PoolView
    machine: Machine
    node: SchedulerNode
    unplaced: list[PlacementRequest]


class _PoolOffer(NamedTuple):
    """A server size and location, with the pool that may buy it."""

    pool: PoolView
    offer: MachineOffer


def count_missing(run: AutoscalerPass, pool: PoolView) -> int:
    """Return how many machines a pool lacks for its minimum; negative if it has more.

    Machines that have not joined yet count. Machines whose nodes are down do not.
    """
    if pool.spec.is_removed:
        return 0
    count = len(pool.select(*PROVISIONING_STATES))
    for machine in pool.select(MachineState.JOINED, MachineState.DRAINING):
        is_node_up = absence_s(run.inputs, machine.node) is None
        if is_node_up:
            count += 1
    return pool.spec.min_count - count


def record_unsatisfied(
    run: AutoscalerPass, pool: PoolView, demand: Demand, displaced: Sequence[PlacementRequest]
) -> None:
    """Record in the pool's history the pending tasks that a node bought for them would reject even when empty.

    Otherwise the autoscaler would buy the same unsuitable size again and again.
    """
    inputs = run.inputs
    waiting = [*demand.pending, *displaced]
    refusals = dict[str, str]()
    for machine in pool.select(MachineState.JOINED):
        node_record = demand.view.nodes.get(machine.node)
        requests = {request.service: request for request in waiting if request.service in machine.bought_for}
        # Check only a live node that has joined recently, and whose intended tasks are still waiting.
        is_past_probation = inputs.now > machine.since + PROBATION_S
        if not requests or node_record is None or not node_record.is_alive or is_past_probation:
            continue

        # Ask the scheduler whether the real node would accept each task if it ran only the global services.
        feature_level = inputs.state.active_feature_level
        empty_node = build_scheduler_node(
            node_record.node, node_record.observed, inputs.voters, inputs.now, feature_level
        )
        cluster_capacity = ClusterCapacity([demand.add_global_tasks(empty_node)], _PERMANENT_RULES)
        for service, request in requests.items():
            key = _hash_requirements(machine.offer, request)
            if key in pool.history.unsatisfied:
                continue
            reason = cluster_capacity.prepare_filters(request).rejection_reason(empty_node)
            if reason:
                refusals[key] = f"{machine.name} was bought for {service} but refused it ({reason})"

    if refusals:
        all_refusals = [*pool.history.unsatisfied.items(), *refusals.items()]
        latest_refusals = dict(all_refusals[-UNSATISFIED_KEPT_MAX:])
        run.propose(pool.build_history_update("; ".join(refusals.values()), unsatisfied=latest_refusals))


def scale_up(run: AutoscalerPass, demand: Demand, displaced: Sequence[PlacementRequest], rng: Random) -> None:
    """Buy one machine for pending tasks, for `displaced` tasks that must leave their node, or for a pool's minimum."""
    # Place tasks first on the machines that are bought but have not joined, so that no task causes two purchases.
    joining_nodes = []
    for pool in run.pools:
        for machine in pool.select(*PROVISIONING_STATES):
            joining_nodes.append(_build_node(pool, machine, demand))
    nodes = [*demand.copy_nodes(), *joining_nodes]
    # `place_all` returns the tasks that do not fit. Displaced tasks are already known to fit on no existing node.
    pending = place_all(nodes, demand.pending) + place_all(joining_nodes, displaced)

    planner = _Planner(run, demand, nodes, rng)
    pools = [pool for pool in run.pools if not pool.spec.is_removed]
    buying_pools = [pool for pool in pools if not pool.spec.is_dry_run]
    chosen = planner.choose(buying_pools, pending)
    if chosen:
        pool = chosen.pool
        machine = chosen.machine
        summary = f"machine {machine.name} is requested as {format_offer(machine.offer)}, {machine.reason}"
        run.purchase = Purchase(pool.spec, machine, pool.build_history_update(summary))
        return

    # A dry-run pool stores no purchase that a later pass could build on, so this pass simulates all of its purchases.
    dry_run_pools = [pool for pool in pools if pool.spec.is_dry_run]
    for _ in range(POOL_MACHINES_MAX):
        chosen = planner.choose(dry_run_pools, pending)
        if not chosen:
            break
        offer = chosen.machine.offer
        pending = chosen.unplaced
        run.explain(chosen.pool, f"would create a {format_offer(offer)} (dry run), {chosen.machine.reason}")
        nodes.append(chosen.node)
        planner.dry_run_machines.append(chosen.machine)

    for pool in pools:
        planner.explain_refusal(pool, pending)


class _Planner:
    """Compares the pools' offers (server sizes in locations) within one pass, to choose the machine to buy."""

    def __init__(self, run: AutoscalerPass, demand: Demand, nodes: list[SchedulerNode], rng: Random) -> None:
        self._run = run
        self._demand = demand
        self._nodes = nodes
        """The existing nodes, and those that are expected to join."""
        self._rng = rng
        self.dry_run_machines: list[Machine] = []
        """The machines that dry-run pools would have bought so far."""

    def choose(self, pools: Sequence[PoolView], pending: list[PlacementRequest]) -> _Candidate | None:
        """Return the best machine for the first pending task that an offer can run, else for a pool's minimum."""
        offers = []
        for pool in pools:
            for offer in pool.spec.offers:
                if not self._find_purchase_obstacle(pool, offer):
                    offers.append(_PoolOffer(pool, offer))

        for request in _skip_repeats(pending):
            candidate = self._choose_for_task(offers, request, pending)
            if candidate:
                return candidate
        return self._choose_for_minimum(offers, pending)

    def _choose_for_task(
        self, offers: Sequence[_PoolOffer], request: PlacementRequest, pending: list[PlacementRequest]
    ) -> _Candidate | None:
        """Return the best machine that runs `request`, filled up with other pending tasks."""
        # Move `request` and its identical replicas to the front, so that they are packed first.
        request_first = sorted(pending, key=lambda other: other != request)
        candidates = []
        for pool, offer in offers:
            if _hash_requirements(offer, request) in pool.history.unsatisfied:
                continue  # an earlier machine of this size refused the task
            candidate = self._pack(pool, offer, request_first)
            takes_some_task = len(candidate.unplaced) < len(pending)
            if takes_some_task:
                candidates.append(candidate)
        if not candidates:
            return None

        def count_placed(candidate: _Candidate) -> int:
            return len(pending) - len(candidate.unplaced)

        # All candidates are ranked against one goal, `needed`: how many tasks the pool should be able to place within
        # its caps. The goal is all pending replicas of this task, but at least what the fullest candidate takes.
        most_placed = max(map(count_placed, candidates))
        needed = max(pending.count(request), most_placed)
        return min(candidates, key=lambda candidate: self._rank(candidate, count_placed(candidate), needed))

    def _choose_for_minimum(self, offers: Sequence[_PoolOffer], pending: list[PlacementRequest]) -> _Candidate | None:
        """Return the best machine for a pool that is below its minimum count, or None if there is no such pool."""
        candidates = []
        for pool, offer in offers:
            if self._count_missing(pool) > 0:
                candidates.append(self._pack(pool, offer, []))
        if not candidates:
            return None
        # `_rank` counts tasks. Here each missing machine counts as one needed task, and each candidate as placing one.
        best = min(
            candidates,
            key=lambda candidate: self._rank(candidate, placed=1, needed=self._count_missing(candidate.pool)),
        )
        # The machine is not bought for any task, so all tasks stay pending.
        return _Candidate(best.pool, best.machine, best.node, unplaced=pending)

    def explain_refusal(self, pool: PoolView, pending: list[PlacementRequest]) -> None:
        """Explain why a pool buys nothing for its minimum and for each kind of pending task."""
        largest_first = sorted(pool.spec.offers, key=lambda offer: (-offer.memory_bytes, -offer.cpus))
        if not largest_first:
            return
        problem = None if pool.spec.is_dry_run else ProblemKind.DEMAND_UNMET
        if self._count_missing(pool) > 0:
            cause = self._find_purchase_obstacle(pool, largest_first[-1])  # the smallest offer
            self._run.explain(pool, f"the pool is below its minimum of {pool.spec.min_count}: {cause}", problem=problem)

        for request in _skip_repeats(pending):
            # Find the offers whose servers could run the task. If there is none, the pool is not meant for it.
            subject = f"no machine for {pending.count(request)} pending of {request.service}"
            refusals = []
            suitable_offers = []
            for offer in largest_first:
                refusal = self._find_scheduler_rejection(pool, offer, request)
                if refusal:
                    refusals.append(refusal)
                else:
                    suitable_offers.append(offer)
            if not suitable_offers:
                cause = f"a new {format_offer(largest_first[0])} would not do: {refusals[0]}"
                self._run.explain(pool, f"{subject}: {cause}", service=request.service)
                continue

            # The pool could run the task but buys no machine for it, which is reported as a problem.
            smallest_offer = suitable_offers[-1]
            earlier_refusal = pool.history.unsatisfied.get(_hash_requirements(smallest_offer, request))
            if earlier_refusal:
                cause = f"{earlier_refusal}: fix that and save the pool again"
            else:
                cause = self._find_purchase_obstacle(pool, smallest_offer)
            self._run.explain(pool, f"{subject}: {cause}", problem=problem, service=request.service)

    def _count_missing(self, pool: PoolView) -> int:
        """Return how many machines a pool lacks for its minimum, after this pass's dry-run purchases."""
        dry_run_count = sum(machine.pool == pool.spec.name for machine in self.dry_run_machines)
        return count_missing(self._run, pool) - dry_run_count

    def _count_purchasable(self, pool: PoolView, offer: MachineOffer) -> int:
        """Return how many more machines of an offer fit within the pool's caps on machine count and hourly cost."""
        spec = pool.spec
        # Collect one offer for every server that may exist, including duplicates and leftovers of former machines.
        existing_offers = [machine.offer for machine in self.dry_run_machines if machine.pool == spec.name]
        for stored in pool.machines:
            existing_offers += [stored.value.offer] * (1 + pool.count_duplicates(stored.value))
        # Leftovers are in the provider's latest server listing, although their machines are deleted ("retired").
        for machine_id, servers in pool.log.latest.servers.items():
            if machine_id not in self._run.inputs.state.machines and machine_id in pool.history.retired:
                # The machine's record is gone, so the size of its leftover server is unknown. Assume the highest price.
                costliest_offer = max(spec.offers, key=lambda offer: offer.hourly_cost or 0.0)
                existing_offers += [costliest_offer] * len(servers)

        free_count = spec.max_count - len(existing_offers)
        if spec.max_hourly_cost is None:
            return free_count
        budget = spec.max_hourly_cost + COST_ROUNDING - sum_costs(existing_offers)
        cost = sum_costs([offer])
        if budget < cost:
            return 0
        if not cost:
            return free_count  # the budget does not limit servers that cost nothing
        return min(free_count, int(budget / cost))

    def _find_purchase_obstacle(self, pool: PoolView, offer: MachineOffer) -> str:
        """Return why the pool cannot buy an offer now (a cap or a back-off), or an empty string if it can."""
        spec = pool.spec
        failure = pool.history.failure
        if self._count_purchasable(pool, offer) <= 0:
            cost = "" if spec.max_hourly_cost is None else f" or {spec.max_hourly_cost:g} an hour"
            return f"the pool is at its cap of {spec.max_count} machines{cost}"

        offer_failure = pool.history.offer_failures.get(format_offer(offer))
        for last_failure, backoff in ((failure, POOL_BACKOFF), (offer_failure, OFFER_BACKOFF)):
            if not last_failure:
                continue
            delay_s = backoff.delay_s(last_failure.count)
            if not self._run.is_due(last_failure.at + delay_s):
                return f"waiting {delay_s:g} s after a failure: {last_failure.reason}"

        if failure and pool.select(*PROVISIONING_STATES):
            return "after a failure, one machine must join before the next is created"
        if len(pool.select(MachineState.REQUESTED)) >= CREATES_RUNNING_MAX:
            return "earlier creates are unconfirmed"
        return ""

    def _find_scheduler_rejection(self, pool: PoolView, offer: MachineOffer, request: PlacementRequest) -> str:
        """Return why the scheduler would not put a task on a new, empty server of an offer; otherwise ""."""
        node = self._pack(pool, offer, []).node
        return ClusterCapacity([*self._nodes, node]).prepare_filters(request).rejection_reason(node) or ""

    def _pack(self, pool: PoolView, offer: MachineOffer, requests: list[PlacementRequest]) -> _Candidate:
        """Fill a hypothetical machine with tasks. It stays empty if the first one does not fit."""
        machine = Machine(
            id=f"{self._rng.getrandbits(48):012x}",
            pool=pool.spec.name,
            offer=offer,
            state=MachineState.REQUESTED,
            since=self._run.inputs.now,
            reason=f"for the pool's minimum of {pool.spec.min_count}",  # replaced below if it takes any task
        )
        node = _build_node(pool, machine, self._demand)
        cluster_capacity = ClusterCapacity([*self._nodes, node])
        unplaced = list[PlacementRequest]()
        placed_counts = Counter[ServiceId]()
        for request in requests:
            # The machine would be bought for the first task. If that does not fit, the others are not tried.
            has_rejected_first_task = bool(unplaced) and not placed_counts
            has_just_rejected_equal_task = bool(unplaced) and request == unplaced[-1]
            is_hopeless = has_rejected_first_task or has_just_rejected_equal_task
            if is_hopeless or isinstance(cluster_capacity.place_on(node.id, request), Unplaceable):
                unplaced.append(request)
            else:
                placed_counts[request.service] += 1

        if placed_counts:
            reason = "for " + ", ".join(
                f"{count} pending of {service}" for service, count in placed_counts.most_common(3)
            )
            machine = machine.model_copy(update={"reason": reason, "bought_for": tuple(placed_counts)})
        return _Candidate(pool, machine, node, unplaced)

    def _rank(self, candidate: _Candidate, placed: int, needed: int) -> tuple[float, ...]:
        """Return the sort key of a candidate machine that runs `placed` of `needed` tasks. Lower is better."""
        pool = candidate.pool
        offer = candidate.machine.offer
        # The tasks that would stay pending even if the pool bought this offer up to its caps.
        shortfall = max(needed - placed * self._count_purchasable(pool, offer), 0)
        # Rounding lets equal prices tie despite floating-point error.
        cost_per_task = inf if offer.hourly_cost is None else round(offer.hourly_cost / placed, 9)
        machines_in_location = sum(stored.value.offer.location == offer.location for stored in pool.machines)
        # Among equally cheap offers, prefer the tightest fit, then more tasks, then the least used location.
        return shortfall, cost_per_task, offer.memory_bytes / placed, offer.cpus / placed, -placed, machines_in_location


def _skip_repeats(requests: Sequence[PlacementRequest]) -> Iterator[PlacementRequest]:
    """Yield the requests, without those that equal their predecessor."""
    for index, request in enumerate(requests):
        if index == 0 or request != requests[index - 1]:
            yield request


def _hash_requirements(offer: MachineOffer, request: PlacementRequest) -> str:
    """Return the key under which a pool's history records that this server size rejected this kind of task."""
    names = f"{offer.size} {request.service} {request.image} {request.host_ports}".encode()
    names += " ".join(request.device_paths).encode()
    return hashlib.sha256(names + encode(request.reservations) + encode(request.placement)).hexdigest()[:16]


def _build_node(pool: PoolView, machine: Machine, demand: Demand) -> SchedulerNode:
    """Build the node that a machine is expected to become, with the tasks of the global services."""
    offer = machine.offer
    memory_bytes = max(int(offer.memory_bytes * (1 - SYSTEM_MEMORY_SHARE)) - SYSTEM_MEMORY_BYTES, 0)
    node = SchedulerNode(
        id=NodeId(machine.name),
        name=machine.name,
        status=NodeStatus.UP,
        liveness=Liveness.ALIVE,
        capacity=Resources(cpus=offer.cpus, memory_bytes=memory_bytes),
        labels=build_node_labels(pool.spec, machine),
        role=WORKER,
        os=LINUX,
        architecture=normalize_architecture(offer.architecture),
        taints=pool.spec.taints,
    )
    return demand.add_global_tasks(node)
