"""The volume operations that convert a deployment's databases to another major version. `progress` advances them."""

from collections.abc import Iterable

from swarmlet.features.volumes.core.requests import build_database_conversion
from swarmlet.model.deployments import Deployment, SnapshotRef
from swarmlet.model.snapshot_names import name_replaced_data
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import find_converted_volume
from swarmlet.model.volumes import VolumeOperation
from swarmlet.workloads.controllers.outcome import ReconcileInput


def build_conversion_start(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Return the transaction that starts one operation for each conversion. Raises `AdmissionError`."""
    deployment = stored.value
    starts = []
    for conversion in deployment.conversions:
        name = find_converted_volume(inputs.state, deployment.stack, conversion)
        starts.append(build_database_conversion(inputs, name))
    record = stored.build_update(operations=tuple(start.operation.id for start in starts))
    reason = f"deployment {deployment.number} of {deployment.stack}: convert its data"
    return merge_all([record, *(start.transaction for start in starts)], reason)


def list_old_copies(operations: Iterable[VolumeOperation]) -> dict[str, SnapshotRef]:
    """Return the snapshots that the old data becomes, by volume.

    They take the place of the snapshots before the deployment, because they never expire, and exist even for a volume
    that has opted out.
    """
    snapshots = {}
    for operation in operations:
        for ref in operation.volumes:
            name = name_replaced_data(operation.next_ref(ref).epoch)
            snapshots[ref.name] = SnapshotRef(volume=ref.id, name=name)
    return snapshots
