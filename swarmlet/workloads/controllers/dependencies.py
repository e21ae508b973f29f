"""Start order (`depends_on`): delay a service's tasks until its dependencies meet their conditions.

- Only the first start waits. Once a service has had a task since its deploy, a failing dependency no longer blocks it.
  After a stop or restart it waits again, and tasks stop in the reverse order.
- A task counts as healthy only after a check that ran no earlier than Docker would run it (`node.tasks.health`).
- Each new revision waits again for init services and `restart: true` dependencies until it has its first task. It does
  not wait if the dependency is bound to another revision, as after a rollback.
- It also waits for a dependency whose only task is being replaced stop-first, and so is about to be away. An init
  service gets one attempt, so it waits for its dependencies before each run.
- A failed init service blocks until a user acts. A failing optional dependency is not waited for.

An init service is one that others depend on with `service_completed_successfully`:

- It runs once before each new revision of a dependent, because a deploy binds the two (`model.revision_links`). It does
  not run for an unchanged deploy, a scale-up or a task replaced after node failure.
- Its exit code is stored, because its node may fail. After a failure it reruns with the next deploy, even an unchanged
  one. If its exit code is unknown it reruns automatically.
- It never runs twice at once, and a failure never causes an older revision of it to run.
"""

from collections.abc import Iterable, Iterator
from itertools import islice

from msgspec import Struct

from swarmlet.model.ids import ServiceId, service_id
from swarmlet.model.objects import DesiredTaskState, Service, StopCode
from swarmlet.model.observed import Health, Phase
from swarmlet.model.revision_links import declared_revision, init_dependencies, is_init_service
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.job import JobPolicy, JobRun, RunState
from swarmlet.model.spec import DependencyCondition, ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.changes.clock_skew import task_changed_at
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord, slot_key

_CONDITION_LABELS = {
    DependencyCondition.STARTED: "started",
    DependencyCondition.HEALTHY: "ready",
    DependencyCondition.COMPLETED: "exited with status 0",
}
_EARLY_HEALTH_HINT = ": a health check first runs after 'interval', or 'start_interval' if that is set"


class DependencyWait(Struct, frozen=True):
    """A description of the dependencies that block a service's next tasks."""

    text: str
    is_permanent: bool = False
    """The wait cannot end without user action."""
    is_first: bool = False
    """The service has no task yet, so not even one of an earlier revision may start."""
    awaited: tuple[str, ...] = ()
    """The names of the direct dependencies that it waits for."""


def unmet_dependencies(view: ClusterView, service: Service, *, is_first: bool = False) -> DependencyWait | None:
    """Return the unmet dependencies that block the service's new tasks, or None. `is_first` ignores its others."""
    if service.hold and not is_first:
        return DependencyWait(service.hold)
    if not service.spec.depends_on or service.is_skipped:
        return None
    tasks = [record for record in view.tasks_of(service.id) if record.task.stop_code is not StopCode.SERVICE_REMOVED]
    tasks = [record for record in tasks if not (is_first or record.is_retired(service))]
    if _has_begun(view, service, tasks):
        return None
    found = {name: _wait(view, service, name, is_first=not tasks) for name in sorted(service.spec.depends_on)}
    waits = [wait for wait in found.values() if wait is not None]
    if not waits and not tasks:
        waits = _indirect_waits(view, service)
    if not waits:
        return None
    text = "waits for " + " and ".join(wait.text for wait in waits)
    awaited = tuple(name for name, wait in found.items() if wait is not None)
    return DependencyWait(text, any(wait.is_permanent for wait in waits), is_first=not tasks, awaited=awaited)


def _indirect_waits(view: ClusterView, service: Service) -> list[DependencyWait]:
    """Return the waits for the dependencies of its init services, which do not run again after a stop."""
    init_ids = (service_id(service.stack, name) for name in init_dependencies(service.spec))
    completed = [view.state.services[id_].value for id_ in init_ids if id_ in view.state.services]
    found = (_wait(view, init, name, is_first=True) for init in completed for name in sorted(init.spec.depends_on))
    return list(dict.fromkeys(wait for wait in found if wait is not None))


def find_dependencies(state: ClusterState, services: Iterable[Service]) -> list[Service]:
    """Return the direct and indirect dependencies of services of one stack."""
    found: dict[str, Service] = {}
    pending = list(services)
    while pending:  # each dependency is added once
        service = pending.pop()
        for name in service.spec.depends_on:
            if name not in found and (stored := state.services.get(service_id(service.stack, name))):
                found[name] = stored.value
                pending.append(stored.value)
    return list(found.values())


def is_winding_down(view: ClusterView, service: Service) -> bool:
    """Return whether a task that a stop or restart has retired may still be running."""
    if service.spec.job is not None:
        runs = view.state.job_runs_of(service.id) if service.is_stopped else ()
        tasks = [record for run in runs for record in view.run_tasks.get(run.value.id, ())]
    else:
        tasks = view.tasks_of(service.id)
    return any(record.is_retired(service) and not view.is_task_dead(record) for record in tasks)


