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

    description: str
    is_permanent: bool = False
    """Whether the wait cannot end without user action, as after a failed migration."""
    is_first_start: bool = False
    """Whether the service has no task yet. Then not even a task of an earlier revision may start."""
    dependency_names: tuple[str, ...] = ()
    """The names of the direct dependencies that the service waits for."""


def unmet_dependencies(view: ClusterView, service: Service, *, ignore_own_tasks: bool = False) -> DependencyWait | None:
    """Return what the service's new tasks must wait for, or None if they may start.

    With `ignore_own_tasks`, as for a one-off command, the service is treated as if it had never started, and
    `service.hold` does not apply.
    """
    # A hold is a stored reason why the service must not start yet, such as a pending snapshot of its volumes.
    if service.hold and not ignore_own_tasks:
        return DependencyWait(service.hold)
    # A skipped service has already run to completion on this data. It starts no task, so it has nothing to wait for.
    if not service.spec.depends_on or service.is_skipped:
        return None

    # Tasks from before a removal, stop or restart do not count, so the service then waits like a new one.
    own_tasks = []
    if not ignore_own_tasks:
        for record in view.tasks_of(service.id):
            if record.task.stop_code is StopCode.SERVICE_REMOVED or record.is_retired(service):
                continue
            own_tasks.append(record)
    if _has_started_current_revision(view, service, own_tasks):
        return None  # dependencies delay only the first task of a revision
    is_first_start = not own_tasks

    # Check the direct dependencies. A first start also waits for the dependencies of the service's init services.
    waits = []
    awaited_names = []
    for name in sorted(service.spec.depends_on):
        wait = _wait_for_dependency(view, service, name, is_first_start=is_first_start)
        if wait is not None:
            waits.append(wait)
            awaited_names.append(name)
    if not waits and is_first_start:
        waits = _indirect_waits(view, service)
    if not waits:
        return None

    description = "waits for " + " and ".join(wait.description for wait in waits)
    is_permanent = any(wait.is_permanent for wait in waits)
    return DependencyWait(description, is_permanent, is_first_start, dependency_names=tuple(awaited_names))


def _indirect_waits(view: ClusterView, service: Service) -> list[DependencyWait]:
    """Return the waits for the dependencies of the service's init services.

    An init service is a dependency that runs to completion first, such as a migration. Suppose `web` depends on
    `migrate`, which depends on `db`. After a stop and start of the stack, `migrate` does not run again, so only these
    waits make `web` start after `db`.
    """
    waits = []
    for init_name in init_dependencies(service.spec):
        init_service = view.state.services.get(service_id(service.stack, init_name))
        if init_service is None:
            continue
        for name in sorted(init_service.value.spec.depends_on):
            wait = _wait_for_dependency(view, init_service.value, name, is_first_start=True)
            if wait is not None:
                waits.append(wait)
    # Remove duplicates, because several init services may wait for the same dependency.
    return list(dict.fromkeys(waits))


def find_dependencies(state: ClusterState, services: Iterable[Service]) -> list[Service]:
    """Return the direct and indirect dependencies of services of one stack."""
    dependencies: dict[str, Service] = {}
    unvisited = list(services)
    while unvisited:  # each dependency is added once
        service = unvisited.pop()
        for name in service.spec.depends_on:
            if name in dependencies:
                continue
            stored = state.services.get(service_id(service.stack, name))
            if stored is not None:
                dependencies[name] = stored.value
                unvisited.append(stored.value)
    return list(dependencies.values())


def is_shutting_down(view: ClusterView, service: Service) -> bool:
    """Return whether a task from before the service's last stop or restart may still be running."""
    tasks: list[TaskRecord] = []
    if service.spec.job is None:
        tasks = view.tasks_of(service.id)
    elif service.is_stopped:  # only a stop ends a job's runs; a restart does not
        for run in view.state.job_runs_of(service.id):
            tasks += view.run_tasks.get(run.value.id, ())
    # A task is retired if it dates from before that stop or restart.
    return any(record.is_retired(service) and not view.is_task_dead(record) for record in tasks)


