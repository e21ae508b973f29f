"""Plan the restore of a stack's data together with the deployment that ran on it. Raises `AdmissionError`."""

from swarmlet.features.deployments.core import rollbacks
from swarmlet.model.ids import StackName
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.rollback import require_activated


def plan_restore(inputs: ReconcileInput, stack: StackName, *, before: int, author: str = "") -> rollbacks.RollbackPlan:
    """Plan a restore to the data from just before a deployment. Without an author, it is the cluster's own.

    The cluster's own restore uses only that deployment's snapshot, and never older data. `plan.deployment` is the new
    deployment.
    """
    later = require_activated(inputs.state, stack, before, inputs.now)
    activated = inputs.state.list_activated_deployments(stack)
    earlier = [other for other in activated if other.position < later.position and other.applied_at]
    return rollbacks.plan_requested_rollback(inputs, stack, author, earlier[-1].number, True, None)


def build_restore_start(inputs: ReconcileInput, plan: rollbacks.RollbackPlan) -> Transaction:
    """Return the transaction that begins a restore. The services stay as they are until all volumes are restored."""
    return rollbacks.build_restore_start(inputs, plan)