def has_dependents_winding_down(view: ClusterView, service: Service) -> bool:
    """Return whether services that are stopped or restarted along with this one still need it."""
    siblings = (stored.value for stored in view.state.services.values() if stored.value.stack == service.stack)
    stopping = [sibling for sibling in siblings if is_winding_down(view, sibling)]
    return any(dependency.id == service.id for dependency in find_dependencies(view.state, stopping))


def _has_begun(view: ClusterView, service: Service, tasks: list[TaskRecord]) -> bool:
    """Return whether the service has had a task of its current revision since that revision was deployed."""
    stored = view.state.rollouts.get(service.id)
    if stored is None or stored.value.revision != service.revision:
        return False
    since = stored.value.started_at
    return any(
        record.task.revision == service.revision and record.task.created_at >= since for record in reversed(tasks)
    )


def _wait(view: ClusterView, service: Service, name: str, is_first: bool) -> DependencyWait | None:
    condition, optional = service.spec.depends_on[name], name in service.spec.optional_dependencies
    found = view.state.services.get(service_id(service.stack, name))
    if found is None:
        return DependencyWait(f"{name}, which does not exist") if is_first and not optional else None
    dependency = found.value
    if dependency.is_skipped:
        return None
    # After a rollback, the failed init service of the newer release must not keep the older one from starting again.
    is_server = condition is not DependencyCondition.COMPLETED
    is_replaced = is_server and _is_being_replaced(view, dependency)
    is_unconditional = is_replaced or (is_server and (is_first or is_init_service(service.spec)))
    if not is_unconditional and not _blocks_new_revision(service, dependency, condition):
        return None
    if dependency.spec.job is not None:
        wait = _wait_for_run(view, dependency, dependency.spec.job, condition)
        return None if optional and wait and wait.is_permanent else wait
    tasks = [
        record
        for record in view.tasks_of(dependency.id)
        if record.should_run
        and not record.is_retired(dependency)
        and (record.task.revision == dependency.revision or (not is_replaced and _may_be_outdated(dependency, service)))
    ]
    if dependency.is_stopped and not (tasks and all(record.succeeded for record in tasks)):
        return None if optional else DependencyWait(f"{name}, which is stopped")
    if optional and any(_fails(task) for task in tasks):
        return None
    if condition is DependencyCondition.COMPLETED:
        ended_badly = next(
            (record for record in tasks if record.readiness is TaskReadiness.ENDED and not record.succeeded), None
        )
        if ended_badly is not None:
            status = "an unknown status" if ended_badly.exit_code is None else f"status {ended_badly.exit_code}"
            return DependencyWait(f"{name}, which exited with {status}", is_permanent=ended_badly.exit_code is not None)
    mode = dependency.spec.mode
    desired = (
        len(view.global_service_nodes(dependency))
        if mode is ServiceMode.GLOBAL
        else view.state.desired_replicas_of(dependency)
    )
    met = len({slot_key(record.task, mode) for record in tasks if _meets(record, condition)})
    if met >= desired:
        return None
    hint = _EARLY_HEALTH_HINT if condition is DependencyCondition.HEALTHY and any(map(_is_early, tasks)) else ""
    return DependencyWait(f"{name} ({met} of {desired} tasks {_CONDITION_LABELS[condition]}{hint})")


def _blocks_new_revision(service: Service, dependency: Service, condition: DependencyCondition) -> bool:
    """Return whether a new revision of a running service must wait for this dependency."""
    if condition is DependencyCondition.COMPLETED:
        return dependency.spec.template.linked_revisions.get(service.spec.name) == declared_revision(
            service.spec.template
        )
    own = service.spec.template.linked_revisions.get(dependency.spec.name)
    return dependency.spec.name in service.spec.restarts_with and own == declared_revision(dependency.spec.template)


def _is_being_replaced(view: ClusterView, service: Service) -> bool:
    """Return whether a service has a single replica, and a stop-first update that has neither ended nor failed."""
    spec, stored = service.spec, view.state.rollouts.get(service.id)
    if spec.job or spec.mode is ServiceMode.GLOBAL or view.state.desired_replicas_of(service) != 1:
        return False
    if stored and stored.value.revision == service.revision and stored.value.state is not RolloutState.RUNNING:
        return False
    return view.requires_stop_first(service)


def _may_be_outdated(dependency: Service, service: Service) -> bool:
    """Return whether a dependency's earlier revisions count. Those of init and `restart: true` dependencies do not."""
    awaited = service.spec.depends_on[dependency.spec.name] is DependencyCondition.COMPLETED
    return not awaited and dependency.spec.name not in service.spec.restarts_with


def _fails(record: TaskRecord) -> bool:
    if record.readiness is TaskReadiness.ENDED:
        return not record.succeeded
    unhealthy = record.status is not None and record.status.health is Health.UNHEALTHY
    return unhealthy or record.phase is Phase.BACKOFF


