"""The rules about services and jobs. Each yields the conditions that hold at one moment.

Rules:
- Tasks that are starting are no alert for minutes. Tasks that fail, or find no node, are one after seconds.
- A rollout that can go back or pause judges its new tasks itself: only its verdict is an alert.
- A failed rollout explains a crash loop, and both explain a degraded service. So does a failing dependency or node.
- A node's word counts only for the tasks that are assigned to it.
"""

from collections.abc import Iterable, Iterator
from itertools import takewhile

from swarmlet.model.alerts import AlertRule
from swarmlet.model.objects import Desired, NodeStatus, Service, Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.revisions import NOBODY, PAUSED_BY_HAND, RevisionOutcome, RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import CrashLoopAction, Mode
from swarmlet.monitoring.alerts.core.cluster_rules import BRIEF_S, STEADY_S, AlertFacts, listed
from swarmlet.monitoring.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.workloads.controllers.view.task import slot_key

STARTING_S = 120.0
"""Beyond the start period of its health check."""


def service_conditions(facts: AlertFacts) -> Iterator[AlertCondition]:
    for each in facts.state.services.values():
        rules = ServiceRules(facts, each.value)
        if each.value.spec.job is not None:
            yield from rules.job_failed()
        else:
            yield from (*rules.rollout_failed(), *rules.crash_loop(), *rules.degraded(), *rules.memory_near_limit())


