"""Planning, the first phase of a pass: what each service and each run needs, before anybody gets a place.

Tasks that leave their nodes before others take over from them stop in groups, each as a whole: the members of one pod
instance, and mostly one task alone.
- A task that serves (or may) needs its service's disruption budget for leaving; one that does not serve needs none.
- A member that is missing in an instance which leaves, or does not serve there, can't come back before the instance has
  left. Until then it counts against no budget: else two instances could wait for each other's missing member.
- Groups that take the least go first. A task that need not go stays while no node suits all services of its group.
- Past the deadline of a drain all tasks stop without this (see `plan`).

Decision record 0059.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import Struct, field

from swarmlet.model.ids import NO_NODE, ServiceId, StackName
from swarmlet.model.service.job import RunId
from swarmlet.workloads.controllers.jobs.one_off import plan_one_off_runs
from swarmlet.workloads.controllers.jobs.runs import RunPlan, plan_runs
from swarmlet.workloads.controllers.services.eviction import DisruptionBudget, may_stop_first
from swarmlet.workloads.controllers.services.plan import ServicePlan, plan_service
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing, TaskRecord
from swarmlet.workloads.controllers.view.pods import PodKey, key_of


class Plans(Struct, frozen=True):
    """Of services and jobs that are declared and not set aside."""

    services: dict[ServiceId, ServicePlan] = field(default_factory=dict)
    runs: dict[RunId, RunPlan] = field(default_factory=dict)

    @classmethod
    def of(cls, view: ClusterView, among: Collection[ServiceId] | None = None) -> "Plans":
        """Of all services, or of some of them: then all are among them that share pods with any."""
        plans, declared = cls(), view.state.services
        for id_ in sorted(declared if among is None else among):
            if id_ in declared and id_ not in view.aside:
                with view.deciding_on(id_):
                    if declared[id_].value.spec.job is None:
                        plans.services[id_] = plan_service(view, declared[id_])
                    else:
                        plans.runs.update(plan_runs(view, declared[id_]))
                    plans.runs.update(plan_one_off_runs(view, declared[id_]))
        let_leave(view, plans.services)
        return plans

    def __or__(self, others: "Plans") -> "Plans":
        return Plans(dict(sorted((self.services | others.services).items())), self.runs | others.runs)

    @property
    def take_or_free_room(self) -> bool:
        """An active run may: its vacancies are known only in its turn."""
        runs = (each.run.state.is_active or each.stops for each in self.runs.values())
        return any(each.vacancies or each.stops for each in self.services.values()) or any(runs)


Groups = Mapping[PodKey, Sequence[TaskRecord]]


def let_leave(view: ClusterView, plans: Mapping[ServiceId, ServicePlan]) -> None:
    """After the services' own plans: what they stop by themselves counts."""
    groups = _groups(view, plans)
    concerned = {key: _services_of(view, key, tasks) for key, tasks in groups.items()}
    budgets = {id_: _budget(plans[id_], groups) for ids in concerned.values() for id_ in ids}
    homeless, waiting = Counter[ServiceId](), defaultdict[ServiceId, list[ServiceId]](list)
    for key in sorted(groups, key=lambda key: (sum(map(_may_serve, groups[key])), key)):
        tasks, services = groups[key], [plans[id_].service for id_ in concerned[key]]
        used_up = next((each.task.service for each in tasks if not budgets[each.task.service].allows(each)), None)
        if not all(may_stop_first(view, each, services) for each in tasks):
            homeless.update(each.task.service for each in tasks)
        elif used_up is not None:
            for each in tasks:
                waiting[each.task.service].append(used_up)
        else:
            for id_ in concerned[key]:
                budgets[id_].unavailable += 1
            for each in tasks:
                plan = plans[each.task.service]
                plan.stop(each, each.eviction_reason, plan.compare, each.node_compare, if_others_stay=True)
                plan.clear_slots()
    for id_, count in homeless.items():
        plans[id_].stay(view, count)
    for id_, obstacles in waiting.items():
        what, whose = "task waits" if len(obstacles) == 1 else "tasks wait", obstacles[0]
        of = "" if whose == id_ else f"{whose}'s "
        plans[id_].report.say(f"{len(obstacles)} {what} to leave: {of}{budgets[whose]}")


def _groups(view: ClusterView, plans: Mapping[ServiceId, ServicePlan]) -> Groups:
    found: dict[PodKey, list[TaskRecord]] = defaultdict(list)
    for id_, plan in plans.items():
        for each in plan.leaving:
            key = key_of(each.task)
            alone = PodKey(StackName(id_), each.id, each.task.slot)
            found[key if key is not None and key in view.pods.leaving else alone].append(each)
    return found


def _services_of(view: ClusterView, key: PodKey, tasks: Iterable[TaskRecord]) -> set[ServiceId]:
    """The members, and services that were some when these tasks were made."""
    return {each.id for each in view.pods.members.get((key.stack, key.pod), ())} | {each.task.service for each in tasks}


def _budget(plan: ServicePlan, groups: Groups) -> DisruptionBudget:
    budget = DisruptionBudget.of(plan.service.spec.max_unavailable, plan.slots.values(), plan.wanted, plan.excused)
    own = plan.service.stack, plan.service.spec.template.pod
    slots = [plan.slots.get((key.slot, NO_NODE)) for key in groups if key[:2] == own and key.slot <= plan.wanted]
    lost_till_then = sum(slot is None or not (_may_serve(slot.best) or slot.best.id in plan.excused) for slot in slots)
    budget.unavailable = max(0, budget.unavailable - lost_till_then)
    return budget


def _may_serve(task: TaskRecord) -> bool:
    return task.standing is not Standing.UNREADY
