"""Plan which tasks each service and job run must start and stop, and stop evicted tasks within disruption budgets.

Evicted tasks that must stop before their replacement starts are stopped in groups: a whole pod instance, or a single
task.

- A task that may be serving needs disruption budget to stop; an unready one does not.
- A missing or unready member of an evicted pod cannot recover before the pod has moved, so it does not count against
  the budget. Otherwise two pods could wait for each other.
- Groups that need the least budget go first. A task that need not leave stays while no node suits its whole group.
- After a drain's deadline tasks stop regardless (see `services.planner`).
- Any of these stops may then wait for `depends_on` (see `stop_order`), also within a pod.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import Struct, field

from swarmlet.model.ids import NO_NODE, ServiceId, StackName, TaskId
from swarmlet.model.service.job import RunId
from swarmlet.workloads.controllers.jobs.one_off import plan_one_off_runs
from swarmlet.workloads.controllers.jobs.runs import JobRunPlan, plan_runs
from swarmlet.workloads.controllers.services.eviction import DisruptionBudget, may_stop_first
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.services.planner import plan_service
from swarmlet.workloads.controllers.stop_order import defer_stops
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey, pod_key_of
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord


class ReconcilePlans(Struct, frozen=True):
    """The tasks to start and stop in one reconcile pass, for each service and job run."""

    services: dict[ServiceId, ServicePlan] = field(default_factory=dict)
    runs: dict[RunId, JobRunPlan] = field(default_factory=dict)

    @classmethod
    def build(cls, view: ClusterView, selected_ids: Collection[ServiceId] | None = None) -> "ReconcilePlans":
        """Plan all services, or only the selected ones. A selection must have all or none of a pod's services."""
        plans = cls()
        service_ids = view.state.services if selected_ids is None else selected_ids
        for service_id in sorted(service_ids):
            stored = view.state.services.get(service_id)
            if stored is None or service_id in view.quarantined:
                continue  # removed, or left unchanged because reconciling it has failed
            with view.service_scope(service_id):
                if stored.value.spec.job is None:
                    plans.services[service_id] = plan_service(view, stored)
                else:
                    plans.runs.update(plan_runs(view, stored))
                plans.runs.update(plan_one_off_runs(view, stored))
        # This needs all plans, because a pod is evicted as a whole, within the budgets of all its services.
        stop_evicted_groups(view, plans.services)
        defer_stops(view, plans.services)
        return plans

    def __or__(self, other: "ReconcilePlans") -> "ReconcilePlans":
        """Merge two sets of plans, with the services sorted by id as in a pass over all services."""
        services = self.services | other.services
        return ReconcilePlans(dict(sorted(services.items())), self.runs | other.runs)

    def collect_stopped_tasks(self) -> frozenset[TaskId]:
        """Return the tasks that the plans have decided to stop so far."""
        task_ids: set[TaskId] = set()
        for plan in (*self.services.values(), *self.runs.values()):
            task_ids.update(plan.stops)
        return frozenset(task_ids)

    @property
    def changes_capacity(self) -> bool:
        """Whether this reconcile pass may start or stop tasks.

        Every active job run counts, because the tasks that it starts are decided only later in the pass.
        """
        # A plan's `vacancies` are the replicas that need a new task.
        if any(plan.vacancies or plan.stops for plan in self.services.values()):
            return True
        return any(plan.run.state.is_active or plan.stops for plan in self.runs.values())


EvictionGroups = Mapping[PodKey, Sequence[TaskRecord]]
"""Evicted tasks that stop together: a pod instance, or a single task under the key from `_single_task_key`."""


def stop_evicted_groups(view: ClusterView, plans: Mapping[ServiceId, ServicePlan]) -> None:
    """Add stops for evicted tasks to the services' finished plans, as far as the disruption budgets allow.

    Tasks stop in groups: either a whole pod instance, with one task from each of its services, or a single task.
    """
    # Compute the disruption budget, the number of replicas that may be unavailable, of every affected service.
    groups = _group_evicted_tasks(view, plans)
    services_by_group: dict[PodKey, set[ServiceId]] = {}
    budgets: dict[ServiceId, DisruptionBudget] = {}
    for key, tasks in groups.items():
        services_by_group[key] = _list_group_services(view, key, tasks)
        for service_id in services_by_group[key]:
            budgets[service_id] = _compute_budget(plans[service_id], groups)

    def by_serving_task_count(key: PodKey) -> tuple[int, PodKey]:
        serving_count = sum(map(_may_be_serving, groups[key]))
        return serving_count, key

    # Stop the groups that need the least budget first. For a group that cannot stop, record the reason by service:
    # either no node would accept it, or the budget of one of its services is used up.
    unplaceable_counts = Counter[ServiceId]()
    # For each service, this has one entry per waiting task: the service whose budget is used up.
    blocking_services = defaultdict[ServiceId, list[ServiceId]](list)
    for key in sorted(groups, key=by_serving_task_count):
        tasks = groups[key]
        services = [plans[service_id].service for service_id in services_by_group[key]]
        exhausted_service = _find_exhausted_budget(tasks, budgets)
        # Stopping is pointless if the tasks could stay where they are and no other node would accept the group.
        may_stop_group = all(may_stop_first(view, record, services) for record in tasks)
        if not may_stop_group:
            unplaceable_counts.update(record.task.service for record in tasks)
        elif exhausted_service is not None:
            for record in tasks:
                blocking_services[record.task.service].append(exhausted_service)
        else:
            # The group stops, which takes one replica from each of its services.
            for service_id in services_by_group[key]:
                budgets[service_id].unavailable += 1
            _stop_group(tasks, plans)

    # Report why the remaining tasks have to wait.
    for service_id, count in unplaceable_counts.items():
        plans[service_id].report_no_eligible_node(view, count)
    for service_id, blocking_ids in blocking_services.items():
        subject = "1 task waits" if len(blocking_ids) == 1 else f"{len(blocking_ids)} tasks wait"
        blocker_id = blocking_ids[0]
        blocker_prefix = "" if blocker_id == service_id else f"{blocker_id}'s "
        plans[service_id].report.add_message(f"{subject} for eviction: {blocker_prefix}{budgets[blocker_id]}")


