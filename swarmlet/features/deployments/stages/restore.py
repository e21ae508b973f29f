"""The steps of a restore that `undo.restores` has planned. All volumes and services change together, or none."""

from collections.abc import Sequence

from swarmlet.features.deployments.undo import quiescence, rollback
from swarmlet.features.volumes.core.operations import volumes_of
from swarmlet.features.volumes.core.progress import advance_jointly
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
    Origin,
    SnapshotRef,
    WatchStep,
)
from swarmlet.model.quantities import format_time
from swarmlet.model.snapshot_names import name_replaced_data
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volumes import OperationStep, VolumeOperation
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.lifecycle import build_end


def advance_restore(
    inputs: ReconcileInput, stored: Versioned[Deployment], operations: Sequence[VolumeOperation]
) -> Transaction | None:
    """Advance all operations of a restore together, or return None to wait. The last step activates the deployment."""
    # Volumes that are created again have no task to stop, so their next step already commits them.
    creations = list[VolumeOperation]()
    replacements = list[VolumeOperation]()
    for operation in operations:
        has_data = any(volume.is_provisioned for volume in volumes_of(inputs.state, operation))
        (replacements if has_data else creations).append(operation)
    steps = [advance_jointly(inputs, group) for group in (replacements, creations) if group]
    if None in steps:
        return None
    # The step that leaves `OperationStep.STOPPING` is the one that commits the replaced volumes.
    if replacements and replacements[0].step is not OperationStep.STOPPING:
        return steps[0]
    step = merge_all(filter(None, steps))

    # Only now have the database servers stopped too, so that no traffic can follow the nodes' answers.
    failed = inputs.state.current_deployment(stored.value.stack)
    is_automatic = stored.value.origin is Origin.CLUSTER
    if is_automatic and failed and not quiescence.is_watch_at(failed.value, WatchStep.CONFIRMED):
        is_asking = quiescence.is_watch_at(failed.value, WatchStep.CONFIRMING)
        return None if is_asking else quiescence.build_watch_step(failed, WatchStep.CONFIRMING, inputs.now)

    # Each volume keeps the data that is being replaced as a snapshot, so another restore can bring that back.
    replaced = {}
    for operation in replacements:
        for volume in volumes_of(inputs.state, operation):
            if volume.is_provisioned:
                name = name_replaced_data(operation.next_ref(volume.ref).epoch)
                replaced[volume.name] = SnapshotRef(volume=volume.id, name=name)
    notes = stored.value.notes
    why = "its data was restored"
    if is_automatic:
        notes = (_describe_automatic_restore(stored.value), *notes)
        # As in a rollback without data, the services carry the cause of the failure to alerts and diagnosis.
        if failed is not None and failed.value.reason:
            why = failed.value.reason
    deployment = stored.value.model_copy(update={"snapshots": replaced, "notes": notes})
    try:
        return rollback.build_rollback(inputs.state, deployment, inputs.now, why).merge(step)
    except AdmissionError as error:
        return fail_restore(inputs, stored, str(error))


def fail_restore(inputs: ReconcileInput, stored: Versioned[Deployment], error: str) -> Transaction:
    """End a restore. The next pass cancels its other operations."""
    reason = f"the data was not restored, so nothing has changed: {error}"
    return build_end(inputs.state, stored, DeploymentStatus.FAILED, inputs.now, reason)


def _describe_automatic_restore(restore: Deployment) -> str:
    """Return the note that tells the user of a restore that nobody has asked for."""
    data_time = format_time(restore.data_at, "second")
    return (
        f"the data was restored to the snapshot of {data_time}, since nothing outside the stack had used it after that"
    )