class ServiceRules:
    def __init__(self, facts: AlertFacts, service: Service) -> None:
        self._facts, self._service = facts, service
        stored = facts.state.rollouts.get(service.id)
        self._rollout = stored.value if stored and stored.value.revision == service.revision else None
        self._is_rolling = self._rollout is None or self._rollout.state is RolloutState.RUNNING
        tasks = (each.value for each in facts.state.tasks_of(service.id) if each.value.desired is Desired.RUN)
        self._tasks = [(each, facts.observed.status(each.node, each.id)) for each in tasks]

    def job_failed(self) -> Iterator[AlertCondition]:
        """Runs of one revision that fail in a row are one incident."""
        job = self._facts.state.jobs.get(self._service.id)
        kept = {each.value.number: each.value for each in self._facts.state.runs_of(self._service.id)}
        numbers = range(job.value.last_number if job else 0, 0, -1)
        runs = (kept[each] for each in takewhile(kept.__contains__, numbers))  # a forgotten run may have succeeded
        last = next((each for each in runs if each.state in (RunState.SUCCEEDED, RunState.FAILED)), None)
        if last is not None and last.state is RunState.FAILED:
            summary = f"run {last.number} has failed: {last.reason}"
            yield self._condition(AlertRule.JOB_FAILED, summary, occasion=last.revision)

    def rollout_failed(self) -> Iterator[AlertCondition]:
        """It holds until somebody deploys again, or resumes."""
        if (rollout := self._rollout) is None:
            return
        before = self._facts.state.history.get(self._service.id, {}).get(rollout.number - 1)
        if rollout.state is RolloutState.PAUSED and rollout.reason != PAUSED_BY_HAND:
            number, outcome = rollout.number, "is paused:"
        elif rollout.rollback and before is not None and before.value.outcome is RevisionOutcome.FAILED:
            number, outcome = before.value.number, "goes"
        else:
            return
        summary = f"revision {number} has failed and {outcome} {rollout.reason}"
        is_down = rollout.state is RolloutState.PAUSED and not self._ready()
        yield self._condition(AlertRule.ROLLOUT_FAILED, summary, is_critical=is_down, occasion=str(number))

    def crash_loop(self) -> Iterator[AlertCondition]:
        looping = [task for task, said in self._tasks if said and said.crash_looping and not self._is_judged(task)]
        if looping:
            pages = self._service.spec.template.restart.on_crash_loop is CrashLoopAction.PAGE
            nodes = listed(self._facts.name(task.node) for task in looping)
            summary = f"{len(looping)} of {len(self._tasks)} tasks are in a crash loop, on {nodes}"
            causes = () if pages else self._causes(looping)
            is_down = len(looping) == len(self._tasks)
            yield self._condition(AlertRule.CRASH_LOOP, summary, BRIEF_S, causes, is_critical=pages or is_down)

    def degraded(self) -> Iterator[AlertCondition]:
        facts, service, spec = self._facts, self._service, self._service.spec
        leader = facts.observed.nodes.get(facts.own)
        problem = leader.problems.get(service.id) if leader else None
        unplaced = sum(each.count for each in problem.unplaceable) if problem else 0
        slots = len({slot_key(task, spec.mode) for task, _ in self._tasks})
        wanted = facts.state.replicas_of(service) if spec.mode is Mode.REPLICATED else slots
        if (ready := self._ready()) >= wanted:
            return
        absent = [(task, said) for task, said in self._tasks if not self._serves(task, said)]
        causes = [AlertKey(AlertRule.CRASH_LOOP, service.id), *self._causes([task for task, _ in absent])]
        summary = f"{ready} of {wanted} tasks are ready"
        if problem and slots < wanted:
            summary += f": {problem.message}"
            causes += self._nodes_lost_since_deploy()
        check = spec.template.health_check
        patience_s = spec.rollout.deadline_s if self._is_rolling else check.start_period_s if check else 0.0
        holds_s = [STARTING_S + patience_s]
        is_failing = any(
            _fails(said) and facts.is_alive(task.node) and not self._is_judged(task) for task, said in absent
        )
        if is_failing or (unplaced and slots < wanted and not self._makes_room()):
            holds_s.append(STEADY_S)
        for hold_s in holds_s:
            yield self._condition(AlertRule.SERVICE_DEGRADED, summary, hold_s, causes, is_critical=not ready)

    def memory_near_limit(self) -> Iterator[AlertCondition]:
        for task, _ in self._tasks:
            limit_bytes = task.template.limits.memory_bytes
            if limit_bytes and (percent := self._facts.problems(task.node).readings.memory_percent.get(task.id)):
                used = f"uses {percent} % of its {limit_bytes >> 20} MiB of memory"
                summary = f"task {task.id} on {self._facts.name(task.node)} {used}"
                causes = [AlertKey(AlertRule.CRASH_LOOP, task.service)]
                yield self._condition(AlertRule.MEMORY_NEAR_LIMIT, summary, BRIEF_S, causes)
                return

    def _ready(self) -> int:
        return len({slot_key(task, self._service.spec.mode) for task, said in self._tasks if self._serves(task, said)})

    def _serves(self, task: Task, said: TaskStatus | None) -> bool:
        """Or it has ended as it should."""
        if task.ended_with == 0 or (said is not None and said.phase is Phase.EXITED and said.exit_code == 0):
            return True
        return said is not None and said.ready and self._facts.is_alive(task.node)

    def _makes_room(self) -> bool:
        """A task that is stopping still has its reservations and ports."""
        tasks = (each.value for each in self._facts.state.tasks_of(self._service.id))
        said = (self._facts.observed.status(each.node, each.id) for each in tasks if self._facts.is_alive(each.node))
        return any(each is not None and each.phase is Phase.STOPPING for each in said)

    def _is_judged(self, task: Task) -> bool:
        """By the present rollout, or it is being rolled back."""
        service, rollout = self._service, self._rollout
        if not self._is_rolling:
            return False
        if task.revision != service.revision:
            return task.revision == (rollout.undoes if rollout else NOBODY)
        action = service.spec.rollout.paced(rollout is not None and rollout.rollback).failure_action
        has_way_back = self._facts.state.last_healthy(service.id, service.revision) is not None
        return action is FailureAction.PAUSE or (action is FailureAction.ROLLBACK and has_way_back)

    def _causes(self, tasks: list[Task]) -> Iterator[AlertKey]:
        """The alerts that would explain why these tasks don't serve."""
        facts, service = self._facts, self._service
        if self._rollout is not None and self._rollout.state is RolloutState.PAUSED:
            yield AlertKey(AlertRule.ROLLOUT_FAILED, service.id, str(self._rollout.number))
        for name in service.spec.depends_on:
            for rule in (AlertRule.CRASH_LOOP, AlertRule.SERVICE_DEGRADED):
                yield AlertKey(rule, f"{service.stack}.{name}")
        if all(not facts.is_alive(task.node) or facts.problems(task.node).disk_failed for task in tasks):
            yield from (key for task in tasks for key in facts.faults(task.node))

    def _nodes_lost_since_deploy(self) -> Iterator[AlertKey]:
        """A node that was lost before does not excuse a service that finds no room."""
        declared = self._facts.state.services[self._service.id].revision
        for id_, node in self._facts.state.nodes.items():
            if node.value.status is not NodeStatus.UP and node.revision > declared:
                yield self._facts.key(AlertRule.NODE_LOST, id_)

    def _condition(
        self,
        rule: AlertRule,
        summary: str,
        hold_s: float = 0.0,
        causes: Iterable[AlertKey] = (),
        *,
        is_critical: bool = False,
        occasion: str = "",
    ) -> AlertCondition:
        id_, stack = self._service.id, self._service.stack
        key, command = AlertKey(rule, id_, occasion), f"swarmlet diagnose {id_}"
        return AlertCondition(key, f"{id_}: {summary}", command, hold_s, is_critical, stack, tuple(causes))


def _fails(said: TaskStatus | None) -> bool:
    """As opposed to starting. A task that was restarted and is not ready may be warming up."""
    if said is None:
        return False
    was_ready = said.unready and not said.never_served and not said.restarts
    return was_ready or said.phase is Phase.EXITED or said.health is Health.UNHEALTHY or bool(said.lacks_image)
