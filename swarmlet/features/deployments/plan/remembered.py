"""Judge a deploy by its stack's past: the verdicts on its release, and the decisions and data that it passes over."""

from collections.abc import Iterator
from math import inf
from typing import TYPE_CHECKING

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backup_records.records import records_of
from swarmlet.features.deployments.plan.core import Precedents
from swarmlet.features.deployments.plan.undone_decisions import find_replaced_edit, judge_supersession
from swarmlet.model.deployments import Deployment, Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.rehearsals import RehearsalOutcome
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import claims_of, list_replicas
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.encryption.variables import decrypt_variables
from swarmlet.workloads.memory.login_holders import remember_login_change
from swarmlet.workloads.memory.passwords import find_changed_passwords, remember_logins
from swarmlet.workloads.memory.recall import recall
from swarmlet.workloads.memory.record import build_memory_write, get_memory
from swarmlet.workloads.memory.stored_values import StoredValues

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack


def find_precedents(
    before: ClusterState,
    after: ClusterState,
    vault: Vault,
    deployment: Deployment,
    request: DeployRequest,
    parsed: "ParsedStack",
    now: float,
) -> Precedents:
    """Return what a deploy goes against, given the states without and with its services."""
    stack = deployment.stack
    unsent_files = {name: path.bundle.fingerprint or "" for name, path in parsed.relative_paths.items()}
    values = {
        name: value for name, value in decrypt_variables(before, vault, stack).items() if name not in request.variables
    }
    stored = StoredValues(values, "\n".join(request.collect_texts().values()))
    cutoff = _find_cutoff(deployment)
    recollection = recall(before, after, vault, deployment, unsent_files, verdicts_since=cutoff, stored=stored)
    supersession = judge_supersession(before, vault, deployment, request)

    risks = [*recollection.risks, *supersession.risks, *_find_empty_namesakes(before, after, stack)]
    risks += find_changed_passwords(before, after, vault, get_memory(before, stack))
    if not request.edits:
        risks += find_replaced_edit(before, after, vault, stack, unsent_files)
    activated = deployment.model_copy(update={"activated_at": now})
    memory = remember_login_change(before, after, vault, recollection.memory, activated)
    memory = remember_logins(before, after, vault, memory)
    return Precedents(risks, supersession.notices, recollection.breaks_old_code, build_memory_write(before, memory))


def _find_cutoff(deployment: Deployment) -> float:
    """Return the time of the earliest rehearsal that counts. A deployment's own one replaces those before it."""
    if deployment.rehearsal is None:
        return 0.0
    report = deployment.rehearsal.report
    if report is None:
        return inf
    return 0.0 if report.outcome is RehearsalOutcome.NOT_REHEARSED else deployment.created_at


def _find_empty_namesakes(before: ClusterState, after: ClusterState, stack: StackName) -> Iterator[Risk]:
    """Yield a risk for each new volume that has the name of a removed one with backups."""
    records = records_of(before)
    if not any(stored.value.stack == stack and name not in before.volumes for name, stored in records.items()):
        return
    new_names = _list_claimed_volumes(after, stack) - _list_claimed_volumes(before, stack) - before.volumes.keys()
    for name in sorted(new_names & records.keys()):
        record = records[name].value
        if record.backups and record.stack == stack:
            text = (
                f"The volume {name} starts EMPTY, but a removed one of that name has backups, which the new one's "
                f"will replace in time. To get its data back, see 'swarmlet restore {stack}'"
            )
            yield Risk(kind=RiskKind.STARTS_EMPTY, subject=name, text=text)


def _list_claimed_volumes(state: ClusterState, stack: StackName) -> set[str]:
    names: set[str] = set()
    for service in list_services(state, stack):
        for replica in list_replicas(state, service):
            names.update(claim.name for claim in claims_of(state, service, replica.slot, replica.node))
    return names
