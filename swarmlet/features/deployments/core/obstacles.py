"""Recognize what keeps a rehearsal from judging a release, so that the release is not blamed for it.

Each text gives the cause and then the remedy. An empty one means that there is no such obstacle.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from swarmlet.api.schema.services import ServiceView
from swarmlet.errors import SwarmletError
from swarmlet.model.clones import Clone
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.quantities import format_duration, format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.convergence import Failed, Judge, Wait, Waiting
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import absence_s, node_name

BlockedAttempts = Mapping[str, Collection[str]]
"""By service name, the destinations that a clone's isolation has denied."""


class Obstacle(SwarmletError):
    """A rehearsal cannot continue, for a reason that says nothing about its release."""


def find_lost_node(inputs: ReconcileInput, nodes: Collection[NodeId]) -> str:
    """Return the obstacle if one of the nodes that a clone has used is away."""
    for node in sorted(filter(None, nodes)):
        if absence_s(inputs, node) is not None:
            return f"Node {node_name(inputs.state, node)} was lost during the rehearsal. Try again when it is back."
    return ""


def find_uncopied_data(state: ClusterState, clone: Clone) -> str:
    """Return the obstacle if the parent writes to data that its clone lacks, and whose loss would go unnoticed."""
    written_names = set[str]()
    for service in list_services(state, clone.parent):
        written_names.update(list_written_volumes(state, service))
    names = sorted(written_names.intersection(clone.uncopied_volumes))
    if not names:
        return ""
    paths = format_name_list([state.volumes[name].value.path or name for name in names])
    cause = f"The clone lacks the data in {paths}, since host paths and shares are not copied."
    return f"{cause} Move that data to a named volume, or mount it read-only."


def find_missing_network(attempts: BlockedAttempts, tolerated: BlockedAttempts) -> str:
    """Return the obstacle if a service was denied a destination, other than those that it has worked without."""
    for service, destinations in sorted(attempts.items()):
        if needed := sorted(set(destinations).difference(tolerated.get(service, ()))):
            return (
                f"{service} has tried to reach {format_name_list(needed)}, but a clone has no network beyond itself. "
                "Set 'outbound: true' in its 'x-swarmlet: rehearsal', and point it away from production's data with "
                "'environment' there."
            )
    return ""


def find_shortage(inputs: ReconcileInput, views: Sequence[ServiceView]) -> str:
    """Return the obstacle if a clone's service has had no node or too little time. Production may have either."""
    for view in views:
        if view.unplaceable:
            return f"No node can run a copy of {view.name} ({view.problem}). Make room for it, and try again."
        service = inputs.state.services[ServiceId(view.id)].value
        deadline_s = service.spec.rollout.deadline_s
        for task, status in _list_current_tasks(inputs, service):
            is_starting = status.phase is Phase.RUNNING and status.never_ready and not status.restarts
            if is_starting and inputs.now - task.created_at >= deadline_s:
                cause = f"{view.name} was still starting after {format_duration(deadline_s)}."
                return f"{cause} If it needs that long, raise its 'x-swarmlet: rollout: deadline'."
    return ""


def find_start_failure(inputs: ReconcileInput, stack: StackName) -> str | None:
    """Return why a clone's services have not come up, "" if they have, or None while they are awaited."""
    judge = Judge(inputs)
    is_waiting = False
    for service in list_services(inputs.state, stack):
        verdict = judge.decide(service)
        # Nobody starts or resumes a service of a rehearsal.
        if isinstance(verdict, Failed) or (isinstance(verdict, Waiting) and verdict.kind in (Wait.START, Wait.PERSON)):
            return f"{service.spec.name}: {verdict.reason}."
        is_waiting |= isinstance(verdict, Waiting)
    return None if is_waiting else ""


def require_preview_data(state: ClusterState, preview: StackName) -> tuple[StackName, tuple[str, ...]]:
    """Return the stack whose data a preview may still get, and the sanitizer for it. Raises `Obstacle`."""
    clone = state.clones[preview].value
    source = state.tables[GIT_SOURCES].objects.get(clone.preview_of)
    options = source.value.options.previews if source else None
    if options is None or options.data_from != clone.parent or state.find_parent(clone) is None:
        raise Obstacle(f"Previews no longer get the data of {clone.parent}. Close and reopen the pull request.")
    return clone.parent, options.sanitizer


def _list_current_tasks(inputs: ReconcileInput, service: Service) -> Iterator[tuple[Task, TaskStatus]]:
    for stored in inputs.state.tasks_of(service.id):
        task = stored.value
        status = inputs.observed.status_of(task)
        if status is not None and task.desired is DesiredTaskState.RUN and task.revision == service.revision:
            yield task, status
