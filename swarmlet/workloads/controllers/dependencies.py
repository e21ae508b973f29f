"""Start order: the tasks of a service wait for the services that it depends on.

Rules:
- The first start waits. A service that has had a task since it was deployed is not held up again, so a dependency that
  fails later costs nothing more than itself.
- A task is healthy enough when its check has passed as late as Docker would have run it (`node.tasks.health`).
- Each new revision waits again for what runs before it (an init service) or is updated with it
  (`restart: true`), until a task of that revision has been made. It does not wait where that run was meant for
  another revision: the service was rolled back, and what ran for a later one has run.
- Where an init service ended badly, waiting is in vain. A dependency that is not required is not waited for when it
  fails.

Init services are those whose end others wait for (`service_completed_successfully`):
- An init service runs once before each new revision of a service that waits for its end, because a deploy binds it to
  them (`model.bonds`). With nothing changed nothing runs; nor does it run for a task more, or for one that is
  replaced after its node was lost.
- How a task of it ended is stored, for its node may be lost. One that ended badly runs again with the next deploy, even
  if nothing else has changed; one of which nobody saw how it ended, by itself.
- It never runs twice at once, and its failure is not undone by running an older revision of it.

Decision record 0058.
"""

from collections.abc import Iterable, Iterator
from itertools import islice

from msgspec import Struct

from swarmlet.model.bonds import awaited_by, own_revision
from swarmlet.model.ids import ServiceId, service_id
from swarmlet.model.objects import Desired, Service
from swarmlet.model.observed import Health, Phase
from swarmlet.model.service.job import JobPolicy, JobRun, RunState
from swarmlet.model.spec import DependencyCondition, Mode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.changes.clocks import changed_at
from swarmlet.workloads.controllers.changes.steps import SERVICE_REMOVED
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing, TaskRecord
from swarmlet.workloads.controllers.view.task import slot_key

_WORDS = {
    DependencyCondition.STARTED: "started",
    DependencyCondition.HEALTHY: "ready",
    DependencyCondition.COMPLETED: "ended with status 0",
}
_EARLY = ": a health check counts after its first 'interval', or 'start_interval' if that is written"


class DependencyWait(Struct, frozen=True):
    """What a service's next tasks wait for, in words."""

    text: str
    in_vain: bool = False
    """Nothing will come of it unless somebody acts."""


def waits_for(view: ClusterView, service: Service) -> DependencyWait | None:
    if not service.spec.depends_on:
        return None
    tasks = [each for each in view.tasks_of(service.id) if each.task.stop_reason != SERVICE_REMOVED]
    if _has_begun(view, service, tasks):
        return None
    found = (_wait(view, service, name, is_first=not tasks) for name in sorted(service.spec.depends_on))
    waits = [wait for wait in found if wait is not None]
    if not waits:
        return None
    return DependencyWait("waits for " + " and ".join(wait.text for wait in waits), any(wait.in_vain for wait in waits))


def _has_begun(view: ClusterView, service: Service, tasks: list[TaskRecord]) -> bool:
    """Whether it has had a task of its present revision since that one was deployed."""
    stored = view.state.rollouts.get(service.id)
    if stored is None or stored.value.revision != service.revision:
        return False
    since = stored.value.begun_at
    return any(each.task.revision == service.revision and each.task.created_at >= since for each in reversed(tasks))


def _wait(view: ClusterView, service: Service, name: str, is_first: bool) -> DependencyWait | None:
    condition, optional = service.spec.depends_on[name], name in service.spec.optional_dependencies
    found = view.state.services.get(service_id(service.stack, name))
    if found is None:
        return DependencyWait(f"{name}, which does not exist") if is_first and not optional else None
    dependency = found.value
    if not is_first and not _concerns(service, dependency, condition):
        return None
    if dependency.spec.job is not None:
        wait = _wait_for_run(view, dependency, dependency.spec.job, condition)
        return None if optional and wait and wait.in_vain else wait
    tasks = [each for each in view.tasks_of(dependency.id) if each.runs and _counts(each, dependency, service)]
    if optional and any(_fails(each) for each in tasks):
        return None
    if condition is DependencyCondition.COMPLETED:
        ended_badly = next((each for each in tasks if each.standing is Standing.ENDED and not each.succeeded), None)
        if ended_badly is not None:
            status = "an unknown status" if ended_badly.exit_code is None else f"exit status {ended_badly.exit_code}"
            return DependencyWait(f"{name}, which ended with {status}", in_vain=ended_badly.exit_code is not None)
    mode = dependency.spec.mode
    wanted = len(view.hosts_of(dependency)) if mode is Mode.GLOBAL else view.state.replicas_of(dependency)
    met = len({slot_key(each.task, mode) for each in tasks if _meets(each, condition)})
    if met >= wanted:
        return None
    hint = _EARLY if condition is DependencyCondition.HEALTHY and any(map(_is_early, tasks)) else ""
    return DependencyWait(f"{name} ({met} of {wanted} tasks {_WORDS[condition]}{hint})")


def _concerns(service: Service, dependency: Service, condition: DependencyCondition) -> bool:
    """Whether a new revision of a service that runs waits for it."""
    if condition is DependencyCondition.COMPLETED:
        return dependency.spec.template.bound_to.get(service.spec.name) == own_revision(service.spec.template)
    own = service.spec.template.bound_to.get(dependency.spec.name)
    return dependency.spec.name in service.spec.restarts_with and own == own_revision(dependency.spec.template)


