"""Retention: dead tasks are kept a while for their logs and reasons, then deleted.

Rules: a task is dead when it was told to stop and nothing of it runs any more (its node says so, or is lost,
or has not known it for a while). A living service keeps a few per slot for a quarter of an hour; a removed one
keeps none. The youngest task of a wanted slot stays whatever its age: its successor's id is derived from its.
"""

from collections import defaultdict

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import SERVICES
from swarmlet.model.transaction import Compare
from swarmlet.workloads.controllers.changes.steps import SERVICE_REMOVED, StopDecision
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView, TaskRecord
from swarmlet.workloads.controllers.view.task import SlotKey, slot_key


def expire(view: ClusterView, plan: ServicePlan) -> None:
    """Add to the plan's stops the dead tasks of a living service that are not kept any longer."""
    mode, succeeded = plan.service.spec.mode, {creation.vacancy.key for creation in plan.creations}
    dead: dict[SlotKey, list[TaskRecord]] = defaultdict(list)
    for each in view.tasks_of(plan.service.id):
        if view.is_dead(each) or (each.id in plan.stops and each.is_gone):
            dead[slot_key(each.task, mode)].append(each)
    wanted = frozenset(plan.wanted_slots)
    for key, tasks in dead.items():
        tasks.sort(key=lambda each: (_stopped_at(view, each), each.task.created_at, each.id), reverse=True)
        for rank, each in enumerate(tasks):
            if each is plan.newest[key] and key in wanted and key not in succeeded:
                continue
            _expire_one(view, plan, each, rank)


def _expire_one(view: ClusterView, plan: ServicePlan, each: TaskRecord, rank: int) -> None:
    expires_at = _stopped_at(view, each) + view.settings.dead_kept_s
    if rank < view.settings.dead_kept_max and view.now < expires_at:
        view.wake_after(expires_at)
        return
    if each.id in plan.stops:
        plan.stops[each.id].drop = True
    else:
        plan.stops[each.id] = StopDecision(each, "kept long enough", (), drop=True)


def clear_removed(view: ClusterView, service: ServiceId) -> list[StopDecision]:
    """Tasks of a service or run that is no more: told to stop, and deleted once they are gone. The runs go after them
    (`collection`)."""
    stored = view.state.services.get(service)
    because, is_job = Compare(SERVICES + service, stored.revision if stored else 0), stored and stored.value.spec.job
    runs = view.state.job_runs if is_job else {}
    one_offs = view.state.one_off_runs if stored else {}
    left = [each for each in view.run_tasks_of(service) if each.task.run not in runs and each.task.run not in one_offs]
    left += view.tasks_of(service) if stored is None or is_job else []
    stops = []
    for each in left:
        if each.runs:
            node = (each.node_compare,) if each.on_lost_node else ()
            stops.append(StopDecision(each, SERVICE_REMOVED, (because, *node), drop=each.is_gone))
        elif view.is_dead(each):
            stops.append(StopDecision(each, SERVICE_REMOVED, (because,), drop=True))
    return stops


def _stopped_at(view: ClusterView, each: TaskRecord) -> float:
    return view.now if each.runs else each.task.stopped_at
