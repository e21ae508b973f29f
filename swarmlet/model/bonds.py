"""A stack as a deploy stores it: what its services mean to each other is written into them, for their revisions come
of it.

Rules:
- An init service runs once before each new revision of a service that waits for its end: its template is bound to the
  revisions of its dependents, so that a new one of theirs is a new one of it. It is never rolled out beside itself.
- A service with `restart: true` is bound to its dependency in the same way, in the other direction.
- What is bound to is the revision of the declared template, without what it is bound to itself: no chain, no circle.

Decision record 0058.
"""

from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter

from swarmlet.model.ids import RevisionHash
from swarmlet.model.service.rollout import FailureAction, Order, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec, TaskTemplate


def as_stored(spec: StackSpec) -> StackSpec:
    """Of a stack whose dependencies and pods are checked already."""
    own = {name: own_revision(service.template) for name, service in spec.services.items()}
    bonds: dict[str, dict[str, RevisionHash]] = {name: {} for name in spec.services}
    awaited: set[str] = set()
    for name, service in spec.services.items():
        for dependency in awaited_by(service):
            bonds[dependency][name] = own[name]
            awaited.add(dependency)
        for dependency in service.restarts_with:
            bonds[name][dependency] = own[dependency]
    services = {name: _bound(each, bonds[name], name in awaited) for name, each in spec.services.items()}
    return spec.model_copy(update={"services": services})


def _bound(service: ServiceSpec, bonds: Mapping[str, RevisionHash], is_init: bool) -> ServiceSpec:
    rollout, template = service.rollout, service.template
    if is_init:
        policy = UpdatePolicy(order=Order.STOP_FIRST, failure_action=FailureAction.CONTINUE, parallelism=0)
        rollout = RolloutPolicy(update=policy)
    if template.pod:
        rollout = rollout.stop_first()  # no member can run beside itself in one network
    if bonds:
        template = template.model_copy(update={"bound_to": dict(bonds)})
    return service.model_copy(update={"rollout": rollout, "template": template})


def own_revision(template: TaskTemplate) -> RevisionHash:
    """Of what was declared, whatever it is bound to."""
    return template.model_copy(update={"bound_to": {}}).revision()


def awaited_by(service: ServiceSpec) -> list[str]:
    """The services whose end it waits for."""
    return [name for name, condition in service.depends_on.items() if condition is DependencyCondition.COMPLETED]


def circle(depends_on: Mapping[str, Iterable[str]]) -> tuple[str, ...]:
    """Services that wait for each other, if there are any: from the one that is listed first, round to it again."""
    try:
        TopologicalSorter(depends_on).prepare()
    except CycleError as error:
        # graphlib names each node before the one that depends on it, and the first again at the end.
        cycle: list[str] = error.args[1][:0:-1]
        at = cycle.index(next(name for name in depends_on if name in cycle))
        return (*cycle[at:], *cycle[: at + 1])
    return ()
