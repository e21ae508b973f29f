"""Alert rules for services and jobs. Each yields the conditions that currently hold.

- Starting tasks cause an alert only after minutes. Failing or unschedulable tasks cause one after seconds.
- A service that has served and now has no ready task causes one after a normal restart's time, also in a rollout.
- An expected wait (`expected_waits`) causes one only once it has made no progress for its deadline.
- A rollout that can roll back or pause evaluates its new tasks itself, and only its outcome causes an alert.
- A failed rollout inhibits a crash loop alert, and both inhibit a degraded service alert. So does a failed node, an
  unavailable volume, or a dependency that has no ready task.
- An outage is critical, and is reported by whichever of the crash loop and the degraded service fires first.
- A node's reports count only for the tasks that are assigned to it.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from swarmlet.features.alerts.core.cluster_rules import MEDIUM_HOLD_S, SHORT_HOLD_S, AlertContext, format_distinct_names
from swarmlet.features.alerts.core.expected_waits import ExpectedWaits
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.volumes.core.health import UNAVAILABLE_KINDS
from swarmlet.model.alerts import AlertRule
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import RevisionHash, service_id
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.quantities import format_size
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import NO_REVISION, RevisionOutcome, RolloutState
from swarmlet.model.service.job import RunTrigger
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import CrashLoopAction, ServiceMode
from swarmlet.workloads.controllers.absences import list_volumes
from swarmlet.workloads.controllers.jobs.troubles import (
    describe_failure,
    describe_missed_run,
    find_failed_run,
    find_missed_time,
)
from swarmlet.workloads.controllers.services import outage
from swarmlet.workloads.controllers.stacks.deployments import is_rollback_accepted
from swarmlet.workloads.controllers.view.task import slot_key

STARTUP_GRACE_S = 120.0
"""The time that a task may take to start, in addition to its health check's start period."""


def evaluate_service_rules(context: AlertContext) -> Iterator[AlertCondition]:
    """Evaluate the alert rules for all services and jobs."""
    for stored in context.state.services.values():
        # Stopped services, clones and test restores cause no alerts.
        if stored.value.is_stopped or context.state.is_copy(stored.value.stack):
            continue
        rules = ServiceAlertRules(context, stored.value)
        if stored.value.spec.job is not None:
            yield from rules.check_job_failed()
            yield from rules.check_job_missed()
        else:
            yield from (
                *rules.check_rollout_failed(),
                *rules.check_crash_loop(),
                *rules.check_degraded(),
                *rules.check_memory_near_limit(),
            )


