"""Apply what the cluster remembers to a requested rollback.

A rollback is the way out of a bad release, so one to a release that has worked has no risk. One that goes forward to a
failed or undone release, or to one that a later rehearsal has warned of, is a deploy of that release by another name.
It has no stored request to wait with, so its risks are accepted in the request, or it is refused.
"""

from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.access import find_lost_protection
from swarmlet.model.deployments import Deployment, DeploymentStatus, Risk, RiskKind, find_undone
from swarmlet.model.frozen import StoredModel
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import OVERLAP_HOLD
from swarmlet.workloads.controllers.stacks.lifecycle import list_superseded
from swarmlet.workloads.memory.passwords import find_changed_passwords, remember_logins
from swarmlet.workloads.memory.recall import recall
from swarmlet.workloads.memory.record import build_memory_write


class GatedRollback(NamedTuple):
    """A rollback with its risks. The transaction must not be committed while the deployment has unapproved ones."""

    transaction: Transaction
    deployment: Deployment
    notes: list[str]


def gate_rollback(
    state: ClusterState,
    vault: Vault,
    transaction: Transaction,
    target: Deployment,
    accepted_ids: Collection[str],
    now: float,
) -> GatedRollback:
    """Add to the transaction of a rollback its risks, and the stop of the old tasks if a rehearsal calls for that."""
    after = state.after(transaction)
    current = after.current_deployment(target.stack)
    assert current is not None, "a rollback activates a deployment"
    deployment = current.value

    # The data has already been through a release that was not undone, so what was known before that is settled.
    is_undone = target.number in find_undone(state.list_activated_deployments(target.stack))
    recollection = recall(state, after, vault, deployment, verdicts_since=0.0 if is_undone else target.activated_at)
    risks = [*recollection.risks, *find_lost_protection(state, after)]
    if not state.is_copy(target.stack):
        risks += find_changed_passwords(state, after, vault, recollection.memory)
    memory = remember_logins(state, after, vault, recollection.memory)
    if target.status.is_failure:
        text = f"Deployment {target.number} has failed, and may fail again. A rollback is not rolled back"
        risks.insert(0, Risk(kind=RiskKind.REPEATS_UNDONE, subject=target.stack, text=text))
    deployment = gate.with_risks(deployment, risks, accepted_ids, now)

    records: list[StoredModel] = []
    if recollection.breaks_old_code:
        # It has never had another status, since it is activated only now.
        new_record = {"status": DeploymentStatus.BUILDING, "timeline": (), "is_known_to_break_old_code": True}
        unstarted = deployment.model_copy(update=new_record)
        deployment = unstarted.with_status(DeploymentStatus.STOPPING, now, applied_at=0.0)
        for service in list_services(after, target.stack):
            if service.spec.name in deployment.changed:
                records.append(service.model_copy(update={"hold": OVERLAP_HOLD}))
    transaction = _with_records(transaction, [*records, deployment])

    notes = []
    for stored in list_superseded(state, deployment):
        notes.append(f"This replaces deployment {stored.value.number}, which is {stored.value.status}.")
    return GatedRollback(transaction.merge(build_memory_write(state, memory)), deployment, notes)


def _with_records(transaction: Transaction, records: Collection[StoredModel]) -> Transaction:
    """Return a transaction that writes these versions of some objects, instead of those that it had."""
    keys = {record.key for record in records}
    other_operations = [operation for operation in transaction.operations if operation.key not in keys]
    return replace(transaction, operations=(*other_operations, *(put(record.key, record) for record in records)))