def has_dependents_shutting_down(view: ClusterView, service: Service) -> bool:
    """Return whether any service that depends on this one, directly or not, is still shutting down."""
    stopping_services = []
    for stored in view.state.services.values():
        sibling = stored.value
        if sibling.stack == service.stack and is_shutting_down(view, sibling):
            stopping_services.append(sibling)
    needed_services = find_dependencies(view.state, stopping_services)
    return any(dependency.id == service.id for dependency in needed_services)


def _has_started_current_revision(view: ClusterView, service: Service, tasks: list[TaskRecord]) -> bool:
    """Return whether the service has had a task of its current revision since that revision was deployed."""
    rollout = view.state.rollouts.get(service.id)
    if rollout is None or rollout.value.revision != service.revision:
        return False
    deployed_at = rollout.value.started_at
    for record in reversed(tasks):  # the newest task is the likeliest match
        if record.task.revision == service.revision and record.task.created_at >= deployed_at:
            return True
    return False


def _wait_for_dependency(view: ClusterView, service: Service, name: str, is_first_start: bool) -> DependencyWait | None:
    """Return why the service must wait for its dependency `name`, or None if it need not.

    `is_first_start` means that the service has had no task yet.
    """
    condition = service.spec.depends_on[name]
    is_optional = name in service.spec.optional_dependencies
    stored = view.state.services.get(service_id(service.stack, name))
    if stored is None:
        if is_first_start and not is_optional:
            return DependencyWait(f"{name}, which does not exist")
        return None
    dependency = stored.value
    if dependency.is_skipped:
        return None  # it has already run to completion on this data, and does not run again

    # A long-running dependency, such as a database, is awaited in three cases:
    # - Its only task is being replaced, so it is about to be unavailable.
    # - The service starts for the first time.
    # - The service is an init service, such as a migration, which gets only one attempt.
    is_long_running = condition is not DependencyCondition.COMPLETED
    is_being_replaced = is_long_running and _is_only_task_being_replaced(view, dependency)
    must_wait_for_start = is_long_running and (is_being_replaced or is_first_start or is_init_service(service.spec))
    # Otherwise the service waits only for a dependency from the same deploy. After a rollback, the old release must not
    # wait for the failed migration of the newer one.
    is_awaited = must_wait_for_start or _blocks_new_revision(service, dependency, condition)
    if not is_awaited:
        return None

    # A job must have a run that meets the condition. The failure of an optional job does not block the service.
    if dependency.spec.job is not None:
        wait = _wait_for_run(view, dependency, dependency.spec.job, condition)
        has_failed = wait is not None and wait.is_permanent
        return None if is_optional and has_failed else wait

    # For any other dependency, collect the tasks that may meet the condition. A task of an earlier revision does not
    # qualify if it is about to be stopped.
    accepts_outdated = not is_being_replaced and _accepts_earlier_revisions(dependency, service)
    qualifying_tasks = []
    for record in view.tasks_of(dependency.id):
        if not record.should_run or record.is_retired(dependency):
            continue  # the task was told to stop, or must stop because its service was stopped or restarted
        if record.task.revision == dependency.revision or accepts_outdated:
            qualifying_tasks.append(record)
    return _wait_for_tasks(view, dependency, qualifying_tasks, condition, is_optional=is_optional)


