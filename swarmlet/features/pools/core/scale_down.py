"""Drain one pool node at a time, and delete it once it is empty.

A drain has no deadline, so it never stops a job or overrides a disruption budget. It is aborted instead.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.backoff import Backoff
from swarmlet.features.pools.core.context import Pass, PoolView
from swarmlet.features.pools.core.demand import Demand, place_all
from swarmlet.features.pools.core.effects import ProblemKind
from swarmlet.features.pools.core.lifecycle import start_deletion
from swarmlet.features.pools.core.safety import find_removal_obstacle, is_handing_over_data
from swarmlet.features.pools.core.scale_up import count_missing
from swarmlet.features.volumes.core.cluster import is_available
from swarmlet.model.ids import NodeId
from swarmlet.model.machines import Machine, MachineState
from swarmlet.model.objects import Drain, Task
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.scheduler import PlacementRequest

UNDERUSED_SHARE = 0.5
DRAIN_TIMEOUT_S = 1800.0
DRAIN_BACKOFF = Backoff(600.0, 6 * 3600.0)


class Retiree(Struct, frozen=True):
    """A machine that should go if its tasks can run elsewhere."""

    pool: PoolView
    stored: Versioned[Machine]
    reason: str
    is_required: bool
    """It has to go even if it is busy, so that other machines may be bought for its tasks."""
    load: float


def measure_load(inputs: ReconcileInput, node: NodeId) -> float:
    """Return the share of a node's CPUs or memory that tasks reserve or use, without those of global services."""
    facts = inputs.observed.nodes[node].facts
    if facts is None or not facts.cpus or not facts.memory_bytes:
        return 1.0

    cpus = 0.0
    memory_bytes = 0
    for task in inputs.state.tasks_on(node):
        if task.slot and _is_active(inputs, task):
            reserved = task.template.reservations
            used = inputs.observed.usage_of(node, task.id)
            cpus += max(reserved.cpus, used.cpu_milli / 1000 if used else 0.0)
            memory_bytes += max(reserved.memory_bytes, used.memory_bytes if used else 0)
    return max(cpus / facts.cpus, memory_bytes / facts.memory_bytes)


def find_retirees(run: Pass, underused_before: Mapping[str, float]) -> tuple[list[Retiree], dict[str, float]]:
    """Return the machines to try to drain, in order, and since when each machine has been underused."""
    inputs = run.inputs
    retirees = list[Retiree]()
    underused = dict[str, float]()
    for pool in run.pools:
        excess = pool.describe_excess()
        has_spare = count_missing(run, pool) < 0
        for stored in pool.machines:
            machine = stored.value
            after_s = pool.spec.scale_down_after_s
            if machine.state is not MachineState.JOINED or not is_available(inputs, machine.node):
                continue

            load = measure_load(inputs, machine.node)
            if load < UNDERUSED_SHARE:
                underused[machine.id] = underused_before.get(machine.id, inputs.now)

            compelling_reason = excess or pool.describe_duplicates(machine)
            aborts = machine.aborted_drains
            if aborts and not run.has_elapsed(machine.since, DRAIN_BACKOFF.delay_s(aborts)):
                run.explain(pool, f"is not drained again yet: {machine.reason}", machine)
            elif compelling_reason:
                retirees.append(Retiree(pool, stored, compelling_reason, is_required=True, load=load))
            elif machine.id not in underused:
                run.explain(pool, "is in use", machine)
            elif not has_spare:
                run.explain(pool, f"is underused, but is kept for the pool's minimum of {pool.spec.min_count}", machine)
            elif run.has_elapsed(underused[machine.id], after_s):
                reason = f"it has been underused for {after_s:g} s"
                retirees.append(Retiree(pool, stored, reason, is_required=False, load=load))
            else:
                run.explain(pool, f"is underused, and may be drained after {after_s:g} s of that", machine)

    retirees.sort(key=lambda retiree: (not retiree.is_required, retiree.load))
    return retirees, underused


