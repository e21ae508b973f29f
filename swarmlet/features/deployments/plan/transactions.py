"""Build the one transaction of a plan, once the gate has ruled on it.

Invariant: the transaction of a deployment that waits changes no service, secret or volume.
"""

from swarmlet.features.deployments.plan.core import Plan
from swarmlet.features.deployments.plan.gate import Passage, Ruling, build_opening
from swarmlet.features.images.catalog.changes import build_uses
from swarmlet.model.certificates import ORDERS
from swarmlet.model.deployments import Deployment
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned, build_write, merge_all
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import build_change
from swarmlet.workloads.controllers.stacks.lifecycle import build_input_deletion, build_supersession

_NO_WRITES = Transaction((), ())


def build_transaction(plan: Plan, ruling: Ruling, input_writes: Transaction = _NO_WRITES) -> Transaction:
    """Return the transaction that carries out a ruling. Raises `AdmissionError` if too many deployments are waiting.

    Args:
        input_writes: The encrypted request, if the deployment begins to wait (`Passage.BEGINS_TO_WAIT`).
    """
    state = plan.before.state
    now = plan.before.now
    deployment = ruling.deployment
    stored = ruling.stored
    # The plan was made on a later state than the one that the record, or its number, was taken from.
    unchanged_record = RevisionPrecondition(deployment.key, stored.revision if stored else 0)

    match ruling.passage:
        case Passage.JOINS_CURRENT:
            return _build_join(plan, deployment).with_preconditions(unchanged_record)
        case Passage.IS_ACTIVATED:
            transaction = build_changes(plan, deployment)
        case Passage.ENDS_UNCHANGED:
            transaction = build_changes(plan, None).merge(build_write(_with_source(plan, deployment), stored))
        case Passage.BEGINS_TO_WAIT:
            transaction = _build_first_wait(plan, deployment, stored, input_writes)
        case Passage.KEEPS_WAITING | Passage.ENDS_AFTER_REHEARSAL:
            transaction = build_write(deployment, stored)

    # Older waiting deployments are superseded. The stored request is needed only while this one waits.
    steps = [transaction, build_supersession(state, deployment, now)]
    if not deployment.status.is_waiting:
        steps.append(build_input_deletion(state, deployment))
    status_reason = f"deployment {deployment.number} of {deployment.stack}: {deployment.status}"
    reason = transaction.reason if ruling.passage.applies_changes else status_reason
    return merge_all(steps, reason).with_preconditions(unchanged_record)


def build_changes(plan: Plan, activated: Deployment | None) -> Transaction:
    """Return the writes of a plan's changes, with its deployment if it activates one. This ignores the gate."""
    request = plan.request
    transaction = build_change(plan.before.state, request.change, activated, plan.before.now).merge(request.writes)
    return transaction if activated is None else transaction.merge(plan.memory_write)


def index_pinned_digests(plan: Plan) -> dict[str, str]:
    """Return the digest of each service's image by the service's name, if it has one."""
    digests = {}
    for service in plan.request.change.services.values():
        _, _, digest = service.spec.template.image.partition("@")
        if digest:
            digests[service.spec.name] = digest
    return digests


def _build_join(plan: Plan, request: Deployment) -> Transaction:
    """Return the transaction of a request that has no record and activates nothing, so that it adds no history."""
    state = plan.before.state
    # It still withdraws older requests: their author now wants what is running.
    withdrawal = build_supersession(state, request, plan.before.now, by="a later request")
    transaction = build_changes(plan, None).merge(withdrawal)
    # People deploy again after fixing a DNS record or freeing a port. Rewriting the stack records that request.
    if _has_retries_waiting(plan.before):
        transaction = transaction.merge(state.stacks[request.stack].build_update())
    return transaction


def _build_first_wait(
    plan: Plan, deployment: Deployment, stored: Versioned[Deployment] | None, input_writes: Transaction
) -> Transaction:
    """Return the transaction that records a waiting deployment, and keeps its images and bundles in the registry."""
    state = plan.before.state
    change = plan.request.change
    uploads = plan.request.mounted_files.uploads
    images = {service.spec.template.image for service in change.services.values()}
    reserved = {image for image in images if "@" in image}
    reserved |= {f"{upload.repository}@{upload.digest}" for upload in uploads}
    waiting = _with_source(plan, deployment).model_copy(update={"reserved_images": tuple(sorted(reserved))})
    record = build_write(waiting, stored) if stored else build_opening(state, waiting)
    return record.merge(input_writes).merge(build_uses(state, images, uploads))


def _with_source(plan: Plan, deployment: Deployment) -> Deployment:
    """Return a deployment that is not activated with its request's files, which 'swarmlet history' shows."""
    release = plan.request.change.release
    return deployment.model_copy(update={"source": release.source, "is_edit": release.is_edit})


def _has_retries_waiting(inputs: ReconcileInput) -> bool:
    """Return whether a certificate order or a port has failed. Both are retried at a deploy."""
    has_failed_order = any(stored.value.problem for stored in inputs.state.tables[ORDERS].objects.values())
    return has_failed_order or any(node.node_problems.ports for node in inputs.observed.nodes.values())
