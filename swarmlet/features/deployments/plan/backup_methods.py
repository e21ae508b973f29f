"""Refuse a deploy that demands a dump which would fail in every backup, as far as its services show that."""

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backups.core.methods import BackupFailed, policy_of, require_covering_writer
from swarmlet.features.databases.temporary import explain_missing_file
from swarmlet.model.backups import BackupMethod
from swarmlet.model.deployments import Deployment, Origin
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, claims_of, is_scratch_volume, list_replicas
from swarmlet.model.volumes import MANAGED_CLASSES, Volume
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.volumes.provisioning import build_volume
from swarmlet.workloads.encryption.templates import decrypt_spec


def require_possible_dumps(after: ClusterState, vault: Vault, deployment: Deployment) -> None:
    """Raise `AdmissionError` if a volume's `backup.method` cannot work in the state after a deploy."""
    # These cannot change the Compose file, and must not wait for a person who can.
    if deployment.origin in (Origin.UPDATE, Origin.CLUSTER):
        return
    # While only jobs write to a volume, it is mostly idle, and its files are backed up.
    services = [service for service in list_services(after, deployment.stack) if service.spec.job is None]
    if not any(map(_demands_dump, services)):
        return

    members = _predict_backed_up_volumes(after, deployment.stack)
    usage = VolumeUsage(after)
    for volume in members:
        users = [service for service in usage.services_of(volume) if service in services]
        if (
            users
            and policy_of(volume).method.is_dump
            and (obstacle := _explain_obstacle(after, vault, volume, members))
        ):
            message = f"Every backup of {volume.name} would fail. {obstacle}"
            raise AdmissionError(AdmissionRefusal("backup-method", users[0].key, message, key="volumes"))


def _demands_dump(service: Service) -> bool:
    return any(options.backup and options.backup.method.is_dump for options in service.spec.volume_options.values())


def _predict_backed_up_volumes(state: ClusterState, stack: StackName) -> list[Volume]:
    """Return the volumes of a stack's backups with their declared settings, including those that do not exist yet."""
    volumes: dict[str, Volume] = {}
    for service in list_services(state, stack):
        for replica in list_replicas(state, service):
            for claim in claims_of(state, service, replica.slot, replica.node):
                stored = state.volumes.get(claim.name)
                has_other_owner = claim.mount.is_external or (stored is not None and stored.value.stack != stack)
                if stored is not None and has_other_owner:
                    volumes[claim.name] = stored.value
                else:
                    volumes[claim.name] = build_volume(service, claim, replica.node, now=0)

    usage = VolumeUsage(state)
    members = []
    for _, volume in sorted(volumes.items()):
        is_own_data = volume.stack == stack and volume.volume_class in MANAGED_CLASSES
        if is_own_data and not volume.options.is_left_out_of_backups and not is_scratch_volume(usage, volume):
            members.append(volume)
    return members


def _explain_obstacle(state: ClusterState, vault: Vault, volume: Volume, members: list[Volume]) -> str:
    """Return why the dump that a volume demands cannot work, with the remedy, or else ""."""
    try:
        service = require_covering_writer(state, volume, members).service
    except BackupFailed as error:
        cause = str(error)
        return f"{cause[0].upper()}{cause[1:]}."
    if policy_of(volume).method is BackupMethod.HOOK:
        return ""
    return explain_missing_file(decrypt_spec(state, vault, service.id, service.spec).template)
