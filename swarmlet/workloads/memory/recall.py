"""Compare a change of a stack with all that the cluster remembers of it. Deploys and rollbacks share this."""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.deployments import Deployment, Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.stack_memory import StackMemory
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import index_specs_by_name
from swarmlet.workloads.memory import rotations, verdicts
from swarmlet.workloads.memory.builds import remember_builds
from swarmlet.workloads.memory.changes import (
    ReleaseChanges,
    ServiceParts,
    compare_services,
    describe_services,
)
from swarmlet.workloads.memory.record import build_memory_write, get_memory
from swarmlet.workloads.memory.stored_values import StoredValues

UNACCEPTED_RISK = "unaccepted-risk"


class Recollection(NamedTuple):
    """What the memory says of a change."""

    risks: list[Risk]
    memory: StackMemory
    """The memory once the change has been made."""

    @property
    def breaks_old_code(self) -> bool:
        """Whether a rehearsal has shown that the running release fails on the data that the new one leaves."""
        return any(risk.kind is RiskKind.UNSAFE_ROLLBACK for risk in self.risks)


def recall(
    before: ClusterState,
    after: ClusterState,
    vault: Vault,
    deployment: Deployment,
    unsent_files: Mapping[str, str] | None = None,
    *,
    verdicts_since: float = 0.0,
    stored: StoredValues | None = None,
) -> Recollection:
    """Return the verdicts and decisions that a deployment goes against.

    Args:
        after: The state with its services.
        unsent_files: See `describe_services`.
        verdicts_since: Earlier rehearsals are left out.
        stored: For a deploy from files, the stored variables that it uses.
    """
    memory = get_memory(before, deployment.stack)
    current = before.current_deployment(deployment.stack)
    # A restore from before the cluster had memories is still in the history.
    if current is not None and current.value.is_restore and current.value.author and not memory.undone:
        memory = verdicts.remember_restore(before, vault, memory, current.value)

    risks = list(rotations.find_reverted_secrets(before, after, vault, memory))
    if memory.rehearsals or memory.undone:
        old, new = _describe_sides(before, after, vault, deployment.stack, unsent_files)
        changes = compare_services(old, new, deployment.commit)
        rehearsals = [verdict for verdict in memory.rehearsals if verdict.at >= verdicts_since]
        risks += verdicts.recall_rehearsals(rehearsals, deployment, changes)
        variables = {}
        if stored is not None and memory.undone:
            variables = {name: stored.trace(old.get(name, ServiceParts()), parts) for name, parts in new.items()}
        risks += verdicts.recall_undone(memory, changes, variables)
        memory = verdicts.remember_activation(memory, changes)
    memory = remember_builds(after, memory)
    return Recollection(risks, rotations.forget_reverted_secrets(before, after, vault, memory))


def list_changes(
    before: ClusterState,
    after: ClusterState,
    vault: Vault,
    deployment: Deployment,
    unsent_files: Mapping[str, str] | None = None,
) -> ReleaseChanges:
    """Return what a deployment changes, given the states without and with its services."""
    old, new = _describe_sides(before, after, vault, deployment.stack, unsent_files)
    return compare_services(old, new, deployment.commit)


def build_restore_memory(state: ClusterState, vault: Vault, restore: Deployment) -> Transaction:
    """Return the transaction that remembers the releases which someone's restore is about to undo."""
    return build_memory_write(state, verdicts.remember_restore(state, vault, get_memory(state, restore.stack), restore))


def build_regression_memory(state: ClusterState, vault: Vault, deployment: Deployment) -> Transaction:
    """Return the transaction that remembers a regressed update. The author of another deployment knows of its fate."""
    if not deployment.updates:
        return Transaction((), ())
    memory = get_memory(state, deployment.stack)
    return build_memory_write(state, verdicts.remember_regression(state, vault, memory, deployment))


def require_accepted(stack: StackName, risks: Iterable[Risk], accepted_ids: Collection[str]) -> None:
    """Raise `AdmissionError` for the risks that a request has not accepted, if that request cannot be held."""
    refusals = []
    for risk in risks:
        if risk.id not in accepted_ids:
            message = f"Nothing has changed. {risk.text}. To go ahead, pass '--accept-risk {risk.id}'."
            refusals.append(AdmissionRefusal(UNACCEPTED_RISK, STACKS + stack, message, RefusalKind.CONFLICT))
    if refusals:
        raise AdmissionError(*refusals)


def _describe_sides(
    before: ClusterState, after: ClusterState, vault: Vault, stack: StackName, unsent_files: Mapping[str, str] | None
) -> tuple[dict[str, ServiceParts], dict[str, ServiceParts]]:
    old = describe_services(before, vault, stack, index_specs_by_name(list_services(before, stack)))
    new = describe_services(after, vault, stack, index_specs_by_name(list_services(after, stack)), unsent_files)
    return old, new
