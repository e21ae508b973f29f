"""The data that the snapshot before a deployment covers, and the data that it cannot cover.

Any new task may migrate any data of its stack: most applications do that at their start, without an init service. So
nothing here depends on a service's name, its image or a volume's size.
"""

from collections.abc import Iterator

from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import merge_all
from swarmlet.model.volume_claims import VolumeUsage, list_stack_volumes, list_written_volumes
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.volumes.provisioning import sync_volume_options


def select_snapshot_volumes(before: ClusterState, after: ClusterState, stack: StackName) -> list[Volume]:
    """Return the volumes to snapshot before a deployment, sorted by name.

    Args:
        before: The state with the services that run now, which a restore needs with all their data.
        after: The state with the deployment's services. They may mount volumes that nothing mounts now, as those that
            a removed stack has left.
    """
    volumes = {volume.name: volume for volume in list_stack_volumes(before, stack)}
    # The deployment's own settings decide, so that it can opt out the volume that has made its snapshot too large.
    after = _apply_declared_options(after)
    volumes |= {volume.name: volume for volume in list_stack_volumes(after, stack)}
    return [volume for _, volume in sorted(volumes.items()) if volume.options.has_snapshots]


def list_uncovered_data(state: ClusterState, stack: StackName) -> list[str]:
    """Describe the data that a stack's services can change and that its snapshots lack, each with the reason.

    A database outside the cluster is not found.
    """
    state = _apply_declared_options(state)
    descriptions = [*_describe_uncovered_mounts(state, stack), *_describe_foreign_services(state, stack)]
    return sorted(set(descriptions))


def _apply_declared_options(state: ClusterState) -> ClusterState:
    """Return the state in which the volumes have the settings that their services declare, as they soon will."""
    updates = merge_all(sync_volume_options(state, VolumeUsage(state), written_keys=()))
    return state.after(updates) if updates.operations else state


def _describe_uncovered_mounts(state: ClusterState, stack: StackName) -> Iterator[str]:
    for replica, claims in VolumeUsage(state).claims.items():
        service = state.services[replica.service].value
        if service.stack != stack:
            continue
        for claim in claims:
            if claim.mount.read_only:
                continue
            stored = state.volumes.get(claim.name)
            volume = stored.value if stored else None
            if claim.host_path:
                yield f"{claim.host_path} (a host path)"
            elif claim.mount.volume_class is VolumeClass.NETWORK:
                yield f"{claim.name} (a network share)"
            elif volume is not None and volume.stack != stack:
                yield f"{claim.name} (a volume of another stack)"
            elif volume is not None and not volume.options.has_snapshots:
                yield f"{claim.name} ('snapshot: false')"


def _describe_foreign_services(state: ClusterState, stack: StackName) -> Iterator[str]:
    """Yield the services of other stacks that store data, and that share a network with this stack."""
    networks = set[str]()
    for service in list_services(state, stack):
        networks.update(service.networks)
    for stored in state.services.values():
        other = stored.value
        is_reachable = other.stack != stack and not networks.isdisjoint(other.networks)
        if is_reachable and list_written_volumes(state, other):
            yield f"the data of {other.id} (a service of another stack)"