def start_drain(run: Pass, demand: Demand, retirees: Iterable[Retiree]) -> list[PlacementRequest]:
    """Drain the first machine that can go. Return the tasks that need a new node before a required drain."""
    inputs = run.inputs
    homeless = list[PlacementRequest]()
    is_busy = any(pool.select(MachineState.DRAINING) for pool in run.pools) or demand.is_changing
    for retiree in retirees:
        pool = retiree.pool
        machine = retiree.stored.value
        obstacle = find_removal_obstacle(inputs, machine.node) or _find_drain_obstacle(inputs, machine.node)
        if not obstacle and (is_busy or not run.may_remove):
            run.explain(pool, f"{retiree.reason}; it waits until the cluster is stable", machine)
            continue

        unplaced = list[PlacementRequest]()
        if not obstacle:
            unplaced = place_all(demand.copy_nodes(without=machine.node), demand.find_displaced(machine.node))
        if unplaced:
            obstacle = f"no other node can run its task of {unplaced[0].service}"

        if obstacle:
            problem = ProblemKind.REMOVAL_BLOCKED if retiree.is_required else None
            run.explain(pool, f"{retiree.reason}, but it is kept because {obstacle}", machine, problem)
            if not homeless and retiree.is_required and not pool.spec.is_dry_run:
                homeless = unplaced
        elif pool.spec.is_dry_run:
            run.explain(pool, f"would be drained (dry run): {retiree.reason}", machine)
        else:
            run.propose(_build_drain_start(run, retiree))
            break
    return [] if is_busy else homeless


def _build_drain_start(run: Pass, retiree: Retiree) -> Transaction:
    state = run.inputs.state
    node = state.nodes[retiree.stored.value.node]
    step = run.build_transition(retiree.stored, MachineState.DRAINING, retiree.reason)
    step = step.merge(node.build_update(cordoned=True, drain=Drain(since=run.inputs.now)))
    # Two overlapping decisions conflict, since each writes a machine that the other compares.
    guards = (stored.unchanged_precondition for stored in state.machines.values())
    return step.with_preconditions(retiree.pool.stored.unchanged_precondition, *guards)


def advance_drain(run: Pass, pool: PoolView, stored: Versioned[Machine], demand: Demand) -> None:
    """Delete a draining machine once it is empty, or abort the drain."""
    inputs = run.inputs
    machine = stored.value
    node = inputs.state.nodes.get(machine.node)
    if node is None or (node.value.drain and not is_available(inputs, machine.node)):
        return  # it is replaced like any dead node

    # The autoscaler's drains have no deadline.
    is_own_drain = node.value.drain is not None and node.value.drain.deadline is None
    if not is_own_drain:
        abort_reason = "an operator changed it"
    elif pool.spec.is_dry_run:
        abort_reason = "the pool is in dry-run mode"
    elif _is_needed(demand, machine.node):
        abort_reason = "pending tasks need the node"
    elif run.has_elapsed(machine.since, DRAIN_TIMEOUT_S):
        abort_reason = f"it did not finish within {DRAIN_TIMEOUT_S:g} s"
    else:
        facts = inputs.observed.nodes[machine.node].facts
        has_tasks = any(_is_active(inputs, task) for task in inputs.state.tasks_on(machine.node))
        if facts is None or facts.is_new or has_tasks or is_handing_over_data(inputs, machine.node):
            run.explain(pool, f"is draining: {machine.reason}", machine)
        else:
            start_deletion(run, pool, stored, machine.reason)
        return

    aborts = machine.aborted_drains + 1
    step = run.build_transition(
        stored, MachineState.JOINED, f"its drain was aborted: {abort_reason}", aborted_drains=aborts
    )
    if is_own_drain:
        step = step.merge(node.build_update(cordoned=False, drain=None))
    run.propose(step)


def _is_active(inputs: ReconcileInput, task: Task) -> bool:
    return occupies_node(task, inputs.observed.status(task.node, task.id))


def _find_drain_obstacle(inputs: ReconcileInput, node: NodeId) -> str:
    state = inputs.state
    if state.nodes[node].value.cordoned:
        return "an operator cordoned it"
    for task in state.tasks_on(node):
        if task.run and _is_active(inputs, task):
            return f"it is running a job of {task.service}"

    other_node_count = 0
    for node_id, stored_node in state.nodes.items():
        if node_id != node and is_available(inputs, node_id) and not stored_node.value.cordoned:
            other_node_count += 1
    for stored_volume in state.volumes.values():
        volume = stored_volume.value
        if node in volume.replica_nodes and other_node_count < volume.options.replicas:
            return f"no other node can take its replica of volume {volume.name}"
    return ""


def _is_needed(demand: Demand, node: NodeId) -> bool:
    """Return whether ending a node's drain would let more tasks run, or spare its own a wait for capacity."""
    if not demand.pending:
        return False

    pending_services = {request.service for request in demand.pending}
    for request in demand.find_displaced(node):
        if request.service in pending_services:
            return True

    reopened = []
    for member in demand.copy_nodes():
        reopened.append(replace(member, cordoned=False) if member.id == node else member)
    unplaced_without_drain = place_all(reopened, demand.pending)
    unplaced_with_drain = place_all(demand.copy_nodes(), demand.pending)
    return len(unplaced_without_drain) < len(unplaced_with_drain)