def _counts(each: TaskRecord, dependency: Service, service: Service) -> bool:
    """What is to run before it, or is updated with it, has to be of its present revision."""
    if each.task.revision == dependency.revision:
        return True
    awaited = service.spec.depends_on[dependency.spec.name] is DependencyCondition.COMPLETED
    return not awaited and dependency.spec.name not in service.spec.restarts_with


def _fails(each: TaskRecord) -> bool:
    if each.standing is Standing.ENDED:
        return not each.succeeded
    unhealthy = each.status is not None and each.status.health is Health.UNHEALTHY
    return unhealthy or each.phase is Phase.BACKOFF


def _wait_for_run(
    view: ClusterView, job: Service, policy: JobPolicy, condition: DependencyCondition
) -> DependencyWait | None:
    """For its run to have started; or succeeded, where more is asked for. Not for a clock."""
    if policy.schedule:
        return None
    run, missing = deployed_run(view.state, job), "succeeded"
    if condition is DependencyCondition.STARTED:
        missing = "started"
        if run is not None and run.started:
            return None
    if run is not None and run.state is RunState.SUCCEEDED:
        return None
    if run is not None and not run.state.is_active:
        return DependencyWait(f"{job.spec.name}, whose run {run.number} {run.state}: {run.reason}", in_vain=True)
    return DependencyWait(f"{job.spec.name} (its run has not {missing})")


def _meets(record: TaskRecord, condition: DependencyCondition) -> bool:
    if condition is DependencyCondition.COMPLETED:
        return record.standing is Standing.ENDED and record.succeeded
    if condition is DependencyCondition.HEALTHY:
        return record.standing is Standing.READY and not _is_early(record)
    if record.standing is Standing.ENDED:
        return True
    return record.phase is Phase.RUNNING and record.standing in (Standing.READY, Standing.UNREADY)


def _is_early(record: TaskRecord) -> bool:
    return record.status is not None and record.status.early


def deployed_run(state: ClusterState, service: Service) -> JobRun | None:
    """The run that stands for a job as it is deployed: what a deploy, and the services that depend on it, wait for.

    It is the latest run, whoever began it, once the present revision was run since it was deployed; None until then,
    and for a job that goes by a clock. What came of an earlier deployment of this revision says nothing of this one.
    """
    job = state.jobs.get(service.id)
    if job is None or job.value.deployed != service.revision:
        return None
    runs = state.runs_of(service.id)
    return runs[-1].value if runs and runs[-1].value.revision == service.revision else None


RUNS_AGAIN = "runs again: it ended badly"
UNSEEN = "runs again: nobody saw how it ended"
UNSEEN_FOR_S = 10.0
"""The engine may have the exit status a moment later."""
UNSEEN_MAX = 2
"""So often one runs again for that: hosts don't lose their power more often in a row."""
ENDS_RECORDED_MAX = 1_000
"""By one pass; the rest follows with the next."""


def run_again(state: ClusterState, services: Iterable[Service], now: float) -> Iterator[Transaction]:
    """Init services that ended badly, and that a deploy leaves as they are, run again."""
    kept = {service.id: service.revision for service in services}
    for versioned in state.tasks.values():
        task = versioned.value
        if task.desired is Desired.RUN and task.ended_with and kept.get(task.service) == task.revision:
            yield versioned.changed(desired=Desired.STOP, stop_reason=RUNS_AGAIN, stopped_at=now)


def init_ends(view: ClusterView, settled: Iterable[str]) -> list[Transaction]:
    """How tasks of init services ended, as far as it is known and not stored. `settled` are the keys written anyway.

    One of which nobody saw how it ended, as its host lost its power, is told to stop, and another one follows.
    """
    keys = frozenset(settled)
    tasks = (each for id_ in sorted(init_services(view.state)) for each in view.tasks_of(id_) if each.runs)
    ended = (each for each in tasks if each.standing is Standing.ENDED and each.task.key not in keys)
    news = (each for each in ended if each.task.ended_with is None)
    return [change for each in islice(news, ENDS_RECORDED_MAX) if (change := _end_of(view, each)) is not None]


def _end_of(view: ClusterView, each: TaskRecord) -> Transaction | None:
    if each.exit_code is not None:
        return each.stored.changed(ended_with=each.exit_code)
    slot = slot_key(each.task, Mode.REPLICATED)  # of a global service's tasks, too: they have no slot
    others = (other.task for other in view.tasks_of(each.task.service) if other.task.revision == each.task.revision)
    if sum(other.stop_reason == UNSEEN and slot_key(other, Mode.REPLICATED) == slot for other in others) >= UNSEEN_MAX:
        return None
    if may_yet_be_seen(view, each):
        return None
    return each.stored.changed(desired=Desired.STOP, stop_reason=UNSEEN, stopped_at=view.now)


def may_yet_be_seen(view: ClusterView, each: TaskRecord) -> bool:
    """How a task ended a moment ago."""
    unseen_until = changed_at(view, each) + UNSEEN_FOR_S
    view.wake_after(unseen_until)
    return view.now < unseen_until


def init_services(state: ClusterState) -> set[ServiceId]:
    """Those for whose end others wait."""
    waiting = (each.value for each in state.services.values() if each.value.spec.depends_on)
    return {service_id(service.stack, name) for service in waiting for name in awaited_by(service.spec)}
