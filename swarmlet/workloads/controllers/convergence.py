"""The judge: decide whether a service has come up, is still awaited, or has failed.

Rollouts, deployments, rehearsals, clones, test restores, reboots and the API all ask here. `judge_task` decides for one
task, and `Judge` for a service.

- Verdicts follow from stored times and the nodes' reports. So every node gives the same one, and a new leader begins
  no wait again.
- A failure needs evidence, or a missed deadline. A missing report is neither a failure nor a success.
- Evidence counts after `failure_grace_period_s` in which nothing in the stack has advanced, since a restart often cures
  a start in the wrong order. A start that shows no failure has until `deadline_s`.
- Work that has a limit of its own is awaited for as long as it takes: a migration, a job, a pull, an operation on a
  volume, a new machine. So is a person.
- A running rollout that will pause or roll back decides first (`services.rollout_progress`). It uses the same rule for
  each task, and adds the comparison with the old release: an early crash, the share of failed tasks, a canary.
- No verdict is final. The cluster keeps trying, and each caller decides what a failure means to it.

`_Trial.decide` lists the questions in their order. Evidence of harm comes before readiness there, so a source such as
failed requests can overrule ready tasks.
"""

from collections.abc import Iterator
from enum import Enum, auto
from functools import cached_property
from math import inf

from msgspec import Struct

from swarmlet.model.databases import identify_image
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import NodeId, ServiceId, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Health, Liveness, ObservedNode, Phase, TaskStatus
from swarmlet.model.revision_links import init_dependencies, is_init_service
from swarmlet.model.revisions import Rollout, RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import claims_of, list_replicas
from swarmlet.workloads.admission.volumes import find_volumes_named
from swarmlet.workloads.controllers.census import (
    Census,
    PlacementFacts,
    find_current_rollout,
    list_coming_machines,
    list_named_services,
    list_services,
    take_census,
)
from swarmlet.workloads.controllers.changes.clock_skew import is_in_future, read_change_time
from swarmlet.workloads.controllers.dependencies import EXIT_CODE_WAIT_S, job_run_awaited_by_deploy
from swarmlet.workloads.controllers.outcome import ReconcileInput

FAILING_RESTARTS = 3
"""Restarts without becoming ready after which a task counts as failing."""
DEADLINE_MARGIN_S = 30.0
"""Added to a service's deadline, so that its tasks and its rollout give their more exact reasons first."""
DEFAULT_DEADLINE_S = RolloutPolicy().deadline_s


class Wait(Enum):
    """What a service is waiting for."""

    PROGRESS = auto()
    OBSERVATION = auto()
    """All its new tasks are ready, and only have to stay so."""
    START = auto()
    """It is stopped."""
    PERSON = auto()
    """Its rollout must be resumed."""


class Cause(Enum):
    """The evidence for a failure."""

    ROLLOUT = auto()
    """Its rollout has failed, and is paused."""
    RUN = auto()
    """It is a job or an init service, and has ended in failure."""
    TASK = auto()
    """A task has exited, keeps crashing, or cannot start."""
    DEPENDENCY = auto()
    PLACEMENT = auto()
    """No node accepts a task."""
    DEADLINE = auto()
    """Nothing shows a failure, but it has had its time."""


class Ready(Struct, frozen=True):
    """It has come up, or has completed its work."""


class Waiting(Struct, frozen=True):
    """It may still come up."""

    reason: str = ""
    until: float = inf
    """When the verdict turns into a failure if nothing changes."""
    kind: Wait = Wait.PROGRESS


class Failed(Struct, frozen=True):
    """Further waiting is useless, unless something changes."""

    reason: str
    cause: Cause


Verdict = Ready | Waiting | Failed


class Judge:
    """Gives the verdicts of one moment. Use one for many services, since they then share those on dependencies.

    `inputs.voters` must be set, because a global service can be limited to the nodes of one role.
    """

    def __init__(self, inputs: ReconcileInput) -> None:
        self.inputs = inputs
        self._placement = PlacementFacts(inputs)
        self._case = _Case(self)

    @property
    def placement(self) -> PlacementFacts:
        """The facts of the state's present revision. A live state may advance between two verdicts."""
        if self._placement.revision != self.inputs.state.revision:
            self._placement = PlacementFacts(self.inputs)
        return self._placement

    def take_census(self, service: Service) -> Census:
        """Count a service's tasks."""
        return take_census(self.inputs, service, self.placement)

    def decide(self, service: Service) -> Verdict:
        """Return whether a service has come up. A reason does not repeat the service's name."""
        return self.decide_census(self.take_census(service))

    def decide_census(self, census: Census) -> Verdict:
        """Return the result of `decide`, for a caller that has already counted the tasks."""
        if self._case.has_met_cycle or self._case.revision != self.inputs.state.revision:
            self._case = _Case(self)
        return self._case.try_service(census)


