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


def may_have_upgraded_files(
    state: ClusterState, observed: ObservedState, service: Service, old_template: TaskTemplate
) -> bool:
    """Return whether the service is a database whose files may have been written by a later image than the old one."""
    image = service.spec.template.image
    if image == old_template.image:
        return False
    if not looks_like_database(service.spec) or not list_written_volumes(state, service):
        return False

    # If the current revision has finished its rollout, its image has certainly run.
    rollout = state.rollouts.get(service.id)
    if rollout and rollout.value.revision == service.revision and rollout.value.state is RolloutState.DONE:
        return True
    # PostgreSQL never upgrades files by itself. It refuses to start on those of another major version, and its minor
    # versions share one format.
    if identify_image(image) is DatabaseKind.POSTGRES and identify_image(old_template.image) is DatabaseKind.POSTGRES:
        return False

    # The rollout is unfinished, so the files are at risk only if a task with a different image was created after the
    # last task with the old image, and may have started.
    tasks = [stored.value for stored in state.tasks_of(service.id)]
    old_image_times = [task.created_at for task in tasks if task.template.image == old_template.image]
    last_old_image_at = max(old_image_times, default=0.0)
    for task in tasks:
        is_later_image = task.template.image != old_template.image and task.created_at >= last_old_image_at
        if is_later_image and may_have_started(observed, task):
            return True
    return False


def may_have_started(observed: ObservedState, task: Task) -> bool:
    """Return whether a task may have run. This is ruled out only if its node reports that it has never started."""
    status = observed.status(task.node, task.id)
    return status is None or status.restarts > 0 or status.phase not in (Phase.PENDING, Phase.PULLING)
