"""The owner of a stack's holds, which alone releases them. A hold keeps a service from starting new tasks.

`Service.hold` is only a sentence for users, so the owner is derived from the records of the stack's clone and current
deployment. All holds of a stack have the same owner: it has one current deployment, and no other is activated before
its sanitizer has succeeded (`check_is_sanitized`). An activation sets or clears the holds of all services anew.
"""

from collections.abc import Collection
from enum import Enum, auto

from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.stopping import restart_rollout_deadlines


class HoldOwner(Enum):
    """The work that a stack's held services are waiting for."""

    SANITIZER = auto()
    """The removal of personal data from a clone. If that has failed, the holds stay until the clone is removed."""
    SNAPSHOT = auto()
    """The snapshot before a deployment."""
    OVERLAP = auto()
    """The stop of the old tasks, which would fail on the data that a deployment leaves."""
    CONVERSION = auto()
    """The conversion of a database's files to another major version."""
    RESTORE = auto()
    """The stop of the tasks that could write to restored data, or that could use it before an automatic restore."""
    NEXT_DEPLOYMENT = auto()
    """Nothing that is in progress, as after a failed snapshot. Only a deploy, a rollback or a restore ends the wait."""


DEPLOYMENT_STAGES = frozenset({HoldOwner.SNAPSHOT, HoldOwner.OVERLAP, HoldOwner.CONVERSION, HoldOwner.RESTORE})
"""The owners for which a stack's current deployment acts. Each stage hands the holds to the next one."""


def find_hold_owner(state: ClusterState, stack: StackName) -> HoldOwner:
    """Return the owner of the holds that a stack's services have, if they have any."""
    # A clone's first deployment is rolling out meanwhile, and nothing that becomes of it may end these holds.
    if state.find_unsanitized_clone(stack):
        return HoldOwner.SANITIZER
    current = state.current_deployment(stack)
    if current is None:
        return HoldOwner.NEXT_DEPLOYMENT

    deployment = current.value
    match deployment.status:
        case DeploymentStatus.SNAPSHOTTING:
            return HoldOwner.SNAPSHOT
        case DeploymentStatus.STOPPING:
            return HoldOwner.RESTORE if deployment.is_restore else HoldOwner.OVERLAP
        case DeploymentStatus.CONVERTING:
            return HoldOwner.CONVERSION
        case DeploymentStatus.ROLLING_BACK if deployment.has_started:
            # Its start has ended the earlier holds, so these are from the stop for its automatic restore.
            return HoldOwner.RESTORE
        case _:
            return HoldOwner.NEXT_DEPLOYMENT


def build_hold_release(
    state: ClusterState, stack: StackName, now: float, owners: Collection[HoldOwner] = DEPLOYMENT_STAGES
) -> Transaction:
    """Return the transaction that lets a stack's held services start. It is empty if the holds have another owner.

    Args:
        state: The state from before the step that ends the owner's work, which the caller commits with the release.
        owners: The owners for which the caller acts.
    """
    if find_hold_owner(state, stack) not in owners:
        return Transaction((), ())
    releases: list[Transaction] = []
    deadline_restarts: list[Transaction] = []
    for service in list_services(state, stack):
        if service.hold:
            releases.append(state.services[service.id].build_update(hold="", stops_on_hold=False))
            # The time on hold must not count against the rollout.
            deadline_restarts += restart_rollout_deadlines(state, service.id, now)
    return merge_all(releases + deadline_restarts)


def check_is_sanitized(state: ClusterState, stack: StackName) -> None:
    """Raise `AdmissionError` while a sanitizer owns a stack's holds, which keep its data from all clients."""
    if find_hold_owner(state, stack) is HoldOwner.SANITIZER:
        message = f"the clone {stack} is not complete: see 'swarmlet preview ls'"
        raise AdmissionError(AdmissionRefusal("clone", state.clones[stack].key, message, RefusalKind.CONFLICT))
