"""Whether a clone has reached one of the limits that nodes enforce on copies (`volumes.core.confinement`)."""

from swarmlet.features.volumes.core.confinement import describe_reported_limit
from swarmlet.model.ids import StackName
from swarmlet.workloads.controllers.outcome import ReconcileInput


def find_exceeded_limit(inputs: ReconcileInput, clone: StackName) -> str:
    """Return the cause and the remedy if a clone has ever reached its disk or memory limit, or was evicted.

    The answer outlasts the clone by some minutes. A kill at a service's own memory limit does not count.
    """
    stored = inputs.state.clones.get(clone)
    recorded = stored.value.exceeded_limit if stored else ""
    return describe_reported_limit(inputs, clone) or recorded
