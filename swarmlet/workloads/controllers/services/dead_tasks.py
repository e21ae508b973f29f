"""Task history: keep dead tasks for a while for their logs and stop reasons, then delete them.

A task is dead when it was told to stop and its node confirms that, is lost, or has not reported it for a while. A
service keeps a few per slot for 15 minutes; a removed service keeps none. The newest task of a desired slot is always
kept, because its successor's id is derived from it. So is a task that will be resumed (see `kept_containers`).
"""

from collections import defaultdict

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import SERVICES, StopCode
from swarmlet.model.transaction import RevisionPrecondition
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.services.kept_containers import can_run_in_container
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import SlotKey, TaskRecord, slot_key


def expire_dead_tasks(view: ClusterView, plan: ServicePlan) -> None:
    """Add deletions to the plan for the service's dead tasks that exceed the retention limits."""
    # The limits apply per slot, which is the place of one replica. A task is dead once it was told to stop and no
    # longer runs.
    dead_by_slot: dict[SlotKey, list[TaskRecord]] = defaultdict(list)
    for record in view.tasks_of(plan.service.id):
        # A task that the plan stops is dead at once if it no longer runs, as on a lost node.
        is_newly_dead = record.id in plan.stops and record.is_gone
        if view.is_task_dead(record) or is_newly_dead:
            dead_by_slot[slot_key(record.task, plan.service.spec.mode)].append(record)

    desired_slots = frozenset(plan.desired_slots)
    slots_getting_new_task = {creation.vacancy.key for creation in plan.creations}
    for slot, dead_tasks in dead_by_slot.items():
        may_get_task_later = slot in desired_slots and slot not in slots_getting_new_task
        # Sort the slot's dead tasks so that the most recently stopped one comes first.
        dead_tasks.sort(key=lambda record: (_stopped_at(view, record), record.task.created_at, record.id), reverse=True)
        for recency_rank, record in enumerate(dead_tasks):
            if record is plan.newest_tasks[slot] and may_get_task_later:
                # The id of the slot's next task is derived from this task's id, so keep it until that task exists.
                continue
            if not _may_be_resumed(plan, record):
                _expire_task(view, plan, record, recency_rank)


def _may_be_resumed(plan: ServicePlan, record: TaskRecord) -> bool:
    """Return whether a dead task must stay, because this pass or a later one may resume it."""
    if any(creation.vacancy.stopped_task is record for creation in plan.creations):
        return True  # the creation writes this task, or requires it to be unchanged
    return plan.is_kept(record) and can_run_in_container(record.task, plan.service)


def _expire_task(view: ClusterView, plan: ServicePlan, record: TaskRecord, recency_rank: int) -> None:
    """Plan to delete a dead task if it is too old, or its replica has too many more recent dead tasks.

    `recency_rank` is 0 for the replica's most recently stopped task.
    """
    expires_at = _stopped_at(view, record) + view.settings.dead_kept_s
    if recency_rank < view.settings.dead_kept_max and view.now < expires_at:
        view.schedule_reconcile(expires_at)  # keep the task, and check again when it expires
        return
    # `drop` deletes the task's record instead of marking the task as stopped.
    if record.id in plan.stops:
        plan.stops[record.id].drop = True
    else:
        plan.stops[record.id] = StopDecision(record, "retention period expired", (), drop=True)


def stop_orphaned_tasks(view: ClusterView, service: ServiceId) -> list[StopDecision]:
    """Stop the tasks of a removed service or run and delete them once dead. Garbage collection deletes the runs."""
    stored = view.state.services.get(service)
    # The stops commit only if the service is unchanged, so that they cannot hit the tasks of a redeployed service.
    # Store revision 0 means that the service must still be absent.
    service_unchanged = RevisionPrecondition(SERVICES + service, stored.revision if stored else 0)

    # A run is one execution of a job or of a one-off command. Its tasks are orphaned unless the run is still valid: a
    # job run needs a service that is still a job, and a one-off command needs a service of any kind.
    is_job = stored is not None and stored.value.spec.job is not None
    valid_job_runs = view.state.job_runs if is_job else {}
    valid_one_off_runs = view.state.one_off_runs if stored else {}
    orphaned_tasks = []
    for record in view.run_tasks_of(service):
        run = record.task.run
        if run not in valid_job_runs and run not in valid_one_off_runs:
            orphaned_tasks.append(record)
    # Ordinary replica tasks are orphaned if their service was removed or has become a job.
    if stored is None or is_job:
        orphaned_tasks += view.tasks_of(service)

    # Tell each orphaned task to stop, and delete it (`drop`) once it has stopped.
    stops = []
    for record in orphaned_tasks:
        guards: tuple[RevisionPrecondition, ...] = (service_unchanged,)
        if record.should_run:
            if record.on_lost_node:
                guards += (record.node_unchanged_precondition,)  # do not commit if the node has returned meanwhile
            # A task that no longer runs is deleted at once, as on a lost node, which could not confirm a stop.
            stop = StopDecision(record, "service removed", guards, drop=record.is_gone, code=StopCode.SERVICE_REMOVED)
            stops.append(stop)
        elif view.is_task_dead(record):
            stops.append(StopDecision(record, "service removed", guards, drop=True))
    return stops


def _stopped_at(view: ClusterView, record: TaskRecord) -> float:
    """Return when a dead task was told to stop, which is now if this pass stops it."""
    return view.now if record.should_run else record.task.stopped_at
