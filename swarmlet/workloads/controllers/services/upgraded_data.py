"""Decide whether going back to a service's earlier image would start it on files that a later one has converted.

Redis 7 cannot read what Redis 8 has saved, an application refuses the SQLite schema of its next version, and other
programs damage such files. Nothing tells these from a program that only stores uploads, so every service that writes
to a volume keeps its new image. The exception is a release that has never served and has a snapshot: the old image is
then the only way back to a working service, and the snapshot undoes whatever it does to the files.
"""

from swarmlet.model.databases import DatabaseKind, identify_image, looks_like_database
from swarmlet.model.deployments import Deployment
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import ObservedState, Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes


def may_have_upgraded_files(
    state: ClusterState, observed: ObservedState, service: Service, old_template: TaskTemplate
) -> bool:
    """Return whether the service has files that may have been written by a later image than the old one."""
    image = service.spec.template.image
    if image == old_template.image:
        return False
    if not list_written_volumes(state, service):
        return False
    if predates_conversion(state, service, old_template):
        return True
    # A conversion that has not committed leaves the files as they were, whatever the rollout's record says.
    if find_applied_spec(state, service).template.image == old_template.image:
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
    # An old database may seem to work on files that it is corrupting, so a snapshot is no reason to try it.
    may_try_old_image = _has_snapshot(state, service) and not looks_like_database(service.spec)
    for task in tasks:
        is_later_image = task.template.image != old_template.image and task.created_at >= last_old_image_at
        if not is_later_image or not may_have_started(observed, task):
            continue
        status = observed.status_of(task)
        was_never_ready = status is not None and status.never_ready
        if not (may_try_old_image and was_never_ready):
            return True
    return False


def find_applied_spec(state: ClusterState, service: Service) -> ServiceSpec:
    """Return the spec that last ran on a service's data, which is not its own while it awaits a conversion."""
    name = service.spec.name
    awaits_conversion = False
    for deployment in reversed(state.list_activated_deployments(service.stack)):
        # A restore has replaced the data from its activation on.
        if deployment.has_started or deployment.is_restore:
            return deployment.services.get(name, service.spec) if awaits_conversion else service.spec
        awaits_conversion |= _converts(deployment, name)
    return service.spec


def predates_conversion(state: ClusterState, service: Service, old_template: TaskTemplate) -> bool:
    """Return whether an image has not run since the service's data was last converted to another major version."""
    name = service.spec.name
    later_images = set()
    for deployment in reversed(state.list_activated_deployments(service.stack)):
        if not deployment.has_started or name not in deployment.services:
            continue
        later_images.add(deployment.services[name].template.image)
        if _converts(deployment, name):
            return old_template.image not in later_images
    return False


def _converts(deployment: Deployment, name: str) -> bool:
    return any(conversion.service == name for conversion in deployment.conversions)


def _has_snapshot(state: ClusterState, service: Service) -> bool:
    """Return whether the deployment that has begun a service's revision has saved all that the service writes to."""
    stored = state.current_deployment(service.stack)
    if stored is None:
        return False
    deployment = stored.value
    name = service.spec.name
    is_own_rollout = deployment.changed.get(name) == service.revision and name not in deployment.inherited
    return is_own_rollout and list_written_volumes(state, service) <= deployment.snapshots.keys()


def may_have_started(observed: ObservedState, task: Task) -> bool:
    """Return whether a task may have run. This is ruled out only if its node reports that it has never started."""
    status = observed.status_of(task)
    return status is None or status.restarts > 0 or status.phase not in (Phase.PENDING, Phase.PULLING)