# One task


def judge_task(
    task: Task, status: TaskStatus, node: ObservedNode | None, policy: RolloutPolicy, counted_from: float, now: float
) -> Verdict:
    """Return whether a task has come up, given a current report from its node.

    Args:
        counted_from: The grace period and the deadline begin no earlier, as when a paused rollout was resumed.
    """
    if task.final_exit_code is not None or status.phase is Phase.EXITED:
        exit_code = status.exit_code if task.final_exit_code is None else task.final_exit_code
        return Ready() if exit_code == 0 else Failed(describe_task_failure(status), Cause.TASK)

    # A failing task gets a grace period, since containers often start before their dependencies.
    grace_ends_at = inf
    if is_failing(status):
        health_check = task.template.health_check
        start_period_s = health_check.start_period_s if health_check else 0.0
        grace_ends_at = max(task.created_at, counted_from) + policy.failure_grace_period_s + start_period_s
        if now >= grace_ends_at and (reason := describe_task_failure(status)):
            return Failed(reason, Cause.TASK)

    # A task that is merely slow has until the deadline.
    deadline = find_readiness_deadline(task, status, node, policy, counted_from, now)
    if now >= deadline:
        slowness = f"is not ready after {_allow_for_start_s(task.template, policy):g} s"
        return Failed(describe_task_failure(status) or slowness, Cause.DEADLINE)
    if status.ready and not status.in_observation:
        return Ready()
    return Waiting(until=min(grace_ends_at if grace_ends_at > now else inf, deadline))


def find_readiness_deadline(
    task: Task, status: TaskStatus, node: ObservedNode | None, policy: RolloutPolicy, counted_from: float, now: float
) -> float:
    """Return when an unready task has had its time. Pulling the image does not count while it shows progress."""
    if status.ready:
        return inf
    if status.is_awaiting_container and node is not None and node.find_pull(task.template.image):
        return inf
    counted_from = max(task.created_at + status.pull_s, counted_from)

    # A task that has been ready gets the full time again from when it became unready. A failing task does not, because
    # it could postpone the deadline with every restart.
    if not status.never_ready and not is_failing(status):
        if is_in_future(status.changed_at, now):
            return inf  # the node's clock is ahead, so it is unknown when the task became unready
        counted_from = max(counted_from, status.changed_at)
    return counted_from + _allow_for_start_s(task.template, policy)


def is_failing(status: TaskStatus | None) -> bool:
    """Return whether a task is unlikely to become ready without a change, although it is still retried."""
    if status is None or status.is_unobserved:
        return False  # there is no report, or the container engine has not confirmed it since the agent started
    if status.ready:
        # A task that keeps crashing soon after it starts may be ready at this moment, between two crashes.
        return status.in_observation and status.early_crashes >= FAILING_RESTARTS
    if status.is_misconfigured:
        return True
    lacks_image = status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.missing_image)
    # A slow start can use up the health check's retries. So "unhealthy" counts only for a task that was ready before,
    # and a task that never was fails by its readiness deadline instead.
    is_unhealthy = status.health is Health.UNHEALTHY and not status.never_ready
    # A task is `parked` when it has failed so often that its node only rarely retries it.
    return status.parked or status.restarts >= FAILING_RESTARTS or is_unhealthy or lacks_image


def is_stuck(status: TaskStatus | None) -> bool:
    """Return whether a task is failing, or its node currently cannot start it."""
    if status is None or status.is_unobserved:
        return False
    # Before the container exists, a status message is the node's explanation of why it cannot start the task.
    return is_failing(status) or (status.is_awaiting_container and bool(status.message))


def describe_task_failure(status: TaskStatus | None) -> str:
    """Describe why a task is not becoming ready; empty if it may just need more time."""
    if status is None:
        return ""
    if status.phase is Phase.EXITED:
        return status.message or f"exited with status {status.exit_code}"
    if status.is_misconfigured:
        return status.message
    if status.health is Health.UNHEALTHY:
        return status.message or "is unhealthy"
    if status.phase is Phase.BACKOFF:
        return status.message or "keeps exiting"
    if status.restarts:
        last_exit = "" if status.exit_code is None else f", the last time with exit status {status.exit_code}"
        return f"keeps exiting{last_exit}"
    if status.phase is Phase.PENDING:
        return status.message
    return ""


