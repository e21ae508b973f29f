"""Alert rules for services and jobs. Each yields the conditions that currently hold.

- Starting tasks cause an alert only after minutes. Failing or unschedulable tasks cause one after seconds.
- A rollout that can roll back or pause evaluates its new tasks itself, and only its outcome causes an alert.
- A failed rollout inhibits a crash loop alert, and both inhibit a degraded service alert. So does a failing dependency
  or node.
- A node's reports count only for the tasks that are assigned to it.
"""

from collections.abc import Iterable, Iterator

from swarmlet.features.alerts.core.cluster_rules import MEDIUM_HOLD_S, SHORT_HOLD_S, AlertContext, format_name_list
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.model.alerts import AlertRule
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.quantities import format_size
from swarmlet.model.revisions import NO_REVISION, RevisionOutcome, RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import CrashLoopAction, ServiceMode
from swarmlet.workloads.controllers.view.task import slot_key

STARTUP_GRACE_S = 120.0
"""The time that a task may take to start, in addition to its health check's start period."""


def evaluate_service_rules(facts: AlertContext) -> Iterator[AlertCondition]:
    """Evaluate the alert rules for all services and jobs."""
    for stored in facts.state.services.values():
        if stored.value.is_stopped or facts.state.is_copy(stored.value.stack):
            continue
        rules = ServiceAlertRules(facts, stored.value)
        if stored.value.spec.job is not None:
            yield from rules.check_job_failed()
        else:
            yield from (
                *rules.check_rollout_failed(),
                *rules.check_crash_loop(),
                *rules.check_degraded(),
                *rules.check_memory_near_limit(),
            )


