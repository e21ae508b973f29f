"""Drain one pool node at a time, and delete it once it is empty.

These drains have no deadline, so they never stop a job or override a disruption budget. A drain that takes too long is
aborted instead.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.backoff import Backoff
from swarmlet.features.pools.core.context import AutoscalerPass, PoolView
from swarmlet.features.pools.core.demand import Demand, place_all
from swarmlet.features.pools.core.effects import ProblemKind
from swarmlet.features.pools.core.lifecycle import start_deletion
from swarmlet.features.pools.core.safety import find_removal_obstacle, is_handing_over_data
from swarmlet.features.pools.core.scale_up import count_missing
from swarmlet.model.ids import NodeId
from swarmlet.model.machines import Machine, MachineState
from swarmlet.model.objects import Drain, Task
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.view.task import occupies_node
from swarmlet.workloads.controllers.volumes.data_nodes import is_available
from swarmlet.workloads.scheduler import PlacementRequest

UNDERUSED_SHARE = 0.5
"""A node is underused while its tasks take less than this share of both its CPUs and its memory."""
DRAIN_TIMEOUT_S = 1800.0
DRAIN_BACKOFF = Backoff(600.0, 6 * 3600.0)
"""The delay before a machine is drained again after an aborted drain."""


class DrainCandidate(Struct, frozen=True):
    """A machine that should be drained and deleted if its tasks can run elsewhere."""

    pool: PoolView
    stored: Versioned[Machine]
    reason: str
    is_required: bool
    """Whether the machine must be removed even if it is busy. New machines may then be bought for its tasks."""
    load: float
    """The result of `measure_load` for its node."""


def measure_load(inputs: ReconcileInput, node: NodeId) -> float:
    """Return the share of a node's CPUs or memory that tasks reserve or use, without those of global services."""
    facts = inputs.observed.nodes[node].facts
    if facts is None or not facts.cpus or not facts.memory_bytes:
        return 1.0  # a node of unknown size counts as full

    cpus = 0.0
    memory_bytes = 0
    for task in inputs.state.tasks_on(node):
        is_global = task.slot == 0
        if not is_global and _is_active(inputs, task):
            reserved = task.template.reservations
            used = inputs.observed.usage_of(node, task.id)
            cpus += max(reserved.cpus, used.cpu_milli / 1000 if used else 0.0)
            memory_bytes += max(reserved.memory_bytes, used.memory_bytes if used else 0)
    return max(cpus / facts.cpus, memory_bytes / facts.memory_bytes)


def find_drain_candidates(
    run: AutoscalerPass, previous_underused_since: Mapping[str, float]
) -> tuple[list[DrainCandidate], dict[str, float]]:
    """Return the machines that should be drained, best candidate first, and the updated `underused_since`.

    `underused_since` gives, by machine ID, the time since which each machine has been underused. The caller passes it
    to the next call as `previous_underused_since`.
    """
    inputs = run.inputs
    drain_candidates = list[DrainCandidate]()
    underused_since = dict[str, float]()
    for pool in run.pools:
        excess = pool.describe_excess()
        is_above_minimum = count_missing(run, pool) < 0  # a negative count is a surplus
        for stored in pool.machines:
            machine = stored.value
            scale_down_after_s = pool.spec.scale_down_after_s
            if machine.state is not MachineState.JOINED or not is_available(inputs, machine.node):
                continue

            load = measure_load(inputs, machine.node)
            if load < UNDERUSED_SHARE:
                underused_since[machine.id] = previous_underused_since.get(machine.id, inputs.now)

            # A pool above its caps, or a machine with duplicate servers, forces a drain regardless of the load.
            forced_reason = excess or pool.describe_duplicates(machine)
            abort_count = machine.aborted_drains
            if abort_count and not run.has_elapsed(machine.since, DRAIN_BACKOFF.delay_s(abort_count)):
                run.explain(pool, f"is not drained again yet: {machine.reason}", machine)
            elif forced_reason:
                drain_candidates.append(DrainCandidate(pool, stored, forced_reason, is_required=True, load=load))
            elif machine.id not in underused_since:
                run.explain(pool, "is in use", machine)
            elif not is_above_minimum:
                run.explain(pool, f"is underused, but is kept for the pool's minimum of {pool.spec.min_count}", machine)
            elif run.has_elapsed(underused_since[machine.id], scale_down_after_s):
                reason = f"it has been underused for {scale_down_after_s:g} s"
                drain_candidates.append(DrainCandidate(pool, stored, reason, is_required=False, load=load))
            else:
                run.explain(pool, f"is underused, and may be drained after {scale_down_after_s:g} s of that", machine)

    # Required drains come first, then the least loaded machines.
    drain_candidates.sort(key=lambda candidate: (not candidate.is_required, candidate.load))
    return drain_candidates, underused_since