def _wait_for_run(
    view: ClusterView, job: Service, policy: JobPolicy, condition: DependencyCondition
) -> DependencyWait | None:
    """Wait for a job's run to start or succeed, depending on the condition. Scheduled jobs never block."""
    if policy.schedule:
        return None
    run, missing = job_run_awaited_by_deploy(view.state, job), "succeeded"
    if condition is DependencyCondition.STARTED:
        missing = "started"
        if run is not None and run.started:
            return None
    if run is not None and run.state is RunState.SUCCEEDED:
        return None
    if run is not None and not run.state.is_active:
        return DependencyWait(f"{job.spec.name}, whose run {run.number} {run.state}: {run.reason}", is_permanent=True)
    return DependencyWait(f"{job.spec.name} (its run has not {missing})")


def _meets(record: TaskRecord, condition: DependencyCondition) -> bool:
    if condition is DependencyCondition.COMPLETED:
        return record.readiness is TaskReadiness.ENDED and record.succeeded
    if condition is DependencyCondition.HEALTHY:
        return record.readiness is TaskReadiness.READY and not _is_early(record)
    if record.readiness is TaskReadiness.ENDED:
        return True
    return record.phase is Phase.RUNNING and record.readiness in (TaskReadiness.READY, TaskReadiness.UNREADY)


def _is_early(record: TaskRecord) -> bool:
    return record.status is not None and record.status.is_provisional


def job_run_awaited_by_deploy(state: ClusterState, service: Service) -> JobRun | None:
    """Return the job run that a deploy and the job's dependents wait for.

    This is the latest run, however it was triggered, once the current revision has run since its deploy. It is None
    before that, and for scheduled jobs. Runs from an earlier deploy of the same revision do not count.
    """
    job = state.jobs.get(service.id)
    if job is None or job.value.deployed != service.revision:
        return None
    runs = state.job_runs_of(service.id)
    return runs[-1].value if runs and runs[-1].value.revision == service.revision else None


RERUN_AFTER_FAILURE = "rerun: it failed"
RERUN_AFTER_UNKNOWN_EXIT = "rerun: its exit status is unknown"
EXIT_CODE_WAIT_S = 10.0
"""How long to wait for the engine to report a missing exit code."""
UNKNOWN_EXIT_RERUNS_MAX = 2
"""Maximum reruns after an unknown exit code: hosts do not lose power more often in a row."""
ENDS_RECORDED_MAX = 1_000
"""Per pass; the next pass records the rest."""


def rerun_failed_init_services(state: ClusterState, services: Iterable[Service], now: float) -> Iterator[Transaction]:
    """Yield steps that rerun failed init services which a deploy leaves unchanged."""
    kept = {service.id: service.revision for service in services}
    for versioned in state.tasks.values():
        task = versioned.value
        if task.desired is DesiredTaskState.RUN and task.final_exit_code and kept.get(task.service) == task.revision:
            yield versioned.build_update(desired=DesiredTaskState.STOP, stop_reason=RERUN_AFTER_FAILURE, stopped_at=now)


def record_exit_codes(view: ClusterView, settled: Iterable[str]) -> list[Transaction]:
    """Record successful exits, so that no node repeats their work, and all exits of init services.

    The keys in `settled`, which this pass already writes, are skipped. An init task whose exit code was lost, for
    example in a power failure, is stopped so that it gets replaced.
    """
    keys, awaited = frozenset(settled), init_services(view.state)
    tasks = (
        task for id_ in sorted(view.with_new_successes | awaited) for task in view.tasks_of(id_) if task.should_run
    )
    ended = (task for task in tasks if task.readiness is TaskReadiness.ENDED and task.task.key not in keys)
    results = (task for task in ended if task.succeeded or task.task.service in awaited)
    news = (task for task in results if task.task.final_exit_code is None)
    return [change for step in islice(news, ENDS_RECORDED_MAX) if (change := _record_exit(view, step)) is not None]


def _record_exit(view: ClusterView, record: TaskRecord) -> Transaction | None:
    if record.exit_code is not None:
        return record.stored.build_update(final_exit_code=record.exit_code)
    slot = slot_key(record.task, ServiceMode.REPLICATED)  # also correct for global services, whose tasks have no slot
    others = (other.task for other in view.tasks_of(record.task.service) if other.task.revision == record.task.revision)
    if (
        sum(
            other.stop_code is StopCode.UNKNOWN_EXIT and slot_key(other, ServiceMode.REPLICATED) == slot
            for other in others
        )
        >= UNKNOWN_EXIT_RERUNS_MAX
    ):
        return None
    if is_exit_code_pending(view, record):
        return None
    return record.stored.build_update(
        desired=DesiredTaskState.STOP,
        stop_reason=RERUN_AFTER_UNKNOWN_EXIT,
        stop_code=StopCode.UNKNOWN_EXIT,
        stopped_at=view.now,
    )


def is_exit_code_pending(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether the task ended so recently that its exit code may still arrive, and schedule a wake-up."""
    unseen_until = task_changed_at(view, record) + EXIT_CODE_WAIT_S
    view.schedule_reconcile(unseen_until)
    return view.now < unseen_until


def init_services(state: ClusterState) -> set[ServiceId]:
    """Return the services that others wait for with `service_completed_successfully`."""
    waiting = (stored.value for stored in state.services.values() if stored.value.spec.depends_on)
    return {service_id(service.stack, name) for service in waiting for name in init_dependencies(service.spec)}
