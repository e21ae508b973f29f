"""Choose the machines to buy, by packing pending tasks onto hypothetical nodes with the real scheduler.

The first pending task that any available offer can run decides the candidates. The winner has the lowest cost per task
among those with which the pool's caps would still fit all tasks. A pass buys one machine; the next counts it as coming.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf
from random import Random
from typing import NamedTuple

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.features.pools.core.context import COST_ROUNDING, ON_THE_WAY, Pass, PoolView, name_offer, sum_costs
from swarmlet.features.pools.core.demand import Demand, place_all
from swarmlet.features.pools.core.effects import ProblemKind, Purchase, build_node_labels
from swarmlet.features.volumes.core.cluster import absence_s
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.machines import POOL_MACHINES_MAX, Machine, MachineOffer, MachineState
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import normalize_architecture
from swarmlet.model.spec import Resources
from swarmlet.workloads.controllers.nodes.records import LINUX, WORKER, build_scheduler_node
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest, SchedulerNode, Unplaceable, filters
from swarmlet.workloads.scheduler.rules import SchedulerRules

# An offer waits longer than its pool, so that the next attempt tries another.
POOL_BACKOFF = Backoff(30.0, 1800.0)
OFFER_BACKOFF = Backoff(120.0, 3600.0)
# Firmware and the kernel keep a share of a server's advertised memory, and a fixed amount on top.
SYSTEM_MEMORY_SHARE = 0.06
SYSTEM_MEMORY_BYTES = 64 << 20
CREATES_RUNNING_MAX = 5
PROBATION_S = 600.0
"""How long a new node is compared with the expectation for which it was bought."""
UNSATISFIED_KEPT_MAX = 100
_PASSING_FILTERS = (
    *(filters.data_locality, filters.node_is_up, filters.node_is_alive, filters.node_cordon),
    *(filters.service_affinity, filters.service_anti_affinity, filters.receives_log),
)
_LASTING_RULES = SchedulerRules([rule for rule in filters.FILTERS if rule not in _PASSING_FILTERS], ())


class _Candidate(Struct, frozen=True):
    """A machine that could be bought, and the tasks that it would leave pending."""

    pool: PoolView
    machine: Machine
    node: SchedulerNode
    left: list[PlacementRequest]


class _PoolOffer(NamedTuple):
    pool: PoolView
    offer: MachineOffer


def count_missing(run: Pass, pool: PoolView) -> int:
    """Return how many machines a pool lacks for its minimum. Those whose nodes are down do not count."""
    if pool.spec.is_removed:
        return 0
    count = len(pool.select(*ON_THE_WAY))
    for machine in pool.select(MachineState.JOINED, MachineState.DRAINING):
        if absence_s(run.inputs, machine.node) is None:
            count += 1
    return pool.spec.min_count - count


def record_unsatisfied(run: Pass, pool: PoolView, demand: Demand, displaced: Sequence[PlacementRequest]) -> None:
    """Remember the pending tasks that a node bought for them refuses even when it is empty."""
    inputs = run.inputs
    waiting = [*demand.pending, *displaced]
    refusals = dict[str, str]()
    for machine in pool.select(MachineState.JOINED):
        record = demand.view.nodes.get(machine.node)
        requests = {request.service: request for request in waiting if request.service in machine.bought_for}
        if not requests or record is None or not record.is_alive or inputs.now > machine.since + PROBATION_S:
            continue

        level = inputs.state.active_feature_level
        empty_node = build_scheduler_node(record.node, record.observed, inputs.voters, inputs.now, level)
        ledger = ClusterCapacity([demand.add_global_tasks(empty_node)], _LASTING_RULES)
        for service, request in requests.items():
            key = _hash_requirements(machine.offer, request)
            if key in pool.history.unsatisfied:
                continue
            reason = ledger.prepare_filters(request).rejection_reason(empty_node)
            if reason:
                refusals[key] = f"{machine.name} was bought for {service} but refused it ({reason})"

    if refusals:
        all_refusals = [*pool.history.unsatisfied.items(), *refusals.items()]
        latest_refusals = dict(all_refusals[-UNSATISFIED_KEPT_MAX:])
        run.propose(pool.build_history_update("; ".join(refusals.values()), unsatisfied=latest_refusals))


def scale_up(run: Pass, demand: Demand, displaced: Sequence[PlacementRequest], rng: Random) -> None:
    """Buy a machine for pending tasks, for `displaced` ones that must leave their node, or for a pool's minimum."""
    # The machines that are on their way take tasks first, so that no task is bought for twice.
    coming = []
    for pool in run.pools:
        for machine in pool.select(*ON_THE_WAY):
            coming.append(_build_node(pool, machine, demand))
    nodes = [*demand.copy_nodes(), *coming]
    pending = place_all(nodes, demand.pending) + place_all(coming, displaced)

    planner = _Planner(run, demand, nodes, rng)
    pools = [pool for pool in run.pools if not pool.spec.is_removed]
    buying_pools = [pool for pool in pools if not pool.spec.is_dry_run]
    chosen = planner.choose(buying_pools, pending)
    if chosen:
        pool = chosen.pool
        machine = chosen.machine
        summary = f"machine {machine.name} is requested as {name_offer(machine.offer)}, {machine.reason}"
        run.purchase = Purchase(pool.spec, machine, pool.build_history_update(summary))
        return

    # No later pass sees the purchases of a dry run, so this pass plays through all of them.
    dry_run_pools = [pool for pool in pools if pool.spec.is_dry_run]
    for _ in range(POOL_MACHINES_MAX):
        chosen = planner.choose(dry_run_pools, pending)
        if not chosen:
            break
        offer = chosen.machine.offer
        pending = chosen.left
        run.explain(chosen.pool, f"would create a {name_offer(offer)} (dry run), {chosen.machine.reason}")
        nodes.append(chosen.node)
        planner.imagined.append(chosen.machine)

    for pool in pools:
        planner.explain_refusal(pool, pending)


