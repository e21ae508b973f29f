"""The end of a deployment's stages, which lets its services start."""

from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
)
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.holds import build_hold_release
from swarmlet.workloads.controllers.stacks.lifecycle import build_status

SNAPSHOT_WAIT_S = 120.0
"""How long a deploy waits for volumes that are busy, or whose node is away."""


def convert_or_start(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Let the services of a deployment start, unless it has data to convert first."""
    if not stored.value.conversions:
        return build_start(inputs, stored)
    return build_status(stored, stored.value.with_status(DeploymentStatus.CONVERTING, inputs.now, operations=()))


def build_start(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Let the services of a deployment start."""
    started = stored.value.with_status(DeploymentStatus.ROLLING_OUT, inputs.now, operations=(), applied_at=inputs.now)
    return build_status(stored, started).merge(build_hold_release(inputs.state, started.stack, inputs.now))
