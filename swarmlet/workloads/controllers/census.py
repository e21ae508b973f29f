"""Count a service's tasks: how many it should have, and how many are ready, up to date or stopping.

These are facts of one instant. The judge (`convergence`) adds time to them, and the API's views show them.
"""

from collections import Counter
from collections.abc import Container, Iterable
from functools import cached_property

from msgspec import Struct

from swarmlet.model.ids import NodeId, ServiceId, StackName, service_id
from swarmlet.model.machines import Machine, MachineState
from swarmlet.model.objects import DesiredTaskState, Node, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, ObservedNode, ObservedState, Phase, ServiceProblem
from swarmlet.model.revisions import Rollout, RolloutState
from swarmlet.model.service.job import JobRun, RunState
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.dependencies import job_run_awaited_by_deploy
from swarmlet.workloads.controllers.nodes.eligibility import NodeEligibility
from swarmlet.workloads.controllers.nodes.records import build_scheduler_node
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.view.task import slot_key
from swarmlet.workloads.controllers.view.volumes import VolumeRelations

POOL_NOTES_MAX = 5


class JobProgress(Struct, frozen=True):
    """A job's progress, expressed like that of a service."""

    desired: int
    ready: int
    is_complete: bool = False
    failure: str = ""
    """Why its run has failed or was cancelled."""
    run: JobRun | None = None

    @property
    def is_active(self) -> bool:
        """Whether its run has yet to end."""
        return not self.is_complete and not self.failure


class Census(Struct, frozen=True):
    """The tasks of one service."""

    service: Service
    rollout: Rollout | None
    """None for a job, and until the leader has seen the service's revision."""
    job: JobProgress | None
    tasks: list[Task]
    wanted: list[Task]
    """The tasks that should run, whatever their phase."""
    current: list[Task]
    """The wanted tasks that are up to date."""
    unfinished: list[Task]
    """The current tasks that have not exited with status 0."""
    has_superseded_tasks: bool
    """Whether unfinished tasks from before a stop or a restart of the service are still wanted."""
    desired: int
    ready: int
    """The replicas with a ready or completed task of any revision."""
    updated: int
    stopping: int
    crash_looping: int
    placement: ServiceProblem
    """What the leader reports. The message is empty if it reports nothing."""
    problem: str
    """The leader's report, or else the most frequent message of the tasks that have not settled."""
    is_settled: bool
    """Whether exactly the desired tasks exist, and are up to date, past their observation window and well placed."""

    @property
    def outdated(self) -> int:
        """The number of wanted tasks that must be replaced."""
        return len(self.wanted) - len(self.current)


class PlacementFacts:
    """Where services may run, at one revision of the state. Each part is built when it is first needed."""

    def __init__(self, inputs: ReconcileInput) -> None:
        self._inputs = inputs
        self.revision = inputs.state.revision

    @cached_property
    def volumes(self) -> VolumeRelations:
        """The services that mount each volume."""
        return VolumeRelations.of(self._inputs.state)

    @cached_property
    def eligibility(self) -> NodeEligibility:
        """The checker of which services may be placed on each node that is up."""
        inputs = self._inputs
        level = inputs.state.active_feature_level
        scheduler_nodes = {}
        for node in _list_up_nodes(inputs.state):
            observed = inputs.observed.nodes.get(node.id)
            scheduler_nodes[node.id] = build_scheduler_node(node, observed, inputs.voters, inputs.now, level)
        return NodeEligibility(scheduler_nodes, self.volumes.pinned)