def sum_check_periods_s(template: TaskTemplate) -> float:
    """Return how long a task's checks let it take: it may pass only at the last retry after its start period."""
    checks = [check for check in (template.health_check, template.readiness) if check is not None]
    return sum(check.start_period_s + check.retries * check.interval_s for check in checks)


def _allow_for_start_s(template: TaskTemplate, policy: RolloutPolicy) -> float:
    """Return how long a task may take to become ready. The default never cuts short what its checks declare."""
    if policy.deadline_s != DEFAULT_DEADLINE_S:
        return policy.deadline_s
    return max(policy.deadline_s, sum_check_periods_s(template))


# What a rollout does about a failure


def choose_failure_action(state: ClusterState, service: Service, rollout: Rollout) -> FailureAction:
    """Return what a running rollout does when it fails. `CONTINUE` means that it only reports the failure.

    Within a deployment it pauses, and the deployment then rolls the whole stack back.
    """
    action = service.spec.rollout.effective_update_policy(rollout.rollback).failure_action
    if action is not FailureAction.ROLLBACK:
        return action
    if state.last_healthy_revision(service.id, service.revision) is not None:
        return FailureAction.PAUSE if is_undone_by_deployment(state, service) else FailureAction.ROLLBACK

    # The service has no revision to return to, as when a deployment has added it. But its stack may have.
    deployment = _find_changing_deployment(state, service)
    if deployment is None or state.last_healthy_deployment(deployment) is None:
        return FailureAction.CONTINUE
    # While a dependency is still rolling out, the service may be crashing only because the dependency is not up.
    for dependency_id in list_running_dependencies(service):
        dependency_rollout = state.rollouts.get(dependency_id)
        if dependency_rollout is not None and dependency_rollout.value.state is RolloutState.RUNNING:
            return FailureAction.CONTINUE
    return FailureAction.PAUSE


def awaits_stack_rollback(state: ClusterState, service: Service, rollout: Rollout | None) -> bool:
    """Return whether a rollout has paused for its deployment to roll back."""
    if rollout is None or not rollout.is_paused_by_failure:
        return False
    wants_rollback = service.spec.rollout.update.failure_action is FailureAction.ROLLBACK
    return wants_rollback and is_undone_by_deployment(state, service)


def is_undone_by_deployment(state: ClusterState, service: Service) -> bool:
    """Return whether a deployment in progress has begun the service's rollout, and has an earlier one to return to."""
    deployment = _find_changing_deployment(state, service)
    if deployment is None or deployment.status.is_outcome or service.spec.name in deployment.inherited:
        return False
    return state.last_healthy_deployment(deployment) is not None


def list_running_dependencies(service: Service) -> list[ServiceId]:
    """Return the service's dependencies, without the init services, which run once and exit."""
    names = service.spec.depends_on.keys() - init_dependencies(service.spec)
    return [service_id(service.stack, name) for name in sorted(names)]


def _find_changing_deployment(state: ClusterState, service: Service) -> Deployment | None:
    """Return the current deployment if it has the service's revision, unless it is itself a rollback."""
    stored = state.current_deployment(service.stack)
    if stored is None or stored.value.is_rollback:
        return None
    return stored.value if stored.value.changed.get(service.spec.name) == service.revision else None


# One service


def find_recorded_failure(state: ClusterState, service: Service) -> Failed | None:
    """Return the failure that the stored state shows without any report: a paused rollout, or a failed run."""
    rollout = find_current_rollout(state, service)
    if rollout is not None and rollout.is_paused_by_failure:
        return Failed(rollout.reason, Cause.ROLLOUT)
    reason = describe_failed_run(state, service)
    return Failed(reason, Cause.RUN) if reason else None


def describe_failed_run(state: ClusterState, service: Service) -> str:
    """Return why a job's run or an init service has ended in failure at its current revision; empty if it has not."""
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return f"run {run.number} has failed: {run.reason}" if run and run.state is RunState.FAILED else ""
    for exit_code in list_exit_codes(state, service):
        if exit_code:
            return f"it exited with status {exit_code}"
    return ""