def _wait_for_tasks(
    view: ClusterView,
    dependency: Service,
    tasks: list[TaskRecord],
    condition: DependencyCondition,
    *,
    is_optional: bool,
) -> DependencyWait | None:
    """Return a wait unless each of the dependency's replicas has a task in `tasks` that meets the condition."""
    name = dependency.spec.name
    if dependency.is_stopped:
        # A stopped dependency blocks the service, unless it is an init service whose tasks had all succeeded. Stopping
        # a service keeps such tasks as the record that it has run.
        has_completed = bool(tasks) and all(record.succeeded for record in tasks)
        if not has_completed:
            return None if is_optional else DependencyWait(f"{name}, which is stopped")
    if is_optional and any(_is_failing(record) for record in tasks):
        return None  # an optional dependency is awaited only while it is not failing
    if condition is DependencyCondition.COMPLETED:
        failure = _wait_for_failed_init_task(name, tasks)
        if failure is not None:
            return failure

    # Count the dependency's replicas that meet the condition. During a rollout one replica can have two tasks, so the
    # tasks are counted by `slot_key`, which identifies their replica.
    mode = dependency.spec.mode
    if mode is ServiceMode.GLOBAL:
        desired_count = len(view.global_service_nodes(dependency))
    else:
        desired_count = view.state.desired_replicas_of(dependency)
    satisfied_replicas = {slot_key(record.task, mode) for record in tasks if _meets_condition(record, condition)}
    if len(satisfied_replicas) >= desired_count:
        return None

    progress = f"{len(satisfied_replicas)} of {desired_count} tasks {_CONDITION_LABELS[condition]}"
    if condition is DependencyCondition.HEALTHY and any(_has_provisional_health(record) for record in tasks):
        progress += _EARLY_HEALTH_HINT
    return DependencyWait(f"{name} ({progress})")


def _wait_for_failed_init_task(name: str, tasks: list[TaskRecord]) -> DependencyWait | None:
    """Return a wait if one of an init service's tasks has exited without success, else None."""
    for record in tasks:
        if record.readiness is not TaskReadiness.ENDED or record.succeeded:
            continue
        if record.exit_code is None:
            return DependencyWait(f"{name}, which exited with an unknown status")  # it reruns automatically
        return DependencyWait(f"{name}, which exited with status {record.exit_code}", is_permanent=True)
    return None


def _blocks_new_revision(service: Service, dependency: Service, condition: DependencyCondition) -> bool:
    """Return whether a new revision of a running service must wait for this dependency."""
    # A template's `linked_revisions` names the revisions of the related services that it was deployed with.
    # An init service is awaited only if it was deployed with the service's current revision.
    if condition is DependencyCondition.COMPLETED:
        linked_revision = dependency.spec.template.linked_revisions.get(service.spec.name)
        return linked_revision == declared_revision(service.spec.template)

    # Any other dependency is awaited only if it has `restart: true`, and the service was deployed with the dependency's
    # current revision.
    if dependency.spec.name not in service.spec.restarts_with:
        return False
    linked_revision = service.spec.template.linked_revisions.get(dependency.spec.name)
    return linked_revision == declared_revision(dependency.spec.template)


def _is_only_task_being_replaced(view: ClusterView, service: Service) -> bool:
    """Return whether a rollout stops the service's only task before starting the new one, which causes an outage."""
    spec = service.spec
    is_replicated = not spec.job and spec.mode is not ServiceMode.GLOBAL
    has_single_replica = is_replicated and view.state.desired_replicas_of(service) == 1
    if not has_single_replica:
        return False
    rollout = view.state.rollouts.get(service.id)
    # If the stored rollout is for another revision, the current revision's rollout is just about to begin.
    if rollout and rollout.value.revision == service.revision and rollout.value.state is not RolloutState.RUNNING:
        return False  # the rollout of the current revision is done or paused
    return view.requires_stop_first(service)


def _accepts_earlier_revisions(dependency: Service, service: Service) -> bool:
    """Return whether a task of an earlier revision of the dependency can meet the service's condition.

    Init services, which must run to completion first, and dependencies with `restart: true` must be at their current
    revision.
    """
    name = dependency.spec.name
    is_init = service.spec.depends_on[name] is DependencyCondition.COMPLETED
    return not is_init and name not in service.spec.restarts_with