def take_census(inputs: ReconcileInput, service: Service, facts: PlacementFacts) -> Census:
    """Count a service's tasks."""
    state = inputs.state
    observed = inputs.observed

    # Stopping or restarting a service raises its `incarnation`, which supersedes its unfinished tasks.
    tasks = [stored.value for stored in state.tasks_of(service.id)]
    completed_ids = {task.id for task in tasks if _has_completed(observed, task)}
    wanted = [task for task in tasks if task.desired is DesiredTaskState.RUN and _has_slot(inputs, task)]
    superseded_ids = {task.id for task in wanted if task.incarnation != service.incarnation} - completed_ids
    current = [task for task in wanted if task.revision == service.revision and task.id not in superseded_ids]
    unfinished = [task for task in current if task.id not in completed_ids]

    job = job_progress(state, service) if service.spec.job else None
    desired = job.desired if job else _count_desired(inputs, service, wanted, facts)
    ready_or_completed = [task for task in wanted if task.id in completed_ids or is_ready(observed, task)]
    # A task and its replacement may both be ready; together they fill one slot.
    filled_slots = {slot_key(task, service.spec.mode) for task in ready_or_completed}
    updated = sum(task.revision == service.revision and task.id not in superseded_ids for task in ready_or_completed)

    rollout = None if job else find_current_rollout(state, service)
    statuses = [status for status in map(observed.status_of, current) if status]
    is_settled = (
        job is None
        and updated == len(current) == len(wanted) == desired
        and (rollout is None or rollout.state is RolloutState.DONE)
        and not any(status.in_observation for status in statuses)
        and not _has_misplaced_tasks(service, current, facts)
    )
    placement = find_reported_problem(inputs, service.id)
    return Census(
        service=service,
        rollout=rollout,
        job=job,
        tasks=tasks,
        wanted=wanted,
        current=current,
        unfinished=unfinished,
        has_superseded_tasks=bool(superseded_ids),
        desired=desired,
        ready=job.ready if job else min(desired, len(filled_slots)),
        updated=updated,
        stopping=sum(task.desired is DesiredTaskState.STOP and _still_runs(observed, task) for task in tasks),
        crash_looping=sum(status.crash_looping for status in statuses),
        placement=placement,
        problem=placement.message or _find_common_message(observed, unfinished),
        is_settled=is_settled,
    )


def job_progress(state: ClusterState, service: Service) -> JobProgress:
    """Return a job's progress. A scheduled job is always complete, any other once its run has succeeded."""
    policy = service.spec.job
    assert policy is not None, f"{service.id} is not a job"
    if policy.schedule or service.is_stopped:
        return JobProgress(desired=0, ready=0, is_complete=True)
    run = job_run_awaited_by_deploy(state, service)
    if run is None:
        if service.is_skipped:  # it runs only once, and has already run on this data
            return JobProgress(desired=0, ready=0, is_complete=True)
        return JobProgress(desired=policy.completions, ready=0)
    failure = ""
    if run.state in (RunState.FAILED, RunState.CANCELLED):
        failure = f"run {run.number} {'has' if run.state is RunState.FAILED else 'was'} {run.state}: {run.reason}"
    return JobProgress(run.completions, run.succeeded, run.state is RunState.SUCCEEDED, failure, run)


def list_services(state: ClusterState, stack: StackName) -> list[Service]:
    """Return a stack's services, sorted by name."""
    if stack not in state.stacks:
        return []
    return list_named_services(state, stack, state.stacks[stack].value.services)


def list_named_services(state: ClusterState, stack: StackName, names: Iterable[str]) -> list[Service]:
    """Return the named services, leaving out any that do not exist."""
    services = []
    for name in names:
        stored = state.services.get(service_id(stack, name))
        if stored is not None:
            services.append(stored.value)
    return services


def find_current_rollout(state: ClusterState, service: Service) -> Rollout | None:
    """Return the rollout of the service's current revision, or None if the leader has not started it yet."""
    stored = state.rollouts.get(service.id)
    return stored.value if stored and stored.value.revision == service.revision else None


def is_ready(observed: ObservedState, task: Task) -> bool:
    """Return whether a task is ready and its node is alive."""
    status = observed.status_of(task)
    return status is not None and status.ready and observed.liveness(task.node) is Liveness.ALIVE


def find_reported_problem(inputs: ReconcileInput, service: ServiceId) -> ServiceProblem:
    """Return why the leader cannot give a service its tasks, with what the node pools do about that."""
    leader = _find_reporter(inputs, service)
    if leader is None:
        return ServiceProblem(service=service, message="")
    problem = leader.problems[service]
    if not problem.unplaceable or not inputs.state.node_pools:
        return problem

    notes = []
    for machine in list_coming_machines(inputs.state, service):
        notes.append(f"node pool {machine.pool} is adding {machine.name}")
    for decision in leader.pool_decisions:
        if decision.service == service:
            notes.append(f"node pool {decision.pool}: {decision.message}")
    return problem.model_copy(update={"message": "; ".join([problem.message, *notes[:POOL_NOTES_MAX]])})