def list_exit_codes(state: ClusterState, service: Service) -> list[int | None]:
    """Return the stored exit code of each task of the service's revision; None for a task that has none."""
    exit_codes = []
    for stored in state.tasks_of(service.id):
        task = stored.value
        if task.desired is DesiredTaskState.RUN and task.revision == service.revision:
            exit_codes.append(task.final_exit_code)
    return exit_codes


def awaits_resume(service: Service, rollout: Rollout) -> bool:
    """Return whether a rollout is paused, or has reached a canary step that only a person ends."""
    if rollout.state is not RolloutState.RUNNING:
        return rollout.state is RolloutState.PAUSED
    canary = service.spec.rollout.canary
    is_at_step = not rollout.rollback and canary is not None and rollout.step < len(canary.steps)
    return is_at_step and canary is not None and canary.hold_s is None and rollout.step_reached_at > 0


def awaits_volume_operation(state: ClusterState, service: Service) -> bool:
    """Return whether an operation, such as a move or a restore, is in progress on one of the service's volumes."""
    for mount in service.spec.template.mounts:
        if mount.source and any(map(state.operation_of, find_volumes_named(state, mount.source))):
            return True
    return False


def sum_declared_waits_s(spec: ServiceSpec) -> float:
    """Sum the delays that a service configures for a rollout: health checks, canary hold, monitoring and stopping."""
    template = spec.template
    update = spec.rollout.update
    canary = spec.rollout.canary
    hold_s = canary.hold_s if canary and canary.hold_s else 0.0
    stop_s = template.drain_s + template.stop_grace_period_s
    return sum_check_periods_s(template) + hold_s + update.delay_s + update.batch_monitor_s + stop_s


class _Evidence(Struct, frozen=True):
    """A finding that fails the service at a time, which may have passed."""

    counts_at: float
    cause: Cause


def _is_on_its_way(verdict: Verdict) -> bool:
    return isinstance(verdict, Waiting) and verdict.kind is not Wait.START


class _Case:
    """The findings that the trials of related services share, so that a stack's cost grows only with its size."""

    def __init__(self, judge: Judge) -> None:
        self._inputs = judge.inputs
        self._state = judge.inputs.state
        self._placement = judge.placement
        self.revision = self._state.revision
        self.has_met_cycle = False
        """Whether its verdicts depend on the service that was tried first, and so hold for no other."""
        self._verdicts: dict[ServiceId, Verdict] = {}
        self._open_ids: set[ServiceId] = set()
        self._dependencies: dict[ServiceId, list[Service]] = {}
        self._progress_times: dict[ServiceId, float] = {}
        self._stack_progress_times: dict[StackName, float] = {}
        self._databases: dict[StackName, list[Service]] = {}

    def try_service(self, census: Census) -> Verdict:
        """Return the verdict on a service, and keep it for its dependents."""
        self._open_ids.add(census.service.id)
        try:
            verdict = _Trial(self._inputs, census, self).decide()
        finally:
            self._open_ids.remove(census.service.id)
        self._verdicts[census.service.id] = verdict
        return verdict

    def judge_dependency(self, dependency: Service) -> Verdict:
        """Return the verdict on a service that the service on trial needs."""
        # A service may need a database that declares the opposite.
        if dependency.id in self._open_ids:
            self.has_met_cycle = True
            return Ready()
        if dependency.id not in self._verdicts:
            for service in self._list_untried(dependency):
                self.try_service(take_census(self._inputs, service, self._placement))
        return self._verdicts[dependency.id]

    def _list_untried(self, dependency: Service) -> list[Service]:
        """Return a service after all that it depends on, so that a long chain of trials needs no recursion."""
        ordered = []
        seen_ids = {dependency.id, *self._open_ids}
        path = [(dependency, iter(self.list_dependencies(dependency)))]
        while path:
            service, remaining = path[-1]
            following = next(remaining, None)
            if following is None:
                ordered.append(service)
                path.pop()
            elif following.id not in seen_ids and following.id not in self._verdicts:
                seen_ids.add(following.id)
                path.append((following, iter(self.list_dependencies(following))))
        return ordered

    def list_dependencies(self, service: Service) -> list[Service]:
        """Return the services in `depends_on` that exist."""
        if service.id not in self._dependencies:
            self._dependencies[service.id] = list_named_services(self._state, service.stack, service.spec.depends_on)
        return self._dependencies[service.id]

    def list_databases(self, stack: StackName) -> list[Service]:
        """Return a stack's database servers."""
        if stack not in self._databases:
            servers = [service for service in list_services(self._state, stack) if service.spec.job is None]
            self._databases[stack] = [server for server in servers if identify_image(server.spec.template.image)]
        return self._databases[stack]

    def find_stack_progress(self, stack: StackName) -> float:
        """Return when any service of a stack last took a step."""
        if stack not in self._stack_progress_times:
            times = map(self.find_last_progress, list_services(self._state, stack))
            self._stack_progress_times[stack] = max(times, default=0.0)
        return self._stack_progress_times[stack]

    def find_last_progress(self, service: Service) -> float:
        """Return when a service last took a step."""
        if service.id not in self._progress_times:
            self._progress_times[service.id] = self._read_last_progress(service)
        return self._progress_times[service.id]

    def _read_last_progress(self, service: Service) -> float:
        # A crash loop only repeats its steps, and a schedule never ends.
        if service.spec.job is not None and service.spec.job.schedule:
            return 0.0
        times = [0.0]
        if rollout := find_current_rollout(self._state, service):
            times += [rollout.started_at, rollout.step_reached_at]
        for stored in self._state.tasks_of(service.id):
            task = stored.value
            times += [task.created_at, task.stopped_at]
            status = self._inputs.observed.status_of(task)
            has_recovered = status is not None and status.ready and not status.crash_looping
            if status is not None and (has_recovered or not (status.restarts or is_stuck(status))):
                times.append(read_change_time(task, status, self._inputs.now))
        return max(times)