def _is_failing(record: TaskRecord) -> bool:
    """Return whether a task has exited without success, is unhealthy, or waits to be restarted after a crash."""
    if record.readiness is TaskReadiness.ENDED:
        return not record.succeeded
    is_unhealthy = record.status is not None and record.status.health is Health.UNHEALTHY
    return is_unhealthy or record.phase is Phase.BACKOFF


def _wait_for_run(
    view: ClusterView, job: Service, policy: JobPolicy, condition: DependencyCondition
) -> DependencyWait | None:
    """Return a wait until a job's run has started or succeeded, as the condition asks. Scheduled jobs never block."""
    if policy.schedule:
        return None
    needs_only_start = condition is DependencyCondition.STARTED
    run = job_run_awaited_by_deploy(view.state, job)
    if run is not None:
        if run.state is RunState.SUCCEEDED or (needs_only_start and run.started):
            return None
        if not run.state.is_active:  # it has failed or was cancelled, and only a user can start another run
            description = f"{job.spec.name}, whose run {run.number} {run.state}: {run.reason}"
            return DependencyWait(description, is_permanent=True)
    awaited_event = "started" if needs_only_start else "succeeded"
    return DependencyWait(f"{job.spec.name} (its run has not {awaited_event})")


def _meets_condition(record: TaskRecord, condition: DependencyCondition) -> bool:
    """Return whether a dependency's task meets a Compose `depends_on` condition."""
    if condition is DependencyCondition.COMPLETED:
        return record.readiness is TaskReadiness.ENDED and record.succeeded
    if condition is DependencyCondition.HEALTHY:
        return record.readiness is TaskReadiness.READY and not _has_provisional_health(record)
    # The remaining condition is `service_started`. It is met by a task that has already exited, and by a running task
    # whose node's report is current, whether or not the task is ready.
    if record.readiness is TaskReadiness.ENDED:
        return True
    return record.phase is Phase.RUNNING and record.readiness in (TaskReadiness.READY, TaskReadiness.UNREADY)


def _has_provisional_health(record: TaskRecord) -> bool:
    """Return whether the task has passed only a health check that ran earlier than Docker would run it."""
    return record.status is not None and record.status.is_provisional


def job_run_awaited_by_deploy(state: ClusterState, service: Service) -> JobRun | None:
    """Return the job run that a deploy and the job's dependents wait for.

    This is the latest run, however it was triggered, once the current revision has run since its deploy. It is None
    before that, and for scheduled jobs. Runs from an earlier deploy of the same revision do not count.
    """
    job = state.jobs.get(service.id)
    # `deployed` is the last revision for which a deploy has started a run.
    if job is None or job.value.deployed != service.revision:
        return None
    runs = state.job_runs_of(service.id)
    if not runs:
        return None
    latest_run = runs[-1].value
    return latest_run if latest_run.revision == service.revision else None


RERUN_AFTER_FAILURE = "rerun: it failed"
RERUN_AFTER_UNKNOWN_EXIT = "rerun: its exit status is unknown"
EXIT_CODE_WAIT_S = 10.0
"""How long to wait for the container engine to report a missing exit code."""
UNKNOWN_EXIT_RERUNS_MAX = 2
"""How often a task is rerun because its exit code was lost. Power failures rarely repeat more often than this."""
EXITS_RECORDED_MAX = 1_000
"""How many exit codes one reconcile pass stores. The next pass stores the rest."""


def rerun_failed_init_services(state: ClusterState, services: Iterable[Service], now: float) -> Iterator[Transaction]:
    """Yield the transactions that make a deploy rerun failed init services (such as migrations), even if unchanged."""
    deployed_revisions = {service.id: service.revision for service in services}
    for stored in state.tasks.values():
        task = stored.value
        # A task that has exited keeps the desired state RUN, which prevents its replacement.
        has_failed = task.desired is DesiredTaskState.RUN and task.final_exit_code not in (None, 0)
        # Once the failed task is marked as stopped, the next reconcile pass starts a new task in its place.
        if has_failed and deployed_revisions.get(task.service) == task.revision:
            yield stored.build_update(desired=DesiredTaskState.STOP, stop_reason=RERUN_AFTER_FAILURE, stopped_at=now)


