"""Links the revisions of dependent services, so that updating one service restarts or reruns another.

- An init service, such as a migration, runs once before each new revision of a service that waits for its completion.
  Its template therefore includes the revisions of those services. It is always updated stop-first.
- A service whose `depends_on` has `restart: true` includes the revision of that dependency in the same way.
- A link uses the revision of the declared template, without that template's own links, so links form no chains or
  cycles.
"""

from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter

from swarmlet.model.ids import RevisionHash
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec, TaskTemplate


def link_service_revisions(spec: StackSpec) -> StackSpec:
    """Link the revisions of dependent services so that they update together, and add implied rollout policies.

    The stack's dependencies and pods must already be validated.
    """
    declared_revisions = {name: declared_revision(service.template) for name, service in spec.services.items()}
    links: dict[str, dict[str, RevisionHash]] = {name: {} for name in spec.services}
    init_services: set[str] = set()
    for name, service in spec.services.items():
        # An init service, such as a migration, must run again when this service changes.
        for dependency in init_dependencies(service):
            links[dependency][name] = declared_revisions[name]
            init_services.add(dependency)
        # In the other direction, this service must restart when a dependency with `restart: true` changes.
        for dependency in service.restarts_with:
            links[name][dependency] = declared_revisions[dependency]
    services = {
        name: _with_links(service, links[name], name in init_services) for name, service in spec.services.items()
    }
    return spec.model_copy(update={"services": services})


def _with_links(service: ServiceSpec, linked_revisions: Mapping[str, RevisionHash], is_init: bool) -> ServiceSpec:
    """Return a service with its linked revisions, and with the rollout order that an init service or a pod needs."""
    rollout = service.rollout
    template = service.template
    if is_init:
        # A parallelism of 0 replaces all tasks at once.
        policy = UpdatePolicy(order=UpdateOrder.STOP_FIRST, failure_action=FailureAction.CONTINUE, parallelism=0)
        rollout = RolloutPolicy(update=policy)
    if template.pod:
        rollout = rollout.with_stop_first_order()  # two instances of a member would share one network namespace
    if linked_revisions:
        template = template.model_copy(update={"linked_revisions": dict(linked_revisions)})
    return service.model_copy(update={"rollout": rollout, "template": template})


def declared_revision(template: TaskTemplate) -> RevisionHash:
    """Return the revision hash of the declared template, ignoring links to other services."""
    return template.model_copy(update={"linked_revisions": {}}).revision()


def init_dependencies(service: ServiceSpec) -> list[str]:
    """Return the names of the services that must complete before this service starts."""
    return [name for name, condition in service.depends_on.items() if condition is DependencyCondition.COMPLETED]


def is_init_service(service: ServiceSpec) -> bool:
    """Return whether other services wait for this one to complete. Its revisions must already be linked."""
    # A link comes either from the service's own `restart: true`, or from a service that waits for its completion.
    return bool(service.template.linked_revisions.keys() - set(service.restarts_with))


def find_dependency_cycle(depends_on: Mapping[str, Iterable[str]]) -> tuple[str, ...]:
    """Return a dependency cycle, or an empty tuple. The cycle starts and ends with its first-listed service."""
    try:
        TopologicalSorter(depends_on).prepare()
    except CycleError as error:
        # graphlib lists each service before its dependent, and repeats the first at the end. Reverse the list and drop
        # that repetition.
        reported_cycle: list[str] = error.args[1]
        cycle = list(reversed(reported_cycle[1:]))
        # Rotate the cycle so that it starts and ends with the member that comes first in `depends_on`.
        start = cycle.index(next(name for name in depends_on if name in cycle))
        return (*cycle[start:], *cycle[: start + 1])
    return ()
