"""Decide whether going back to a service's earlier image would start it on files that a later one has converted.

Redis 7 cannot read what Redis 8 has saved, and other databases damage such files. So the cluster never does that by
itself. Other services that write to volumes, such as an application with its uploads, are rolled back as usual.
"""

from swarmlet.model.databases import DatabaseKind, identify_image, looks_like_database
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import ObservedState, Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes


def may_have_upgraded_files(state: ClusterState, observed: ObservedState, service: Service, old: TaskTemplate) -> bool:
    """Return whether a service is a database on whose volumes an image other than that of `old` may have run."""
    image = service.spec.template.image
    if image == old.image:
        return False
    if not looks_like_database(service.spec) or not list_written_volumes(state, service):
        return False

    rollout = state.rollouts.get(service.id)
    if rollout and rollout.value.revision == service.revision and rollout.value.state is RolloutState.DONE:
        return True
    if identify_image(image) is identify_image(old.image) is DatabaseKind.POSTGRES:
        return False  # it refuses the files of another major version untouched, and minor versions share a format

    # The rollout is unfinished, so look for a task with another image that came after the last one with the old image.
    tasks = [stored.value for stored in state.tasks_of(service.id)]
    old_image_times = [task.created_at for task in tasks if task.template.image == old.image]
    last_old_image_at = max(old_image_times, default=0.0)
    for task in tasks:
        is_successor = task.template.image != old.image and task.created_at >= last_old_image_at
        if is_successor and may_have_started(observed, task):
            return True
    return False


def may_have_started(observed: ObservedState, task: Task) -> bool:
    """Return False only if a task's node reports that it has never had a container."""
    status = observed.status(task.node, task.id)
    return status is None or status.restarts > 0 or status.phase not in (Phase.PENDING, Phase.PULLING)