def start_drain(
    run: AutoscalerPass, demand: Demand, drain_candidates: Iterable[DrainCandidate]
) -> list[PlacementRequest]:
    """Start draining the first candidate whose tasks fit on other nodes.

    Return the tasks that block a required drain because they fit nowhere else, so that a machine is bought for them.
    """
    inputs = run.inputs
    tasks_needing_node = list[PlacementRequest]()
    is_cluster_changing = any(pool.select(MachineState.DRAINING) for pool in run.pools) or demand.is_changing
    for candidate in drain_candidates:
        pool = candidate.pool
        machine = candidate.stored.value
        obstacle = find_removal_obstacle(inputs, machine.node) or _find_drain_obstacle(inputs, machine.node)
        if not obstacle and (is_cluster_changing or not run.may_remove):
            run.explain(pool, f"{candidate.reason}; it waits until the cluster is stable", machine)
            continue

        # If nothing else keeps the node, simulate moving its tasks. A task that fits nowhere is an obstacle too.
        unplaced = list[PlacementRequest]()
        if not obstacle:
            unplaced = place_all(demand.copy_nodes(without=machine.node), demand.find_displaced(machine.node))
            if unplaced:
                obstacle = f"no other node can run its task of {unplaced[0].service}"

        if obstacle:
            problem = ProblemKind.REMOVAL_BLOCKED if candidate.is_required else None
            run.explain(pool, f"{candidate.reason}, but it is kept because {obstacle}", machine, problem)
            # Machines are bought for one blocked drain at a time, and only if that drain is required.
            if not tasks_needing_node and candidate.is_required and not pool.spec.is_dry_run:
                tasks_needing_node = unplaced
        elif pool.spec.is_dry_run:
            run.explain(pool, f"would be drained (dry run): {candidate.reason}", machine)
        else:
            run.propose(_build_drain_start(run, candidate))
            break
    # While tasks are being created or moved, the simulation may be outdated, so nothing is bought because of it.
    return [] if is_cluster_changing else tasks_needing_node


def _build_drain_start(run: AutoscalerPass, candidate: DrainCandidate) -> Transaction:
    """Return the transaction that marks a machine as draining, and cordons and drains its node."""
    state = run.inputs.state
    node = state.nodes[candidate.stored.value.node]
    transaction = run.build_transition(candidate.stored, MachineState.DRAINING, candidate.reason)
    transaction = transaction.merge(node.build_update(cordoned=True, drain=Drain(since=run.inputs.now)))
    # Require all machines to be unchanged, so that of two concurrently decided drains only one can commit.
    guards = (stored.unchanged_precondition for stored in state.machines.values())
    return transaction.with_preconditions(candidate.pool.stored.unchanged_precondition, *guards)


def advance_drain(run: AutoscalerPass, pool: PoolView, stored: Versioned[Machine], demand: Demand) -> None:
    """Delete a draining machine once it is empty, or abort the drain."""
    inputs = run.inputs
    machine = stored.value
    node = inputs.state.nodes.get(machine.node)
    if node is None or (node.value.drain and not is_available(inputs, machine.node)):
        return  # `lifecycle` deletes the machines of removed and dead nodes

    # The autoscaler's drains have no deadline. A deadline, or a cancelled drain, is therefore an operator's change.
    is_own_drain = node.value.drain is not None and node.value.drain.deadline is None
    if not is_own_drain:
        abort_reason = "an operator changed it"
    elif pool.spec.is_dry_run:
        abort_reason = "the pool is in dry-run mode"
    elif _is_needed_for_pending_tasks(demand, machine.node):
        abort_reason = "pending tasks need the node"
    elif run.has_elapsed(machine.since, DRAIN_TIMEOUT_S):
        abort_reason = f"it did not finish within {DRAIN_TIMEOUT_S:g} s"
    else:
        facts = inputs.observed.nodes[machine.node].facts
        has_tasks = any(_is_active(inputs, task) for task in inputs.state.tasks_on(machine.node))
        # An agent that has just started (`is_new`) may run tasks that it has not reported yet.
        if facts is None or facts.is_new or has_tasks or is_handing_over_data(inputs, machine.node):
            run.explain(pool, f"is draining: {machine.reason}", machine)
        else:
            start_deletion(run, pool, stored, machine.reason)
        return

    # Abort the drain. The node is uncordoned only if the drain is still the autoscaler's own.
    abort_count = machine.aborted_drains + 1
    transaction = run.build_transition(
        stored, MachineState.JOINED, f"its drain was aborted: {abort_reason}", aborted_drains=abort_count
    )
    if is_own_drain:
        transaction = transaction.merge(node.build_update(cordoned=False, drain=None))
    run.propose(transaction)


def _is_active(inputs: ReconcileInput, task: Task) -> bool:
    """Return whether a task still occupies resources on its node."""
    return occupies_node(task, inputs.observed.status_of(task))


def _find_drain_obstacle(inputs: ReconcileInput, node: NodeId) -> str:
    """Return why the autoscaler must not drain a node, or an empty string if it may."""
    state = inputs.state
    if state.nodes[node].value.cordoned:
        return "an operator cordoned it"
    for task in state.tasks_on(node):
        is_job_task = bool(task.run)
        if is_job_task and _is_active(inputs, task):
            return f"it is running a job of {task.service}"

    # Each copy of a volume needs its own node, so the other schedulable nodes must be enough for all of its copies.
    other_node_count = 0
    for node_id, stored_node in state.nodes.items():
        if node_id != node and is_available(inputs, node_id) and not stored_node.value.cordoned:
            other_node_count += 1
    for stored_volume in state.volumes.values():
        volume = stored_volume.value
        if node in volume.replica_nodes and other_node_count < volume.options.replicas:
            return f"no other node can take its replica of volume {volume.name}"
    return ""


def _is_needed_for_pending_tasks(demand: Demand, node: NodeId) -> bool:
    """Return whether a draining node should be put back into service because tasks are waiting for capacity."""
    if not demand.pending:
        return False

    # The node is needed if a service that it still runs already has tasks that fit nowhere.
    pending_services = {request.service for request in demand.pending}
    for request in demand.find_displaced(node):
        if request.service in pending_services:
            return True

    # The node is also needed if more pending tasks fit once it is uncordoned.
    nodes_without_drain = []
    for scheduler_node in demand.copy_nodes():
        nodes_without_drain.append(
            replace(scheduler_node, cordoned=False) if scheduler_node.id == node else scheduler_node
        )
    unplaced_without_drain = place_all(nodes_without_drain, demand.pending)
    unplaced_with_drain = place_all(demand.copy_nodes(), demand.pending)
    return len(unplaced_without_drain) < len(unplaced_with_drain)
