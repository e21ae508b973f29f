"""Open, activate and end deployments, and keep a stack's history of them.

The history has the last `ACTIVATED_KEPT_MAX` deployments that the stack has run, always with its last healthy one, and
the last `ATTEMPTS_KEPT_MAX` attempts that have ended without an activation.
"""

from collections.abc import Iterator

from swarmlet.model.deployments import (
    DEPLOYMENT_INPUTS,
    LAST_RELEASE_ID,
    SAVED_DATA,
    SAVED_DATA_LEVEL,
    Deployment,
    DeploymentStatus,
    Origin,
    RiskKind,
    SavedData,
)
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Stack
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import (
    has_completed,
    index_specs_by_name,
    next_deployment_number,
    refuse,
    require_deployment,
)
from swarmlet.workloads.controllers.stacks.outcomes import find_recorded_outcome, find_recorded_success

ACTIVATED_KEPT_MAX = 10
ATTEMPTS_KEPT_MAX = 20


def create_deployment(state: ClusterState, stack: StackName, author: str, now: float) -> Deployment:
    """Return the record of a stack's next deployment. Without an author, it is the cluster's own."""
    origin = Origin.USER if author else Origin.CLUSTER
    number = next_deployment_number(state, stack)
    return Deployment(stack=stack, number=number, created_at=now, origin=origin, author=author)


def build_activation(state: ClusterState, deployment: Deployment, now: float) -> Transaction:
    """Return the transaction that makes a deployment its stack's current one, and prunes the history.

    The caller writes the services in the same transaction. It fails if the stack or the deployment changes meanwhile.
    """
    history = state.deployments.get(deployment.stack, {})
    predecessor = state.current_deployment(deployment.stack)

    # Numbers are given out at the request, but a slow build can be activated after a higher number. So rollbacks go by
    # `position`, which counts activations.
    position = predecessor.value.position + 1 if predecessor else 1
    # From now on its services keep their images in the registry, so it needs no reservation.
    activated = deployment.model_copy(update={"position": position, "activated_at": now, "reserved_images": ()})

    # Point the stack at the deployment, and store both.
    service_names = tuple(sorted(deployment.services))
    stack = Stack(name=deployment.stack, services=service_names, deployed_at=now, deployment=deployment.number)
    steps = [build_write(stack, state.stacks.get(stack.name)), build_write(activated, history.get(deployment.number))]

    if predecessor:
        steps.append(build_write(_close_predecessor(state, predecessor.value, deployment, now), predecessor))
    steps += _prune_activated(state, deployment.stack)
    return merge_all(steps)


def _close_predecessor(state: ClusterState, predecessor: Deployment, successor: Deployment, now: float) -> Deployment:
    """Return the record of the deployment that is being replaced, with the specs that a rollback to it restores."""
    closed = refresh_deployment(state, predecessor, now)
    closed = closed.model_copy(update={"operations": ()})  # it no longer waits for any snapshot

    if closed.status is DeploymentStatus.ROLLING_BACK:
        if successor.is_automatic_rollback:
            # The predecessor becomes `rolled back` or `failed` only when this rollback has an outcome.
            return closed.model_copy(update={"rolled_back_by": successor.number})
        return closed.with_status(DeploymentStatus.FAILED, now)  # a new deploy has come before its rollback
    if closed.status.is_outcome:
        return closed
    return closed.with_status(DeploymentStatus.SUPERSEDED, now, reason=f"deployment {successor.number} has replaced it")


def list_superseded(state: ClusterState, newer: Deployment) -> list[Versioned[Deployment]]:
    """Return the older waiting deployments that a deployment replaces."""
    if newer.is_only_rehearsal:
        return []
    superseded = []
    for number, stored in state.deployments.get(newer.stack, {}).items():
        if number < newer.number and stored.value.status.is_waiting and not stored.value.is_only_rehearsal:
            superseded.append(stored)
    return superseded


def build_supersession(state: ClusterState, newer: Deployment, now: float, by: str = "") -> Transaction:
    """Return the transaction that ends a stack's older waiting deployments. `by` names a `newer` that is not stored.

    One that `newer` needs an approval to replace stays until then.
    """
    reason = f"{by or f'deployment {newer.number}'} has replaced it"
    spared = {risk.subject for risk in newer.unapproved_risks if risk.kind is RiskKind.SUPERSEDES}
    steps = []
    for stored in list_superseded(state, newer):
        if str(stored.value.number) not in spared:
            steps.append(build_end(state, stored, DeploymentStatus.SUPERSEDED, now, reason))
    return merge_all(steps)


def build_status(stored: Versioned[Deployment], updated: Deployment) -> Transaction:
    """Return the transaction that stores a deployment's new status."""
    return build_write(updated, stored, f"deployment {updated.number} of {updated.stack}: {updated.status}")