class ServiceAlertRules:
    """The alert rules for one service or job."""

    def __init__(self, facts: AlertContext, service: Service) -> None:
        self._facts = facts
        self._service = service
        stored = facts.state.rollouts.get(service.id)
        self._rollout = stored.value if stored and stored.value.revision == service.revision else None
        self._is_rolling = self._rollout is None or self._rollout.state is RolloutState.RUNNING

        self._tasks: list[tuple[Task, TaskStatus | None]] = []
        for stored_task in facts.state.tasks_of(service.id):
            task = stored_task.value
            if task.desired is DesiredTaskState.RUN and not facts.state.is_down(task.node):
                self._tasks.append((task, facts.observed.status(task.node, task.id)))

    def check_job_failed(self) -> Iterator[AlertCondition]:
        """Yield a condition if the job's last finished run failed, with one incident per revision."""
        job = self._facts.state.jobs.get(self._service.id)
        runs = {stored.value.number: stored.value for stored in self._facts.state.job_runs_of(self._service.id)}
        last_number = job.value.last_number if job else 0
        for number in range(last_number, 0, -1):
            run = runs.get(number)
            if run is None or run.state is RunState.SUCCEEDED:  # a pruned run may have succeeded
                return
            if run.state is RunState.FAILED:
                summary = f"run {run.number} has failed: {run.reason}"
                yield self._condition(AlertRule.JOB_FAILED, summary, dedup_key=run.revision)
                return

    def check_rollout_failed(self) -> Iterator[AlertCondition]:
        """Yield a condition if the rollout failed, until the service is deployed again or resumed."""
        rollout = self._rollout
        if rollout is None:
            return

        history = self._facts.state.history.get(self._service.id, {})
        previous = history.get(rollout.number - 1)
        if rollout.state is RolloutState.PAUSED and not rollout.is_paused_manually:
            number = rollout.number
            outcome = "is paused:"
        elif rollout.rollback and previous is not None and previous.value.outcome is RevisionOutcome.FAILED:
            number = previous.value.number
            outcome = "goes"
        else:
            return

        summary = f"revision {number} has failed and {outcome} {rollout.reason}"
        is_down = rollout.state is RolloutState.PAUSED and not self._ready_count()
        yield self._condition(AlertRule.ROLLOUT_FAILED, summary, is_critical=is_down, dedup_key=str(number))

    def check_crash_loop(self) -> Iterator[AlertCondition]:
        """Yield a condition if any of the service's tasks is in a crash loop."""
        looping_tasks = []
        for task, status in self._tasks:
            if status and status.crash_looping and not self._is_handled_by_rollout(task):
                looping_tasks.append(task)
        if not looping_tasks:
            return

        should_page = self._service.spec.template.restart.on_crash_loop is CrashLoopAction.PAGE
        nodes = format_name_list(self._facts.node_name(task.node) for task in looping_tasks)
        summary = f"{len(looping_tasks)} of {len(self._tasks)} tasks are in a crash loop, on {nodes}"
        causes = () if should_page else self._causes(looping_tasks)
        is_down = len(looping_tasks) == len(self._tasks)
        yield self._condition(AlertRule.CRASH_LOOP, summary, SHORT_HOLD_S, causes, is_critical=should_page or is_down)

    def check_degraded(self) -> Iterator[AlertCondition]:
        """Yield conditions if fewer tasks are ready than desired."""
        facts = self._facts
        service = self._service
        spec = self._service.spec
        leader = facts.observed.nodes.get(facts.own)
        problem = leader.problems.get(service.id) if leader else None
        unplaced = sum(group.count for group in problem.unplaceable) if problem else 0
        slots = len({slot_key(task, spec.mode) for task, _ in self._tasks})
        desired = facts.state.desired_replicas_of(service) if spec.mode is ServiceMode.REPLICATED else slots
        ready = self._ready_count()
        if ready >= desired:
            return

        unready = [(task, status) for task, status in self._tasks if not self._serves(task, status)]
        causes = [AlertKey(AlertRule.CRASH_LOOP, service.id), *self._causes([task for task, _ in unready])]
        summary = f"{ready} of {desired} tasks are ready"
        if problem and slots < desired:
            summary += f": {problem.message}"
            causes += self._nodes_lost_since_deploy()

        # Tasks get time to start. If they fail or cannot be placed, a second condition without that grace applies.
        health_check = spec.template.health_check
        if self._is_rolling:
            grace_s = spec.rollout.deadline_s
        elif health_check:
            grace_s = health_check.start_period_s
        else:
            grace_s = 0.0
        holds_s = [STARTUP_GRACE_S + grace_s]
        is_failing = any(
            _is_failing(status) and facts.is_alive(task.node) and not self._is_handled_by_rollout(task)
            for task, status in unready
        )
        if is_failing or (unplaced and slots < desired and not self._has_stopping_task()):
            holds_s.append(MEDIUM_HOLD_S)
        for hold_s in holds_s:
            yield self._condition(AlertRule.SERVICE_DEGRADED, summary, hold_s, causes, is_critical=not ready)

    def check_memory_near_limit(self) -> Iterator[AlertCondition]:
        """Yield a condition if any of the service's tasks is near its memory limit."""
        for task, _ in self._tasks:
            limit_bytes = task.template.limits.memory_bytes
            if limit_bytes and (percent := self._facts.problems(task.node).readings.memory_percent.get(task.id)):
                used = f"uses {percent} % of its {format_size(limit_bytes)} of memory"
                summary = f"task {task.id} on {self._facts.node_name(task.node)} {used}"
                causes = [AlertKey(AlertRule.CRASH_LOOP, task.service)]
                yield self._condition(AlertRule.MEMORY_NEAR_LIMIT, summary, SHORT_HOLD_S, causes)
                return

    def _ready_count(self) -> int:
        ready_slots = set()
        for task, status in self._tasks:
            if self._serves(task, status):
                ready_slots.add(slot_key(task, self._service.spec.mode))
        return len(ready_slots)

    def _serves(self, task: Task, status: TaskStatus | None) -> bool:
        """Return whether a task is ready or has exited successfully."""
        if task.final_exit_code == 0 or (status is not None and status.phase is Phase.EXITED and status.exit_code == 0):
            return True
        return status is not None and status.ready and self._facts.is_alive(task.node)

    def _has_stopping_task(self) -> bool:
        """Return whether a task is stopping, and so still holds its reservations and ports."""
        for stored in self._facts.state.tasks_of(self._service.id):
            task = stored.value
            if not self._facts.is_alive(task.node):
                continue
            status = self._facts.observed.status(task.node, task.id)
            if status is not None and status.phase is Phase.STOPPING:
                return True
        return False

    def _is_handled_by_rollout(self, task: Task) -> bool:
        """Return whether the current rollout is evaluating the task or rolling it back."""
        service = self._service
        rollout = self._rollout
        if not self._is_rolling:
            return False
        if task.revision != service.revision:
            return task.revision == (rollout.reverts if rollout else NO_REVISION)
        action = service.spec.rollout.effective_update_policy(rollout is not None and rollout.rollback).failure_action
        has_way_back = self._facts.state.last_healthy_revision(service.id, service.revision) is not None
        return action is FailureAction.PAUSE or (action is FailureAction.ROLLBACK and has_way_back)

    def _causes(self, tasks: list[Task]) -> Iterator[AlertKey]:
        """Yield the keys of the alerts that would explain why these tasks are not ready."""
        facts = self._facts
        service = self._service
        if self._rollout is not None and self._rollout.state is RolloutState.PAUSED:
            yield AlertKey(AlertRule.ROLLOUT_FAILED, service.id, str(self._rollout.number))
        for name in service.spec.depends_on:
            for rule in (AlertRule.CRASH_LOOP, AlertRule.SERVICE_DEGRADED):
                yield AlertKey(rule, f"{service.stack}.{name}")
        if all(not facts.is_alive(task.node) or facts.problems(task.node).disk_failed for task in tasks):
            for task in tasks:
                yield from facts.node_failure_alerts(task.node)

    def _nodes_lost_since_deploy(self) -> Iterator[AlertKey]:
        """Yield the alerts for nodes lost since the deploy. Earlier failures do not explain a lack of capacity."""
        declared = self._facts.state.services[self._service.id].revision
        for id_, node in self._facts.state.nodes.items():
            if node.value.status is not NodeStatus.UP and node.revision > declared:
                yield self._facts.node_alert_key(AlertRule.NODE_LOST, id_)

    def _condition(
        self,
        rule: AlertRule,
        summary: str,
        hold_s: float = 0.0,
        causes: Iterable[AlertKey] = (),
        *,
        is_critical: bool = False,
        dedup_key: str = "",
    ) -> AlertCondition:
        id_ = self._service.id
        stack = self._service.stack
        key = AlertKey(rule, id_, dedup_key)
        command = f"swarmlet diagnose {id_}"
        return AlertCondition(key, f"{id_}: {summary}", command, hold_s, is_critical, stack, tuple(causes))


def _is_failing(status: TaskStatus | None) -> bool:
    """Return whether a task is failing rather than starting. A restarted, unready task may be warming up."""
    if status is None:
        return False
    was_ready = status.unready and not status.never_ready and not status.restarts
    return was_ready or status.phase is Phase.EXITED or status.health is Health.UNHEALTHY or bool(status.missing_image)
