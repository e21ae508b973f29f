"""Dry run: simulate a transaction and the reconcile passes that follow it on a copy of the committed state.

- It uses the real transaction and the real `reconcile`. Only the nodes are simulated, optimistically: by the next pass
  new tasks are ready, stopped tasks are gone and init tasks have succeeded. Exited tasks and dead nodes stay as they
  are.
- Time jumps to the next controller timer (a delay, a canary hold), but never beyond `HORIZON_S`.
- It ends when the watched services converge, nothing changes any more, or the leader would roll back. The controllers'
  problems then explain what blocks the deploy. Passes and time are bounded.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.frozen import decode
from swarmlet.model.ids import NodeId, ServiceId, TaskId, stack_of
from swarmlet.model.objects import TASKS, DesiredTaskState, NodeStatus, Task
from swarmlet.model.observed import Health, Liveness, ObservedNode, ObservedState, Phase, ServiceProblem, TaskStatus
from swarmlet.model.revisions import ROLLOUTS, Rollout
from swarmlet.model.service.job import RunState, TaskOutcome
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Put, Transaction
from swarmlet.model.volume_claims import unassigned_host_paths
from swarmlet.workloads.controllers.convergence import awaits_stack_rollback
from swarmlet.workloads.controllers.dependencies import init_services, job_run_awaited_by_deploy
from swarmlet.workloads.controllers.isolation import run_with_fault_isolation
from swarmlet.workloads.controllers.outcome import ReconcileInput, ReconcileResult
from swarmlet.workloads.controllers.reconcile import reconcile
from swarmlet.workloads.controllers.stacks.holds import HoldOwner, build_hold_release

PASSES_MAX = 500
"""The most reconcile passes to simulate: about half of a one-by-one rollout of 1,000 tasks. More take too long."""
HORIZON_S = 24 * 3_600.0
"""How far simulated time may jump ahead to reach a controller's timer."""
PASS_INTERVAL_S = 1.0
"""Simulated time between passes, since some decisions depend on task age."""