def _find_exhausted_budget(
    tasks: Iterable[TaskRecord], budgets: Mapping[ServiceId, DisruptionBudget]
) -> ServiceId | None:
    """Return the first service whose disruption budget does not allow its task to stop."""
    for record in tasks:
        service_id = record.task.service
        if not budgets[service_id].allows_stop(record):
            return service_id
    return None


def _stop_group(tasks: Iterable[TaskRecord], plans: Mapping[ServiceId, ServicePlan]) -> None:
    """Add a stop for each of the group's tasks to the plan of the task's service."""
    for record in tasks:
        plan = plans[record.task.service]
        # The budget assumed that the service's other tasks keep running, so the stop commits only if they still do.
        preconditions = (plan.service_guard, record.node_unchanged_precondition)
        plan.stop_task(record, record.eviction_reason, *preconditions, if_others_stay=True)
        plan.remove_stopping_tasks()


def _group_evicted_tasks(view: ClusterView, plans: Mapping[ServiceId, ServicePlan]) -> EvictionGroups:
    """Group the evicted tasks that wait for disruption budget by the pod instance that they leave with."""
    groups: dict[PodKey, list[TaskRecord]] = defaultdict(list)
    for service_id, plan in plans.items():
        for record in plan.pending_evictions:
            pod = pod_key_of(record.task)
            if pod is not None and pod in view.pods.leaving:  # the whole instance is being evicted
                groups[pod].append(record)
            else:
                groups[_single_task_key(service_id, record)].append(record)
    return groups


def _single_task_key(service_id: ServiceId, record: TaskRecord) -> PodKey:
    """Return the group key of a task that is evicted alone.

    The task is treated as a pod with one member, so that pods and single tasks can be sorted and stopped alike. The
    service id and the task id stand in for the names of the stack and the pod, and so match no real pod.
    """
    return PodKey(stack=StackName(service_id), pod=record.id, slot=record.task.slot)


def _list_group_services(view: ClusterView, key: PodKey, tasks: Iterable[TaskRecord]) -> set[ServiceId]:
    """Return the pod's current members and the services of its existing tasks."""
    members = view.pods.members.get((key.stack, key.pod), ())
    member_ids = {member.id for member in members}
    task_owners = {record.task.service for record in tasks}
    return member_ids | task_owners


def _compute_budget(plan: ServicePlan, groups: EvictionGroups) -> DisruptionBudget:
    """Return the service's disruption budget, not counting unavailable replicas whose own pod is being evicted."""
    spec = plan.service.spec
    budget = DisruptionBudget.from_slots(
        spec.max_unavailable, plan.slots.values(), plan.desired_replicas, plan.budget_exempt_task_ids
    )

    # Count the service's unavailable replicas that are in an evicted pod, and so cannot recover before it has moved.
    # If they used up the budget, two evicted pods could each block the other's move forever.
    stuck_count = 0
    for pod in groups:
        replica_index = pod.slot  # starts at 1
        is_own_pod = pod.stack == plan.service.stack and pod.pod == spec.template.pod
        is_desired_replica = replica_index <= plan.desired_replicas
        if not is_own_pod or not is_desired_replica:
            continue
        replica = plan.slots.get((replica_index, NO_NODE))  # None if the replica has no task
        task = None if replica is None else replica.best_task
        is_available = task is not None and (_may_be_serving(task) or task.id in plan.budget_exempt_task_ids)
        if not is_available:
            stuck_count += 1
    budget.unavailable = max(0, budget.unavailable - stuck_count)
    return budget


def _may_be_serving(task: TaskRecord) -> bool:
    """Return whether the task must be assumed to serve requests, because it is not reported as unready."""
    return task.readiness is not TaskReadiness.UNREADY