class ServiceAlertRules:
    """The alert rules for one service or job."""

    def __init__(self, context: AlertContext, service: Service) -> None:
        self._context = context
        self._service = service
        stored = context.state.rollouts.get(service.id)
        self._rollout = stored.value if stored and stored.value.revision == service.revision else None
        # Without a record for the current revision, its rollout is about to begin.
        self._is_rolling = self._rollout is None or self._rollout.state is RolloutState.RUNNING

        self._tasks: list[tuple[Task, TaskStatus | None]] = []
        """The tasks that should be running on nodes that are not down, each with its last reported status."""
        for stored_task in context.state.tasks_of(service.id):
            task = stored_task.value
            if task.desired is DesiredTaskState.RUN and not context.state.is_down(task.node):
                self._tasks.append((task, context.observed.status_of(task)))

    def check_job_failed(self) -> Iterator[AlertCondition]:
        """Yield a condition if the job's last finished run failed, with one incident per revision."""
        run = find_failed_run(self._context.state, self._service)
        if run is not None:
            condition = self._build_condition(AlertRule.JOB_FAILED, describe_failure(run), dedup_key=run.revision)
            yield self._defer_to_deployment(condition, run.revision) if run.cause is RunTrigger.DEPLOY else condition

    def check_job_missed(self) -> Iterator[AlertCondition]:
        """Yield a condition if the job's last scheduled run was missed, until the job runs again."""
        if missed_at := find_missed_time(self._context.state, self._service):
            condition = self._build_condition(AlertRule.JOB_FAILED, describe_missed_run(missed_at), dedup_key="missed")
            yield replace(condition, command=f"swarmlet job run {self._service.id}")

    def check_rollout_failed(self) -> Iterator[AlertCondition]:
        """Yield a condition if the rollout failed, until the service is deployed again or resumed."""
        rollout = self._rollout
        if rollout is None:
            return

        # A rollout has failed if it was paused automatically, or if it is the rollback of a failed revision.
        history = self._context.state.history.get(self._service.id, {})
        previous = history.get(rollout.number - 1)
        if rollout.is_paused_by_failure:
            number = rollout.number
            revision = rollout.revision
            outcome = f"is paused: {rollout.reason}"
        elif rollout.rollback and previous is not None and previous.value.outcome is RevisionOutcome.FAILED:
            if is_rollback_accepted(self._context.state, self._service.stack, rollout):
                return
            number = previous.value.number
            revision = previous.value.revision
            # The rollout's own reason is overwritten if the rollback pauses.
            destination = f"to revision {rollout.rollback_to}" if rollout.rollback_to else "with its stack"
            outcome = f"goes back {destination}: {previous.value.reason}"
        else:
            return

        summary = f"revision {number} has failed and {outcome}"
        condition = self._build_condition(AlertRule.ROLLOUT_FAILED, summary, dedup_key=str(number))
        yield self._defer_to_deployment(condition, revision)

    def check_crash_loop(self) -> Iterator[AlertCondition]:
        """Yield a condition if any of the service's tasks is in a crash loop."""
        looping_tasks = []
        for task, status in self._tasks:
            if status and status.crash_looping and not self._is_handled_by_rollout(task):
                looping_tasks.append(task)
        if not looping_tasks:
            return

        should_page = self._service.spec.template.restart.on_crash_loop is CrashLoopAction.PAGE
        nodes = format_distinct_names(self._context.node_name(task.node) for task in looping_tasks)
        summary = f"{len(looping_tasks)} of {len(self._tasks)} tasks are in a crash loop, on {nodes}"
        if should_page:  # no alert about a possible cause may suppress this one
            yield self._build_condition(AlertRule.CRASH_LOOP, summary, SHORT_HOLD_S, is_critical=True)
            return

        # An init service serves nothing. If its failure keeps another service down, that service's alert is critical.
        is_down = len(looping_tasks) == len(self._tasks) and not is_init_service(self._service.spec)
        causes = self._possible_causes(looping_tasks)
        condition = self._build_condition(AlertRule.CRASH_LOOP, summary, SHORT_HOLD_S, causes, is_critical=is_down)
        # Tasks that crash slowly are found to be in a loop only after their outage has been reported.
        duplicates = (AlertKey(AlertRule.SERVICE_DEGRADED, self._service.id),) if is_down else ()
        yield replace(condition, duplicate_of=duplicates)

    def check_degraded(self) -> Iterator[AlertCondition]:
        """Yield conditions if fewer tasks are ready than desired."""
        context = self._context
        service = self._service
        spec = self._service.spec
        # These rules run only on the leader, whose scheduler reports the tasks that it cannot place.
        leader = context.observed.nodes.get(context.local_node)
        problem = leader.problems.get(service.id) if leader else None
        unplaceable_count = sum(group.count for group in problem.unplaceable) if problem else 0
        placed_count = len({slot_key(task, spec.mode) for task, _ in self._tasks})
        # A global service has no replica count, so all the tasks that were placed should be ready.
        desired_count = (
            context.state.desired_replicas_of(service) if spec.mode is ServiceMode.REPLICATED else placed_count
        )
        ready_count = self._ready_count()
        if ready_count >= desired_count:
            return

        # The alert is suppressed while the alert for one of its possible `causes` is active.
        unready = [(task, status) for task, status in self._tasks if not self._is_ready_or_done(task, status)]
        causes = [AlertKey(AlertRule.CRASH_LOOP, service.id), *self._possible_causes([task for task, _ in unready])]
        summary = f"{ready_count} of {desired_count} tasks are ready"
        is_down = not ready_count and outage.is_meant_to_serve(service)
        if is_down:
            summary = f"is down, {summary}"
        if problem and placed_count < desired_count:
            summary += f": {problem.message}"
            causes += self._nodes_lost_since_deploy()

        is_critical = not ready_count and not is_init_service(spec)
        condition = self._build_condition(AlertRule.SERVICE_DEGRADED, summary, 0.0, causes, is_critical=is_critical)

        # A hold time is how long a condition must last before its alert fires. Failing tasks get a short one.
        waits = ExpectedWaits(context, service)
        is_failing = any(
            _is_failing(status) and context.is_alive(task.node) and not self._is_handled_by_rollout(task)
            for task, status in unready
        )
        if is_failing and not waits.is_frozen():
            yield replace(condition, hold_s=MEDIUM_HOLD_S)

        lacks_capacity = unplaceable_count > 0 and placed_count < desired_count
        is_outage = is_down and outage.has_served(context.state, service)
        wait = waits.find_wait([task for task, _ in unready], lacks_capacity=lacks_capacity, is_outage=is_outage)
        if wait is not None:
            yield replace(condition, hold_s=STARTUP_GRACE_S + wait.deadline_s, progress=wait.progress)
            return

        # A stopping task will soon free its resources, so a lack of capacity may then be temporary.
        if lacks_capacity and not self._has_stopping_task():
            yield replace(condition, hold_s=MEDIUM_HOLD_S)
        if is_outage:
            # The gap of a healthy stop-first update lasts from the old task's drain until the new task is ready.
            stop_s = spec.template.drain_s + spec.template.stop_grace_period_s
            yield replace(condition, hold_s=stop_s + outage.tolerated_start_s(service))
        # The longest hold time always applies, so it also catches a service whose outages are each too short.
        grace_s = spec.rollout.deadline_s if self._is_rolling else outage.declared_start_s(service)
        yield replace(condition, hold_s=STARTUP_GRACE_S + grace_s)

    def check_memory_near_limit(self) -> Iterator[AlertCondition]:
        """Yield a condition if any of the service's tasks is near its memory limit."""
        for task, _ in self._tasks:
            limit_bytes = task.template.limits.memory_bytes
            # A node reports a percentage only for the tasks that are near their limit.
            if limit_bytes and (percent := self._context.problems(task.node).readings.memory_percent.get(task.id)):
                used = f"uses {percent} % of its {format_size(limit_bytes)} of memory"
                summary = f"task {task.id} on {self._context.node_name(task.node)} {used}"
                causes = [AlertKey(AlertRule.CRASH_LOOP, task.service)]
                yield self._build_condition(AlertRule.MEMORY_NEAR_LIMIT, summary, SHORT_HOLD_S, causes)
                return

    def _defer_to_deployment(self, condition: AlertCondition, revision: RevisionHash) -> AlertCondition:
        """Return the condition for a failed revision, marked as told if the deployment of that revision fails too."""
        history = self._context.state.deployments.get(self._service.stack, {})
        for _, stored in sorted(history.items(), reverse=True):
            deployment = stored.value
            if deployment.changed.get(self._service.spec.name) != revision:
                continue
            if deployment.status is DeploymentStatus.HEALTHY:
                return replace(condition, hold_s=MEDIUM_HOLD_S)  # the leader may be about to change that outcome
            will_tell = deployment.status.is_failure or not deployment.status.is_outcome
            return replace(condition, is_deploy_result=will_tell)
        return condition  # as after a restart or a rotated secret

    def _ready_count(self) -> int:
        """Return the number of replicas that have a ready task. Two tasks of the same replica count once."""
        ready_slots = set()
        for task, status in self._tasks:
            if self._is_ready_or_done(task, status):
                ready_slots.add(slot_key(task, self._service.spec.mode))
        return len(ready_slots)

    def _is_ready_or_done(self, task: Task, status: TaskStatus | None) -> bool:
        """Return whether a task is ready or has exited successfully."""
        if task.final_exit_code == 0 or (status is not None and status.phase is Phase.EXITED and status.exit_code == 0):
            return True
        return status is not None and status.ready and self._context.is_alive(task.node)

    def _has_stopping_task(self) -> bool:
        """Return whether a task is stopping, and so still holds its reservations and ports."""
        for stored in self._context.state.tasks_of(self._service.id):
            task = stored.value
            if not self._context.is_alive(task.node):
                continue
            status = self._context.observed.status_of(task)
            if status is not None and status.phase is Phase.STOPPING:
                return True
        return False

    def _is_handled_by_rollout(self, task: Task) -> bool:
        """Return whether the current rollout is evaluating the task or rolling it back."""
        service = self._service
        rollout = self._rollout
        if not self._is_rolling:
            return False
        # A task of another revision counts only if that revision is being rolled back.
        if task.revision != service.revision:
            return task.revision == (rollout.reverts if rollout else NO_REVISION)
        # The rollout handles a failing task of its own revision if it can react by pausing or by rolling back.
        is_rollback = rollout is not None and rollout.rollback
        action = service.spec.rollout.effective_update_policy(is_rollback).failure_action
        has_rollback_target = self._context.state.last_healthy_revision(service.id, service.revision) is not None
        return action is FailureAction.PAUSE or (action is FailureAction.ROLLBACK and has_rollback_target)

    def _possible_causes(self, tasks: list[Task]) -> Iterator[AlertKey]:
        """Yield the keys of the alerts that would explain why these tasks are not ready."""
        context = self._context
        service = self._service
        if self._rollout is not None and self._rollout.state is RolloutState.PAUSED:
            yield AlertKey(AlertRule.ROLLOUT_FAILED, service.id, str(self._rollout.number))
        for name in service.spec.depends_on:
            dependency = context.state.services.get(service_id(service.stack, name))
            # A dependency that has a ready task still serves, so its trouble explains nothing.
            if dependency is not None and not ServiceAlertRules(context, dependency.value)._ready_count():
                yield AlertKey(AlertRule.SERVICE_DEGRADED, dependency.value.id)
        for volume in list_volumes(context.state, service):
            for kind in UNAVAILABLE_KINDS:
                yield AlertKey(AlertRule.VOLUME_UNAVAILABLE, volume.name, kind)
        # Failed nodes explain the problem only if every affected task is on such a node.
        if all(not context.is_alive(task.node) or context.problems(task.node).disk_failed for task in tasks):
            for task in tasks:
                yield from context.node_failure_alerts(task.node)

    def _nodes_lost_since_deploy(self) -> Iterator[AlertKey]:
        """Yield the alert keys of the nodes lost since the deploy, which may explain why tasks cannot be placed."""
        # These are revisions of the store, which order all writes: a higher one means a later change.
        deploy_revision = self._context.state.services[self._service.id].revision
        for id_, node in self._context.state.nodes.items():
            if node.value.status is not NodeStatus.UP and node.revision > deploy_revision:
                yield self._context.node_alert_key(AlertRule.NODE_LOST, id_)

    def _build_condition(
        self,
        rule: AlertRule,
        summary: str,
        hold_s: float = 0.0,
        causes: Iterable[AlertKey] = (),
        *,
        is_critical: bool = False,
        dedup_key: str = "",
    ) -> AlertCondition:
        """Build an alert condition about this service, which suggests `swarmlet diagnose` as the next step."""
        id_ = self._service.id
        stack = self._service.stack
        key = AlertKey(rule, id_, dedup_key)
        command = f"swarmlet diagnose {id_}"
        return AlertCondition(key, f"{id_}: {summary}", command, hold_s, is_critical, stack, tuple(causes))


def _is_failing(status: TaskStatus | None) -> bool:
    """Return whether a task is failing rather than starting. A restarted, unready task may be warming up."""
    if status is None:
        return False
    may_have_been_ready = not status.never_ready
    may_be_warming_up = status.restarts > 0
    has_lost_readiness = status.unready and may_have_been_ready and not may_be_warming_up
    return (
        has_lost_readiness
        or status.is_misconfigured
        or status.phase is Phase.EXITED
        or status.health is Health.UNHEALTHY
        or bool(status.missing_image)
    )