def list_coming_machines(state: ClusterState, service: ServiceId) -> list[Machine]:
    """Return the machines that were bought for a service's pending tasks and have not joined yet."""
    machines = (stored.value for stored in state.machines.values())
    pending_states = (MachineState.REQUESTED, MachineState.CREATED)
    return [machine for machine in machines if machine.state in pending_states and service in machine.bought_for]


def list_eligible_nodes(
    state: ClusterState, eligibility: NodeEligibility, service: Service, has_task: Container[NodeId] = ()
) -> list[NodeId]:
    """Return the nodes that should run a task of a global service or job. `has_task` are the nodes that run one."""
    nodes = _list_up_nodes(state)
    return [node.id for node in nodes if eligibility.allows_service(node, service.spec, has_task=node.id in has_task)]


def _list_up_nodes(state: ClusterState) -> list[Node]:
    return [stored.value for stored in state.nodes.values() if stored.value.status is NodeStatus.UP]


def _find_reporter(inputs: ReconcileInput, service: ServiceId) -> ObservedNode | None:
    """Return the leader, if it gossips a problem of the service."""
    if inputs.leader is not None:
        leader = inputs.observed.nodes.get(inputs.leader)
        return leader if leader is not None and service in leader.problems else None
    # A node withdraws its reports when it stops leading. A worker never leads, and is not trusted.
    for node in inputs.observed.nodes.values():
        if service in node.problems and node.liveness is Liveness.ALIVE:
            stored = inputs.state.nodes.get(node.id)
            if stored is not None and not stored.value.is_worker:
                return node
    return None


def _has_slot(inputs: ReconcileInput, task: Task) -> bool:
    """Return whether a task counts as one of its service's replicas.

    A global service's task (slot 0) on a node that is down does not count unless it has completed. It only stays
    assigned in case the node returns.
    """
    if task.slot > 0:
        return True
    node = inputs.state.nodes.get(task.node)
    is_away = node is not None and node.value.status is not NodeStatus.UP
    return not is_away or _has_completed(inputs.observed, task)


def _count_desired(inputs: ReconcileInput, service: Service, wanted: list[Task], facts: PlacementFacts) -> int:
    """Return the service's replica count, or for a global service the number of nodes that should have a task."""
    if service.spec.mode is ServiceMode.REPLICATED or service.is_stopped or service.is_skipped:
        return inputs.state.desired_replicas_of(service)
    # A node with a completed task still counts after it has become ineligible, for example by a drain.
    finished_nodes = {task.node for task in wanted if _has_completed(inputs.observed, task)}
    eligible_nodes = list_eligible_nodes(inputs.state, facts.eligibility, service, {task.node for task in wanted})
    return len(finished_nodes.union(eligible_nodes))


def _has_misplaced_tasks(service: Service, tasks: list[Task], facts: PlacementFacts) -> bool:
    """Return whether a task violates the current placement constraints, which the leader may not have seen yet."""
    if not service.spec.placement.constraints and not service.spec.placement.platform:
        return False
    return any(facts.eligibility.misplacement_reason(service.id, service.spec, task.node) for task in tasks)


def _still_runs(observed: ObservedState, task: Task) -> bool:
    """Return whether a task's node is alive and reports the task as neither stopped nor exited."""
    status = observed.status_of(task)
    has_ended = status is None or status.phase in (Phase.STOPPED, Phase.EXITED)
    return not has_ended and observed.liveness(task.node) is Liveness.ALIVE


def _has_completed(observed: ObservedState, task: Task) -> bool:
    """Return whether a task has exited with status 0, according to its node or to the stored result."""
    status = observed.status_of(task)
    has_reported_success = status is not None and status.phase is Phase.EXITED and status.exit_code == 0
    return has_reported_success or task.final_exit_code == 0


def _find_common_message(observed: ObservedState, tasks: Iterable[Task]) -> str:
    """Return the most frequent status message of the tasks that are unready or in their observation window."""
    messages: Counter[str] = Counter()
    for status in map(observed.status_of, tasks):
        if status and status.message and (status.in_observation or not status.ready):
            messages[status.message] += 1
    return messages.most_common(1)[0][0] if messages else ""
