"""Seeds: the files that a deploy copies from a Compose project's directory into the volume that replaces it.

A seed is a bundle of files (`model.bundles`), stored like a config of its stack under the name in `Mount.seed`. A
version is kept while a task template refers to it, or while it is the last version that its volume has received.
"""

from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import StackName
from swarmlet.model.objects import TEMPLATES, Task
from swarmlet.model.secrets import SECRET_VALUES, SECRETS, SecretKind, SecretValue, secret_id
from swarmlet.model.spec import Mount
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import Volume

ADOPTION_MESSAGE = "adopted from Docker"
"""The message of an adoption's deployment. Stored deployments have it, so it must not be reworded."""


def is_adopted(state: ClusterState, volume: Volume) -> bool:
    """Return whether a volume's files belong to its services, so that the directory they came from is an old copy."""
    if volume.is_adopted:
        return True
    # Below feature level 2, only the history records an adoption. The next deploy marks the volume.
    for stored in state.deployments.get(volume.stack, {}).values():
        if stored.value.message == ADOPTION_MESSAGE and volume.created_at <= stored.value.created_at:
            return True
    return False


def list_bundle_versions(state: ClusterState, name: str) -> dict[str, SecretValue]:
    """Return the stored versions of a bundle by id."""
    values = state.tables[SECRET_VALUES].by["secret"].get(secret_id(SecretKind.CONFIG, name), {})
    return {id_: stored.value for id_, stored in values.items()}


def find_desired_seed(state: ClusterState, name: str) -> SecretValue | None:
    """Return the version of a seed that its volume should have, or None if no deploy has sent one.

    That is the last version deployed. But if services that mount the seed have been rolled back, it is the newest of
    their versions. All these services share one directory, so the answer must not depend on which of them starts next.
    """
    secret = state.tables[SECRETS].objects.get(secret_id(SecretKind.CONFIG, name))
    if secret is None:
        return None
    versions = list_bundle_versions(state, name)
    current_id = secret.value.current

    rolled_back_ids = set()
    for stored in state.services.values():
        for mount in stored.value.spec.template.mounts:
            if mount.seed == name and mount.seed_value != current_id:
                rolled_back_ids.add(mount.seed_value)

    candidates = [versions[id_] for id_ in rolled_back_ids if id_ in versions]
    return max(candidates, key=lambda value: value.version, default=versions.get(current_id))


def find_failed_seeds(state: ClusterState, stack: StackName) -> set[str]:
    """Return the ids of the seed versions whose deployments have all failed, or are about to."""
    failed_ids = set[str]()
    other_ids = set[str]()
    for deployment in state.list_activated_deployments(stack):
        # A service's rollout is reverted before its deployment learns of that.
        is_failing = deployment.status.is_failure or deployment.status.is_rolling_out
        was_healthy = any(change.status is DeploymentStatus.HEALTHY for change in deployment.timeline)
        version_ids = failed_ids if is_failing and not was_healthy else other_ids
        for spec in deployment.services.values():
            version_ids.update(mount.seed_value for mount in spec.template.mounts)
    return failed_ids - other_ids


def may_deliver(state: ClusterState, task: Task, mount: Mount, version_id: str) -> bool:
    """Return whether a starting task may merge a version of a seed into its volume."""
    # An old task that restarts during the hold would put the new files into the snapshot before their deployment.
    stored = state.services.get(task.service)
    is_held = stored is not None and bool(stored.value.hold)
    return version_id == mount.seed_value or not is_held


def find_seeds_in_use(state: ClusterState) -> set[str]:
    """Return the ids of the seed versions that must not be garbage-collected.

    A service, a task or a rollback may need the version in any stored template. A volume needs the version that it last
    received, as the base for merging the next one.
    """
    version_ids = set()
    for template in state.tables[TEMPLATES].objects.values():
        for mount in template.value.mounts:
            version_ids.add(mount.seed_value)
    for volume in state.volumes.values():
        if volume.value.delivery:
            version_ids.add(volume.value.delivery.value)
    return version_ids
