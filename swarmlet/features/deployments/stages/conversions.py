"""The conversion of a deployment's databases to another major version. All volumes change together, or none."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmlet.features.deployments.stages.start import SNAPSHOT_WAIT_S, build_start
from swarmlet.features.volumes.core.progress import advance_jointly
from swarmlet.features.volumes.core.requests import build_database_conversion
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
    SnapshotRef,
)
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.snapshot_names import name_replaced_data
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import find_converted_volume
from swarmlet.model.volumes import OperationStep, VolumeOperation
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.lifecycle import build_status


def advance_conversion(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Advance all conversions of a deployment together, or return None to wait. The last step starts its services."""
    deployment = stored.value
    if not operations:
        try:
            return build_conversion_start(inputs, stored)
        except AdmissionError as error:
            # A volume is busy, or its node is away. Both usually pass.
            waits_since = max(deployment.timeline[-1].at, inputs.clock_jumped_at)
            return fail_conversion(inputs, stored, str(error)) if inputs.now - waits_since > SNAPSHOT_WAIT_S else None

    step = advance_jointly(inputs, operations)
    if step is None or operations[0].step is not OperationStep.FINALIZING:
        return step
    snapshots = deployment.snapshots | list_old_copies(operations)
    converted = replace(stored, value=deployment.model_copy(update={"snapshots": snapshots}))
    return build_start(inputs, converted).merge(step)


def fail_conversion(inputs: ReconcileInput, stored: Versioned[Deployment], error: str) -> Transaction:
    """Mark a deployment for rollback. The next pass cancels its other operations."""
    reason = f"the conversion has failed, so the data is unchanged: {error}"[:REASON_CHARS_MAX]
    failed = stored.value.with_status(
        DeploymentStatus.ROLLING_BACK, inputs.now, reason=reason, snapshots={}, operations=()
    )
    return build_status(stored, failed)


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