class DryRun(Struct):
    """The state and result of a simulated deploy."""

    before: ClusterState
    """The real state, which is never modified."""
    after: ClusterState
    """The simulated state."""
    created: dict[TaskId, Task] = field(default_factory=dict)
    """New tasks, in order of creation."""
    stopped: dict[TaskId, Task] = field(default_factory=dict)
    """Tasks from before the deploy that were stopped, or were deleted because their node is lost."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    """The problems that remain at the end."""
    settled: bool = False
    """Whether the watched services have reached their desired state."""
    truncated: bool = False
    """Whether the simulation was cut off at the pass limit, without any watched service having a problem."""
    passes: int = 0

    def apply(self, transaction: Transaction) -> None:
        """Apply a transaction to the simulated state, ignoring its preconditions since there is no other writer."""
        revision = self.after.revision + 1
        for operation in transaction.operations:
            is_task = operation.key.startswith(TASKS)
            task_id = TaskId(operation.key.removeprefix(TASKS))
            previous = self.after.tasks.get(task_id) if is_task else None
            if isinstance(operation, Put):
                self.after.put(operation.key, operation.value, revision)
            else:
                self.after.delete(operation.key, revision)
            if is_task:
                self._record_task_change(task_id, previous.value if previous else None)

    def _record_task_change(self, task_id: TaskId, previous: Task | None) -> None:
        """Note whether the operation that was just applied has created, resumed or stopped the task."""
        current = self.after.tasks.get(task_id)
        is_resumed = previous is not None and current is not None and current.value.resumptions > previous.resumptions
        if previous is None or is_resumed:
            if current is not None:
                self.created[task_id] = current.value
            return
        # A stop counts only for a task that was running before the dry run.
        if previous.desired is not DesiredTaskState.RUN or task_id not in self.before.tasks:
            return
        if current is None:
            self.stopped[task_id] = previous
        elif current.value.desired is DesiredTaskState.STOP:
            self.stopped[task_id] = current.value

    @property
    def changed_tasks(self) -> dict[TaskId, Task]:
        """All tasks that were created or stopped."""
        return self.created | self.stopped

    @property
    def surviving_tasks(self) -> dict[TaskId, Task]:
        """The created tasks that still run at the end or completed a job; a rollout may stop others again."""
        survivors = {}
        for task_id in self.created:
            if task_id not in self.after.tasks:
                continue
            task = self.after.tasks[task_id].value
            if task.desired is DesiredTaskState.RUN or task.outcome is TaskOutcome.SUCCEEDED:
                survivors[task.id] = task
        return survivors


def simulate_deploy(
    state: ClusterState,
    observed: ObservedState,
    transaction: Transaction | None,
    watched: Collection[ServiceId],
    now: float,
    voters: Collection[NodeId] = (),
    operate_volumes: Callable[[ReconcileInput], Sequence[Transaction]] = lambda _inputs: (),
    passes_max: int | None = None,
) -> DryRun:
    """Simulate `transaction` (None for no change) until the watched services converge. `state` is not modified.

    `operate_volumes` stands in for the volume controller, and runs after each pass.
    """
    dry_run = DryRun(before=state, after=state.copy())
    if transaction is not None:
        dry_run.apply(transaction)
        # Services may be held back until a snapshot, a restore or a sanitizer has finished. Assume that it has.
        stacks = {stack_of(service) for service in watched}
        for stack in stacks:
            dry_run.apply(build_hold_release(dry_run.after, stack, now, list(HoldOwner)))

    horizon = now + HORIZON_S
    for pass_number in range(1, (passes_max or PASSES_MAX) + 1):
        dry_run.passes = pass_number

        # Simulate the leader. If it would roll a service back, report that and end the dry run.
        result = _reconcile(dry_run.after, observed, now, voters)
        rollback_problems = _rollback_problems(dry_run, result.transactions, watched)
        if rollback_problems:
            dry_run.problems = {**dry_run.problems, **rollback_problems}
            return dry_run
        for step in result.transactions:
            dry_run.apply(step)
        volume_steps = operate_volumes(ReconcileInput(dry_run.after, observed, now, voters=frozenset(voters)))
        for step in volume_steps:
            dry_run.apply(step)
        dry_run.problems = result.problems

        # Simulate the nodes, which start and stop the tasks as they were told.
        job_ids = {id_ for id_, stored in dry_run.after.services.items() if stored.value.spec.job is not None}
        run_once_services = job_ids | init_services(dry_run.after)  # their tasks exit instead of staying up
        next_observed = simulate_node_convergence(dry_run.after, observed, run_once_services, now)
        is_unchanged = not result.transactions and not volume_steps and next_observed == observed
        observed = next_observed
        if not is_unchanged:
            now += PASS_INTERVAL_S
            continue

        # Nothing has changed, so the deploy is either complete or waiting. If a controller has set a timer, such as a
        # rollout's delay, jump to that time and continue.
        dry_run.settled = all(_has_converged(dry_run, service) for service in watched)
        if dry_run.settled or result.wake_at is None or result.wake_at > horizon:
            return dry_run
        now = result.wake_at

    # The pass limit was reached. If a watched service has a problem, that explains the result instead of the limit.
    has_problem = any(service in dry_run.problems for service in watched)
    dry_run.truncated = not has_problem
    return dry_run


def _reconcile(state: ClusterState, observed: ObservedState, now: float, voters: Collection[NodeId]) -> ReconcileResult:
    """Run one real reconcile pass on the simulated state. As on the leader, a service that raises is left out."""
    down_nodes = frozenset(id_ for id_, node in state.nodes.items() if node.value.status is NodeStatus.DOWN)
    inputs = ReconcileInput(state, observed, now, failed_nodes=down_nodes, voters=frozenset(voters))
    return run_with_fault_isolation(lambda quarantined: reconcile(replace(inputs, quarantined=quarantined)))


def _rollback_problems(
    dry_run: DryRun, transactions: Iterable[Transaction], watched: Collection[ServiceId]
) -> dict[ServiceId, ServiceProblem]:
    """Return a problem for each watched service that the transactions would roll back."""
    written_values = {}  # the encoded objects that the transactions would store, by key
    for transaction in transactions:
        for operation in transaction.operations:
            if isinstance(operation, Put):
                written_values[operation.key] = operation.value

    problems = {}
    for service in watched:
        stored = dry_run.after.services.get(service)
        written_rollout = written_values.get(ROLLOUTS + service)
        if stored is None or written_rollout is None:
            continue
        # A failed rollout pauses if its deployment will roll back. Otherwise the pass itself changes the revision.
        rollout = decode(Rollout, written_rollout)
        if rollout.revision == stored.value.revision and not awaits_stack_rollback(
            dry_run.after, stored.value, rollout
        ):
            continue

        # Append the reason to the service's last problem.
        problem = dry_run.problems.get(service) or ServiceProblem(service=service, message="")
        message = f"{problem.message}; then it would be rolled back: {rollout.reason}"
        message = message.removeprefix("; ").removesuffix(": ")  # either part may be empty
        problems[service] = problem.model_copy(update={"message": message})
    return problems


def _has_converged(dry_run: DryRun, service: ServiceId) -> bool:
    """Return whether the service has exactly its desired tasks; for a global one, whether it has no problem."""
    state = dry_run.after
    running_tasks = [task.value for task in state.tasks_of(service) if task.value.desired is DesiredTaskState.RUN]
    if service not in state.services:
        return not running_tasks  # the service was removed
    service_record = state.services[service].value
    if service_record.is_stopped:
        return True

    if service_record.spec.job is not None:
        if service_record.spec.job.schedule:
            return True  # a deploy does not run a scheduled job
        run = job_run_awaited_by_deploy(state, service_record)
        return run is not None and run.state is RunState.SUCCEEDED

    if service_record.spec.mode is ServiceMode.GLOBAL:
        has_all_tasks = service not in dry_run.problems
    else:
        has_all_tasks = len(running_tasks) == state.desired_replicas_of(service_record)
    return has_all_tasks and all(task.revision == service_record.revision for task in running_tasks)


def simulate_node_convergence(
    state: ClusterState, observed: ObservedState, run_once_services: Collection[ServiceId], now: float
) -> ObservedState:
    """Return the observed state after all live nodes have started and stopped their tasks without any failure.

    The tasks of `run_once_services` exit with status 0, and all others become healthy.
    """
    # Nodes report whether a host path has content only after it is deployed. Assume that unreported paths are empty.
    assumed_paths = dict.fromkeys(unassigned_host_paths(state), False)
    nodes = {}
    for node_id, node in observed.nodes.items():
        converged = _converged_node(node, state.tasks_on(node_id), run_once_services, now)
        if assumed_paths:
            converged = replace(converged, host_paths={**assumed_paths, **converged.host_paths})
        nodes[node_id] = converged
    return replace(observed, nodes=nodes)


def _converged_node(
    node: ObservedNode, tasks: list[Task], run_once_services: Collection[ServiceId], now: float
) -> ObservedNode:
    """Return a node's observed state after it has started and stopped its tasks. A dead node does not change."""
    if node.liveness is not Liveness.ALIVE:
        return node
    statuses = {}
    for task in tasks:
        statuses[task.id] = _converged_status(task, node.tasks.get(task.id), task.service in run_once_services, now)
    # A stop-first rollout waits while a node reports that it is pulling the new image in advance (`prepulls`). Remove
    # that report, because the simulation never finishes a pull.
    if node.facts is not None and node.facts.prepulls is not None:
        node = replace(node, facts=node.facts.model_copy(update={"prepulls": None}))
    return node if statuses == node.tasks else replace(node, tasks=statuses)


def _converged_status(task: Task, reported: TaskStatus | None, runs_once: bool, now: float) -> TaskStatus:
    """Return the status that a task reaches if all goes well."""
    if reported is not None and reported.resumptions != task.resumptions:
        reported = None
    if task.desired is DesiredTaskState.STOP:
        phase = Phase.STOPPED
    elif reported is not None and reported.phase is Phase.EXITED:
        return reported
    elif runs_once:
        phase = Phase.EXITED
    else:
        phase = Phase.RUNNING
    health = Health.HEALTHY if phase is Phase.RUNNING else Health.UNKNOWN

    # An unchanged status keeps its `changed_at`, from which the controllers' timers count.
    if reported is not None and (reported.phase, reported.health) == (phase, health):
        return reported
    return TaskStatus(
        task=task.id,
        service=task.service,
        revision=task.revision,
        phase=phase,
        health=health,
        exit_code=0 if phase is Phase.EXITED else None,
        changed_at=now,
        resumptions=task.resumptions,
    )