def build_end(
    state: ClusterState, stored: Versioned[Deployment], outcome: DeploymentStatus, now: float, reason: str = ""
) -> Transaction:
    """Return the transaction that ends a deployment that was not activated, and releases what it has reserved."""
    ended = stored.value.with_status(outcome, now, reason=reason[:REASON_CHARS_MAX], reserved_images=(), operations=())
    write = build_write(ended, stored, f"deployment {ended.number} of {ended.stack}: {outcome}")
    return write.merge(build_input_deletion(state, ended))


def build_input_deletion(state: ClusterState, deployment: Deployment) -> Transaction:
    """Return the transaction that deletes a deployment's stored request, if it has one."""
    stack_inputs = state.tables[DEPLOYMENT_INPUTS].by["stack"].get(deployment.stack, {})
    own_inputs = [stored for stored in stack_inputs.values() if stored.value.number == deployment.number]
    return merge_all(stored.build_delete() for stored in own_inputs)


def prune_attempts(state: ClusterState, stack: StackName) -> Iterator[Transaction]:
    """Yield the deletions that make room for one more deployment that is not activated. Only ended ones go.

    Attempts have their own limit, so that failed builds cannot push out the targets of a rollback.
    """
    history = state.deployments.get(stack, {})
    attempts = [stored for _, stored in sorted(history.items()) if not stored.value.is_activated]
    excess = max(0, len(attempts) + 1 - ATTEMPTS_KEPT_MAX)
    for stored in attempts[:excess]:
        if stored.value.status.is_outcome:
            yield stored.build_delete()


def _prune_activated(state: ClusterState, stack: StackName) -> Iterator[Transaction]:
    """Yield the deletions that make room for one more activated deployment. Only ended ones go."""
    protected_numbers = set()
    current = state.current_deployment(stack)
    if current is not None:
        protected_numbers.add(current.value.number)
        last_healthy = state.last_healthy_deployment(current.value)
        if last_healthy is not None and current.value.status is not DeploymentStatus.HEALTHY:
            protected_numbers.add(last_healthy.number)  # the deployment that a rollback would return to

    activated = state.list_activated_deployments(stack)
    excess = max(0, len(activated) + 1 - ACTIVATED_KEPT_MAX)
    for deployment in activated[:excess]:
        if deployment.status.is_outcome and deployment.number not in protected_numbers:
            yield state.deployments[stack][deployment.number].build_delete()


def refresh_deployment(state: ClusterState, deployment: Deployment, now: float) -> Deployment:
    """Return a stack's current deployment with the outcome that its rollouts prove, and its services' present specs.

    Specs also change between deploys, for example when a password is rotated. A later rollback to this deployment must
    not undo that. A failed deployment keeps its original specs, as the record of what went wrong.
    """
    services = list_services(state, deployment.stack)
    # Rollouts count only once the services were allowed to start, and a rollback in progress sets the outcome itself.
    if deployment.has_started and deployment.status is not DeploymentStatus.ROLLING_BACK:
        outcome = find_recorded_outcome(state, deployment) or find_recorded_success(state, deployment)
        if outcome is not None and deployment.can_become(outcome.status):
            deployment = deployment.with_status(outcome.status, now, reason=outcome.reason)

    completed_names = tuple(service.spec.name for service in services if has_completed(state, service))
    deployment = deployment.model_copy(update={"completed": completed_names})
    if deployment.status.is_failure or deployment.status is DeploymentStatus.CANCELLED:
        return deployment
    return deployment.model_copy(update={"services": index_specs_by_name(services)})


def require_activated(state: ClusterState, stack: StackName, number: int | None, now: float) -> Deployment:
    """Return a deployment that a stack has been at, by default the current one. Raises `AdmissionError`."""
    current_number = require_stack(state, stack).value.deployment
    deployment = require_deployment(state, stack, number or current_number).value
    if not deployment.is_activated:
        raise refuse(stack, f"has never run deployment {number} ({deployment.status}): see 'swarmlet history {stack}'")
    # The stored record of the current deployment lacks changes made since its activation, such as scaling.
    if deployment.number == current_number:
        return refresh_deployment(state, deployment, now)
    return deployment


def build_last_release(state: ClusterState, stack: StackName) -> Transaction:
    """Return the write that remembers which release has last run on the volumes of a stack that is being removed."""
    started = [deployment for deployment in state.list_activated_deployments(stack) if deployment.started_at]
    if not started or state.active_feature_level < SAVED_DATA_LEVEL:
        return Transaction((), ())
    stored_stack = state.stacks[stack]
    release = started[-1]
    if release.number == stored_stack.value.deployment:
        release = refresh_deployment(state, release, release.started_at)
    record = SavedData(stack=stack, id=LAST_RELEASE_ID, stack_created=stored_stack.created, release=release)
    return build_write(record, state.tables[SAVED_DATA].objects.get(f"{stack}/{LAST_RELEASE_ID}"))