class _Planner:
    """The comparison of offers within one pass."""

    def __init__(self, run: Pass, demand: Demand, nodes: list[SchedulerNode], rng: Random) -> None:
        self._run = run
        self._demand = demand
        self._nodes = nodes
        self._rng = rng
        self.imagined: list[Machine] = []
        """The machines that dry-run pools would have bought so far."""

    def choose(self, pools: Sequence[PoolView], pending: list[PlacementRequest]) -> _Candidate | None:
        """Return the best machine for the first task that can be helped, or else for a pool below its minimum."""
        offers = []
        for pool in pools:
            for offer in pool.spec.offers:
                if not self._find_obstacle(pool, offer):
                    offers.append(_PoolOffer(pool, offer))

        for request in _distinct(pending):
            candidate = self._choose_for_task(offers, request, pending)
            if candidate:
                return candidate
        return self._choose_for_minimum(offers, pending)

    def _choose_for_task(
        self, offers: Sequence[_PoolOffer], request: PlacementRequest, pending: list[PlacementRequest]
    ) -> _Candidate | None:
        """Return the best machine that runs `request`, filled up with other pending tasks."""
        request_first = sorted(pending, key=lambda other: other != request)
        candidates = []
        for pool, offer in offers:
            if _hash_requirements(offer, request) in pool.history.unsatisfied:
                continue  # an earlier machine of this size refused the task
            candidate = self._pack(pool, offer, request_first)
            if len(candidate.left) < len(pending):
                candidates.append(candidate)
        if not candidates:
            return None

        def count_placed(candidate: _Candidate) -> int:
            return len(pending) - len(candidate.left)

        most_placed = max(map(count_placed, candidates))
        needed = max(pending.count(request), most_placed)
        return min(candidates, key=lambda candidate: self._rank(candidate, count_placed(candidate), needed))

    def _choose_for_minimum(self, offers: Sequence[_PoolOffer], pending: list[PlacementRequest]) -> _Candidate | None:
        """Return the best empty machine of a pool that is below its minimum."""
        candidates = []
        for pool, offer in offers:
            if self._count_missing(pool) > 0:
                candidates.append(self._pack(pool, offer, []))
        if not candidates:
            return None
        best = min(candidates, key=lambda candidate: self._rank(candidate, 1, self._count_missing(candidate.pool)))
        return _Candidate(best.pool, best.machine, best.node, pending)

    def explain_refusal(self, pool: PoolView, pending: list[PlacementRequest]) -> None:
        """Explain why a pool buys nothing for its minimum and for each kind of pending task."""
        largest_first = sorted(pool.spec.offers, key=lambda offer: (-offer.memory_bytes, -offer.cpus))
        if not largest_first:
            return
        problem = None if pool.spec.is_dry_run else ProblemKind.DEMAND_UNMET
        if self._count_missing(pool) > 0:
            cause = self._find_obstacle(pool, largest_first[-1])
            self._run.explain(pool, f"the pool is below its minimum of {pool.spec.min_count}: {cause}", problem=problem)

        for request in _distinct(pending):
            subject = f"no machine for {pending.count(request)} pending of {request.service}"
            refusals = []
            suitable_offers = []
            for offer in largest_first:
                refusal = self._find_refusal(pool, offer, request)
                if refusal:
                    refusals.append(refusal)
                else:
                    suitable_offers.append(offer)
            if not suitable_offers:
                cause = f"a new {name_offer(largest_first[0])} would not do: {refusals[0]}"
                self._run.explain(pool, f"{subject}: {cause}", service=request.service)
                continue

            # The pool could run the task, so it is a problem that it buys nothing.
            smallest_offer = suitable_offers[-1]
            earlier_refusal = pool.history.unsatisfied.get(_hash_requirements(smallest_offer, request))
            if earlier_refusal:
                cause = f"{earlier_refusal}: fix that and save the pool again"
            else:
                cause = self._find_obstacle(pool, smallest_offer)
            self._run.explain(pool, f"{subject}: {cause}", problem=problem, service=request.service)

    def _count_missing(self, pool: PoolView) -> int:
        imagined_count = sum(machine.pool == pool.spec.name for machine in self.imagined)
        return count_missing(self._run, pool) - imagined_count

    def _count_room(self, pool: PoolView, offer: MachineOffer) -> int:
        """Return how many more machines of an offer the caps allow. Every server that may exist counts."""
        spec = pool.spec
        used = [machine.offer for machine in self.imagined if machine.pool == spec.name]
        for stored in pool.machines:
            used += [stored.value.offer] * (1 + pool.count_duplicates(stored.value))
        for machine_id, servers in pool.log.latest.servers.items():
            if machine_id not in self._run.inputs.state.machines and machine_id in pool.history.retired:
                # The record with the offer of this stray is gone, so assume the worst.
                dearest_offer = max(spec.offers, key=lambda offer: offer.hourly_cost or 0.0)
                used += [dearest_offer] * len(servers)

        room = spec.max_count - len(used)
        if spec.max_hourly_cost is None:
            return room
        budget = spec.max_hourly_cost + COST_ROUNDING - sum_costs(used)
        cost = sum_costs([offer])
        if budget < cost:
            return 0
        if not cost:
            return room
        return min(room, int(budget / cost))

    def _find_obstacle(self, pool: PoolView, offer: MachineOffer) -> str:
        spec = pool.spec
        failure = pool.history.failure
        if self._count_room(pool, offer) <= 0:
            cost = "" if spec.max_hourly_cost is None else f" or {spec.max_hourly_cost:g} an hour"
            return f"the pool is at its cap of {spec.max_count} machines{cost}"

        offer_failure = pool.history.offer_failures.get(name_offer(offer))
        for last_failure, backoff in ((failure, POOL_BACKOFF), (offer_failure, OFFER_BACKOFF)):
            if not last_failure:
                continue
            delay_s = backoff.delay_s(last_failure.count)
            if not self._run.is_due(last_failure.at + delay_s):
                return f"waiting {delay_s:g} s after a failure: {last_failure.reason}"

        if failure and pool.select(*ON_THE_WAY):
            return "after a failure, one machine must join before the next is created"
        if len(pool.select(MachineState.REQUESTED)) >= CREATES_RUNNING_MAX:
            return "earlier creates are unconfirmed"
        return ""

    def _find_refusal(self, pool: PoolView, offer: MachineOffer, request: PlacementRequest) -> str:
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
            reason=f"for the pool's minimum of {pool.spec.min_count}",
        )
        node = _build_node(pool, machine, self._demand)
        ledger = ClusterCapacity([*self._nodes, node])
        left = list[PlacementRequest]()
        placed = Counter[ServiceId]()
        for request in requests:
            # Skip a task if an equal one was just refused, and all tasks if the first one was refused.
            is_hopeless = left and (request == left[-1] or not placed)
            if is_hopeless or isinstance(ledger.place_on(node.id, request), Unplaceable):
                left.append(request)
            else:
                placed[request.service] += 1

        if placed:
            reason = "for " + ", ".join(f"{count} pending of {service}" for service, count in placed.most_common(3))
            machine = machine.model_copy(update={"reason": reason, "bought_for": tuple(placed)})
        return _Candidate(pool, machine, node, left)

    def _rank(self, candidate: _Candidate, placed: int, needed: int) -> tuple[float, ...]:
        """Rank a machine that takes `placed` tasks; lower is better. Ties go to the emptiest location."""
        pool = candidate.pool
        offer = candidate.machine.offer
        shortfall = max(needed - placed * self._count_room(pool, offer), 0)
        cost = inf if offer.hourly_cost is None else round(offer.hourly_cost / placed, 9)
        neighbours = sum(stored.value.offer.location == offer.location for stored in pool.machines)
        return shortfall, cost, offer.memory_bytes / placed, offer.cpus / placed, -placed, neighbours


def _distinct(requests: Sequence[PlacementRequest]) -> Iterator[PlacementRequest]:
    """Yield the first of each run of equal requests."""
    for index, request in enumerate(requests):
        if index == 0 or request != requests[index - 1]:
            yield request


def _hash_requirements(offer: MachineOffer, request: PlacementRequest) -> str:
    names = f"{offer.size} {request.service} {request.image} {request.host_ports}".encode()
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
