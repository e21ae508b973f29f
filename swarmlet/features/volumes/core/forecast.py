"""The volume controller's part in a dry run: start the leader's real moves, and assume that operations succeed."""

from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.operations import build_step, build_success
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.model.transaction import Transaction
from swarmlet.model.volumes import OperationKind, OperationStep
from swarmlet.workloads.controllers.outcome import ReconcileInput


def forecast_operations(inputs: ReconcileInput) -> list[Transaction]:
    """Return the transactions of one simulated pass. An operation that stops tasks takes two passes."""
    state = inputs.state
    decisions = Decisions()
    maintain_volumes(inputs, decisions)
    # Raise the first unexpected exception, because a plan that silently omits a volume would mislead.
    for fault in decisions.faults.values():
        raise fault

    for stored in state.volume_operations.values():
        operation = stored.value
        if operation.is_finished:
            continue
        stops_tasks = operation.kind not in (OperationKind.DELETE, OperationKind.SNAPSHOT)
        if operation.step is OperationStep.PREPARING and stops_tasks:
            decisions.transactions.append(build_step(state, operation, OperationStep.STOPPING, inputs.now))
        else:
            decisions.transactions.append(build_success(state, operation, inputs.now))
    return decisions.transactions