def record_exit_codes(view: ClusterView, written_keys: Iterable[str]) -> list[Transaction]:
    """Return the transactions that store the exit codes of all successful tasks and of all init tasks.

    A stored code outlives the task's node, so the work is not repeated elsewhere. An init task whose exit code was
    lost, for example in a power failure, is stopped so that it gets replaced. Tasks whose keys are in `written_keys`
    are skipped, because this pass already writes them.
    """
    transactions = []
    for record in islice(_unrecorded_exits(view, frozenset(written_keys)), EXITS_RECORDED_MAX):
        transaction = _record_exit(view, record)
        if transaction is not None:
            transactions.append(transaction)
    return transactions


def _unrecorded_exits(view: ClusterView, written_keys: frozenset[str]) -> Iterator[TaskRecord]:
    """Yield the tasks whose exit must be stored and is not yet."""
    init_service_ids = init_services(view.state)
    for id_ in sorted(view.services_with_new_successes | init_service_ids):
        for record in view.tasks_of(id_):
            has_exited_by_itself = record.should_run and record.readiness is TaskReadiness.ENDED
            is_already_stored = record.task.final_exit_code is not None
            if not has_exited_by_itself or is_already_stored or record.task.key in written_keys:
                continue
            # A success is stored for every service. A failure is stored only for an init service, such as a migration,
            # where it must keep blocking the dependent services.
            if record.succeeded or id_ in init_service_ids:
                yield record


def _record_exit(view: ClusterView, record: TaskRecord) -> Transaction | None:
    """Return the transaction that stores an exited task's exit code, or reruns the task if that code was lost.

    Return None while the code may still arrive, and once the task has been rerun too often.
    """
    if record.exit_code is not None:
        return record.stored.build_update(final_exit_code=record.exit_code)

    if _count_reruns(view, record) >= UNKNOWN_EXIT_RERUNS_MAX or is_exit_code_pending(view, record):
        return None

    # Marking the task as stopped makes the next reconcile pass start a new task in its place.
    return record.stored.build_update(
        desired=DesiredTaskState.STOP,
        stop_reason=RERUN_AFTER_UNKNOWN_EXIT,
        stop_code=StopCode.UNKNOWN_EXIT,
        stopped_at=view.now,
    )


def _count_reruns(view: ClusterView, record: TaskRecord) -> int:
    """Count how often the task's replica has been rerun at this revision because an exit code was lost."""
    # `slot_key` identifies a task's replica. It recognizes a global service's task whichever mode it is given.
    replica = slot_key(record.task, ServiceMode.REPLICATED)
    rerun_count = 0
    for sibling in view.tasks_of(record.task.service):
        task = sibling.task
        # Each rerun has left behind a stopped task with the code `UNKNOWN_EXIT`.
        was_rerun = task.revision == record.task.revision and task.stop_code is StopCode.UNKNOWN_EXIT
        if was_rerun and slot_key(task, ServiceMode.REPLICATED) == replica:
            rerun_count += 1
    return rerun_count


def is_exit_code_pending(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether the task ended so recently that its exit code may still arrive, and schedule a wake-up."""
    wait_ends_at = task_changed_at(view, record) + EXIT_CODE_WAIT_S
    view.schedule_reconcile(wait_ends_at)
    return view.now < wait_ends_at


def init_services(state: ClusterState) -> set[ServiceId]:
    """Return the services that others wait for with `service_completed_successfully`."""
    init_ids = set()
    for stored in state.services.values():
        service = stored.value
        if not service.spec.depends_on:
            continue
        for name in init_dependencies(service.spec):
            init_ids.add(service_id(service.stack, name))
    return init_ids