class _Trial:
    """The examination of one service."""

    def __init__(self, inputs: ReconcileInput, census: Census, case: _Case) -> None:
        self._inputs = inputs
        self._state = inputs.state
        self._census = census
        self._service = census.service
        self._policy = census.service.spec.rollout
        self._case = case

    def decide(self) -> Verdict:
        """Return the verdict. The first question that has an answer decides."""
        service = self._service
        if service.is_stopped:
            return Waiting("it is stopped", kind=Wait.START)
        if service.hold:
            return Waiting(service.hold)

        if failure := self._find_harm():
            return failure
        if self._has_come_up():
            return Ready()

        reason = self._describe_shortfall()
        if self._needs_person():
            return Waiting(reason, kind=Wait.PERSON)
        evidence = min(self._collect_evidence(), key=lambda finding: finding.counts_at, default=None)
        if evidence is not None and self._inputs.now >= evidence.counts_at:
            return Failed(reason, evidence.cause)
        kind = Wait.OBSERVATION if self._is_only_observed() else Wait.PROGRESS
        return Waiting(reason, evidence.counts_at if evidence else inf, kind)

    def _find_harm(self) -> Failed | None:
        """Return a failure that needs no further time, and that ready tasks do not refute."""
        job = self._census.job
        if job is not None:
            return Failed(job.failure, Cause.RUN) if job.failure else None
        return find_recorded_failure(self._state, self._service)

    def _has_come_up(self) -> bool:
        census = self._census
        if census.job is not None:
            return census.job.is_complete
        # A task in a crash loop can be ready between its crashes.
        if not census.is_settled or census.rollout is None or census.crash_looping:
            return False
        # An init service counts as ready while it runs, but it must also succeed.
        must_exit = is_init_service(self._service.spec) and census.desired > 0
        return not must_exit or all(task.final_exit_code == 0 for task in census.current)

    def _needs_person(self) -> bool:
        rollout = self._census.rollout
        if rollout is None or not awaits_resume(self._service, rollout):
            return False
        # A first rollout passes its canary steps unasked, since it has no old task to keep.
        return rollout.state is RolloutState.PAUSED or rollout.number > 1

    def _is_only_observed(self) -> bool:
        census = self._census
        statuses = [self._inputs.observed.status_of(task) for task in census.unfinished]
        are_all_ready = all(status is not None and status.ready for status in statuses)
        is_any_observed = any(status is not None and status.in_observation for status in statuses)
        return census.job is None and census.updated >= census.desired and are_all_ready and is_any_observed

    def _describe_shortfall(self) -> str:
        census = self._census
        count = f"{census.updated} of {census.desired} {'new tasks ' if census.outdated else ''}ready"
        problem = census.problem
        if not problem and census.crash_looping:
            problem = "in a crash loop"
        elif not problem:
            problem = "still starting" if census.updated < census.desired else "not settled"
        node_reasons = "".join(f"; {node}: {reason}" for node, reason in sorted(census.placement.per_node.items()))
        return f"{count}, {problem}{node_reasons}"

    def _collect_evidence(self) -> Iterator[_Evidence]:
        """Yield everything that will fail the service if nothing changes."""
        census = self._census
        if census.job is None and census.rollout is None:
            return  # the leader has not seen this revision yet
        if awaits_volume_operation(self._state, self._service) or self._is_pulling():
            return

        # Tasks that are stopping may still hold what the new ones lack. A node that is away says nothing about the
        # release, and the rollout continues as soon as it has rebooted.
        findings = [*self._examine_tasks(), *self._examine_placement(), *self._examine_dependencies()]
        if findings and not census.stopping and not self._has_data_on_absent_node():
            stack_advanced_at = max(self._advanced_at, self._case.find_stack_progress(self._service.stack))
            quiet_at = stack_advanced_at + self._policy.failure_grace_period_s
            for finding in findings:
                # Other services can go on advancing forever, so they postpone nothing beyond the deadline.
                postponed_to = min(quiet_at, self._advanced_at + self._policy.deadline_s)
                yield _Evidence(max(finding.counts_at, postponed_to), finding.cause)

        if self._has_deadline():
            patience_s = self._policy.deadline_s + sum_declared_waits_s(self._service.spec) + DEADLINE_MARGIN_S
            yield _Evidence(self._advanced_at + patience_s, Cause.DEADLINE)

    # Evidence

    def _examine_tasks(self) -> Iterator[_Evidence]:
        """Yield when each reported task will count as failed."""
        for task, status in self._reported_tasks:
            # A node that is damaged, or that still runs another task, says nothing about this one.
            is_excused = status.is_engine_damaged or status.is_blocked
            cannot_start = status.is_awaiting_container and is_stuck(status) and not is_excused
            # A job's run counts the failures of its tasks itself, once they have started.
            is_left_to_run = self._census.job is not None and not status.is_awaiting_container
            if cannot_start and not self._is_rolled_back_on_failure:
                yield _Evidence(self._find_start_failure_time(task, status), Cause.TASK)
            elif not is_left_to_run and not self._is_left_to_rollout:
                yield from self._examine_task(task, status)

        # An agent that has restarted reports its tasks as unobserved until the container engine answers.
        for task in self._census.unfinished:
            report = self._inputs.observed.status_of(task)
            if report is not None and report.is_unobserved and not self._is_unaccounted_for(task.node):
                silent_since = max(read_change_time(task, report, self._inputs.now), self._requested_at)
                yield _Evidence(silent_since + self._policy.deadline_s, Cause.DEADLINE)

    def _find_start_failure_time(self, task: Task, status: TaskStatus) -> float:
        """Return when a task that its node cannot start counts as failed."""
        # A pull that is interrupted, or a task that ran before, has its own beginning of the trouble.
        node = self._inputs.observed.nodes[task.node]
        pull = node.find_pull(task.template.image)
        has_got_somewhere = not status.never_ready or (pull is not None and pull.done_bytes > 0)
        stuck_since = (
            read_change_time(task, status, self._inputs.now) if has_got_somewhere else task.created_at + status.pull_s
        )
        return stuck_since + self._policy.failure_grace_period_s

    def _examine_task(self, task: Task, status: TaskStatus) -> Iterator[_Evidence]:
        changed_at = read_change_time(task, status, self._inputs.now)
        if status.phase is Phase.EXITED and is_init_service(self._service.spec):
            # The leader stores its exit code. If that was lost in a power failure, it runs the task again after a wait.
            yield _Evidence(changed_at + EXIT_CODE_WAIT_S + self._policy.failure_grace_period_s, Cause.TASK)
            return

        # A task that has worked gets its time again when it restarts or fails a check, since it may only be busy.
        is_beyond_help = status.crash_looping or status.parked or status.is_misconfigured or status.never_ready
        counted_from = self._requested_at if is_beyond_help else max(self._requested_at, changed_at)
        node = self._inputs.observed.nodes[task.node]
        now = self._inputs.now
        is_trying = not is_beyond_help and status.phase in (Phase.STARTING, Phase.RUNNING)
        if is_trying or self._is_crash_excused(status):
            if status.restarts:
                counted_from = max(counted_from, self._dependencies_ready_at)
            deadline = find_readiness_deadline(task, status, node, self._policy, counted_from, now)
            yield _Evidence(deadline, Cause.DEADLINE)
            return

        match judge_task(task, status, node, self._policy, counted_from, now):
            case Failed(cause=cause):
                yield _Evidence(-inf, cause)
            case Waiting(until=until):
                yield _Evidence(until, Cause.TASK if is_failing(status) else Cause.DEADLINE)

    def _is_crash_excused(self, status: TaskStatus) -> bool:
        """Return whether a task's crashes are explained by its dependencies or its node, or predate a request."""
        if status.phase is Phase.EXITED or status.is_misconfigured or not status.restarts:
            return False
        if self._dependencies_ready_at == inf:
            return True
        # It has not been tried since, or that attempt is still running. A parked task will not be tried for minutes.
        explained_until = max(self._dependencies_ready_at, self._nodes_changed_at)
        if status.phase in (Phase.STARTING, Phase.RUNNING):
            explained_until = max(explained_until, self._requested_at)
        return status.last_crash is not None and status.last_crash.at < explained_until and not status.parked

    def _examine_placement(self) -> Iterator[_Evidence]:
        """Yield a finding if the leader has found no node for a task, and none is coming."""
        placement = self._census.placement
        if self._is_rolled_back_on_failure or list_coming_machines(self._state, self._service.id):
            return
        # The leader also lists failing tasks by their nodes. Those are judged as tasks.
        are_tasks_ready = all(status.ready for _, status in self._reported_tasks)
        if placement.unplaceable or (placement.per_node and are_tasks_ready):
            yield _Evidence(-inf, Cause.PLACEMENT)

    def _examine_dependencies(self) -> Iterator[_Evidence]:
        """Yield a finding if the service waits for a dependency that has failed."""
        has_failed = any(isinstance(verdict, Failed) for verdict in self._awaited_verdicts)
        if has_failed and not self._is_left_to_rollout:
            yield _Evidence(-inf, Cause.DEPENDENCY)

    def _has_deadline(self) -> bool:
        """Return whether the service fails if nothing advances, although no task shows a failure."""
        census = self._census
        spec = self._service.spec
        if list_coming_machines(self._state, self._service.id):
            return False
        # A dependency that is on its way has a deadline of its own.
        if any(map(_is_on_its_way, self._awaited_verdicts)):
            return False
        # A canary waits for enough requests, since failing would undo every deploy at night.
        canary = spec.rollout.canary
        if canary is not None and canary.analysis is not None and census.rollout and census.rollout.step_reached_at:
            return False
        for _, status in self._reported_tasks:
            if (spec.job is not None and status.phase is Phase.RUNNING) or (is_init_service(spec) and status.ready):
                return False
        # The time of a node's failure is not stored before the voters have confirmed it.
        if any(map(self._is_unaccounted_for, self._node_ids)):
            return False
        # Without a rollout, the leader may just not have reacted yet to whatever has disturbed the service.
        return self._is_rolling_out or bool(census.placement.message or census.stopping)

    # Circumstances

    @property
    def _is_rolling_out(self) -> bool:
        rollout = self._census.rollout
        return rollout is not None and rollout.state is RolloutState.RUNNING

    @cached_property
    def _is_left_to_rollout(self) -> bool:
        """Whether the service's rollout will pause or roll back if its tasks fail."""
        rollout = self._census.rollout
        if rollout is None or not self._is_rolling_out:
            return False
        return choose_failure_action(self._state, self._service, rollout) is not FailureAction.CONTINUE

    @cached_property
    def _is_rolled_back_on_failure(self) -> bool:
        """Whether a failure brings back an earlier revision. That is done only at the deadline if no task can start."""
        rollout = self._census.rollout
        if rollout is None or not self._is_rolling_out:
            return False
        action = self._policy.effective_update_policy(rollout.rollback).failure_action
        target = self._state.last_healthy_revision(self._service.id, self._service.revision)
        return action is FailureAction.ROLLBACK and target is not None

    @cached_property
    def _reported_tasks(self) -> list[tuple[Task, TaskStatus]]:
        """The unfinished tasks that are up to date and have a current report."""
        observed = self._inputs.observed
        reported = []
        for task in self._census.unfinished:
            status = observed.status_of(task)
            is_current = observed.liveness(task.node) is Liveness.ALIVE
            if status is not None and is_current and task.may_start and not status.is_unobserved:
                reported.append((task, status))
        return reported

    @cached_property
    def _awaited_verdicts(self) -> list[Verdict]:
        """The verdicts on the dependencies, while the service has no task of its revision."""
        if self._census.current:
            return []
        verdicts = []
        for dependency in self._case.list_dependencies(self._service):
            verdict = self._case.judge_dependency(dependency)
            is_optional = dependency.spec.name in self._service.spec.optional_dependencies
            if not (is_optional and isinstance(verdict, Failed)):
                verdicts.append(verdict)
        return verdicts

    def _is_pulling(self) -> bool:
        """Return whether a node pulls the service's image. The node itself fails a pull that stalls."""
        image = self._service.spec.template.image
        nodes = (self._inputs.observed.nodes.get(task.node) for task in self._census.wanted)
        pulls = [node.find_pull(image) for node in nodes if node is not None and node.liveness is Liveness.ALIVE]
        return any(pull is not None and not pull.has_ended for pull in pulls)

    @cached_property
    def _data_node_ids(self) -> set[NodeId]:
        node_ids = set()
        for replica in list_replicas(self._state, self._service):
            for claim in claims_of(self._state, self._service, replica.slot, replica.node):
                if volume := self._state.volumes.get(claim.name):
                    node_ids.add(volume.value.node)
        return node_ids

    @cached_property
    def _node_ids(self) -> set[NodeId]:
        """The nodes that have the service's tasks or its data."""
        return self._data_node_ids | {task.node for task in self._census.wanted}

    def _has_data_on_absent_node(self) -> bool:
        """Return whether the service mounts a volume whose node is away, but is still a member of the cluster."""
        for node_id in self._data_node_ids:
            node = self._state.nodes.get(node_id)
            if node is not None and (node.value.status is not NodeStatus.UP or self._is_unaccounted_for(node_id)):
                return True
        return False

    def _is_unaccounted_for(self, node_id: NodeId) -> bool:
        node = self._state.nodes.get(node_id)
        is_recorded_as_up = node is not None and node.value.status is NodeStatus.UP
        return is_recorded_as_up and self._inputs.observed.liveness(node_id) is not Liveness.ALIVE

    # Times

    @cached_property
    def _requested_at(self) -> float:
        """When the service was last asked to come up, or its circumstances began anew."""
        census = self._census
        times = [self._inputs.clock_jumped_at, self._nodes_changed_at]
        if census.rollout is not None:
            times.append(census.rollout.failures_count_from)
        if census.job is not None and census.job.run is not None:
            times.append(census.job.run.created_at)
        if deployment := self._state.current_deployment(self._service.stack):
            times.append(deployment.value.applied_at)
        return max(times)

    @cached_property
    def _nodes_changed_at(self) -> float:
        """When one of the service's nodes last came or went. Any node counts while a task has none."""
        node_ids = self._state.nodes.keys() if self._census.placement.unplaceable else self._node_ids
        nodes = (self._state.nodes.get(node_id) for node_id in node_ids)
        return max((node.value.status_since for node in nodes if node is not None), default=0.0)

    @cached_property
    def _advanced_at(self) -> float:
        """When the service, or something that it waits for, last made progress."""
        own_progress_at = self._case.find_last_progress(self._service)
        # A task that alternates between ready and unready would otherwise renew the deadline forever. A canary may
        # rightly be much older than that, and must not fail for a moment of unreadiness.
        if self._is_rolling_out and self._policy.canary is None and self._census.current:
            own_progress_at = min(own_progress_at, max(map(self._find_start_limit, self._census.current)))
        times = [self._requested_at, own_progress_at]
        times += map(self._case.find_last_progress, self._case.list_dependencies(self._service))
        for stored in self._state.volume_operations.values():
            if stored.value.stack == self._service.stack and stored.value.is_finished:
                times.append(stored.value.step_since)
        return max(times)

    @cached_property
    def _dependencies_ready_at(self) -> float:
        """When the services that this one may need for its start became ready; infinite while one is starting.

        Files often omit `depends_on`, so the stack's databases count too. They need no other service themselves.
        """
        needed_ids = set(list_running_dependencies(self._service))
        needed = [service for service in self._case.list_dependencies(self._service) if service.id in needed_ids]
        if identify_image(self._service.spec.template.image) is None:
            needed += self._case.list_databases(self._service.stack)
        ready_at = 0.0
        for sibling in needed:
            if sibling.is_stopped:
                continue
            if _is_on_its_way(self._case.judge_dependency(sibling)):
                return inf
            ready_at = max(ready_at, self._case.find_last_progress(sibling))
        return ready_at

    def _find_start_limit(self, task: Task) -> float:
        status = self._inputs.observed.status_of(task)
        pull_s = status.pull_s if status else 0
        return task.created_at + pull_s + _allow_for_start_s(task.template, self._policy)
