"""Find the decisions in a stack's history that a deploy would undo: an edit, or a deployment that still waits.

Replacing one's own waiting deployment with the next version of the same files is no risk, since that is how a held
deployment is fixed. `workloads.memory` has the decisions that must outlast the history.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.model.access import normalize_author
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.deployments import index_specs_by_name
from swarmlet.workloads.controllers.stacks.lifecycle import list_superseded
from swarmlet.workloads.encryption.sources import decrypt_source
from swarmlet.workloads.memory.changes import ServiceParts, describe_services


class _Files(Enum):
    """Where a deployment's files come from. Only those from the same place can include each other's changes."""

    PROJECT = auto()
    EDITED = auto()
    RUNNING = auto()
    """The stack's stored files, as for a redeploy or an update."""


class Supersession(NamedTuple):
    """What a deploy does to its stack's waiting deployments."""

    risks: list[Risk]
    notices: list[WarningText]
    """A sentence for each deployment that is replaced without a question."""


def find_replaced_edit(
    before: ClusterState, after: ClusterState, vault: Vault, stack: StackName, unsent_files: Mapping[str, str]
) -> Iterator[Risk]:
    """Yield a risk if a project's files change what an edit in the cluster has set."""
    current = before.current_deployment(stack)
    if current is None or not current.value.is_edit:
        return
    running = describe_services(before, vault, stack, index_specs_by_name(list_services(before, stack)))
    planned = describe_services(after, vault, stack, index_specs_by_name(list_services(after, stack)), unsent_files)
    replaced_parts = _list_differences(running, planned)
    # Without the deployment that was edited, any difference may be the edit's.
    if original := _find_unedited(before, current.value):
        unedited = describe_services(before, vault, stack, original.services)
        edited = describe_services(before, vault, stack, current.value.services)
        replaced_parts &= _list_differences(unedited, edited)
    if not replaced_parts:
        return

    names = {name if name not in planned or name not in running else f"{name} ({key})" for name, key in replaced_parts}
    text = (
        f"The stack was edited in the cluster, and these files replace that edit of {format_name_list(sorted(names))}. "
        f"To keep it, copy it from 'swarmlet history --source {stack}' into your files"
    )
    yield Risk(kind=RiskKind.REPLACES_EDIT, subject=stack, text=text)


def judge_supersession(
    state: ClusterState, vault: Vault, deployment: Deployment, request: DeployRequest
) -> Supersession:
    """Return which of the waiting deployments a new one may replace without an approval."""
    supersession = Supersession([], [])
    for stored in list_superseded(state, deployment):
        waiting = stored.value
        # The cluster has none of its files yet, and its client is there to report the outcome.
        if waiting.status is DeploymentStatus.BUILDING:
            continue
        name = f"deployment {waiting.number} of {waiting.author or 'the cluster'}"
        if _is_decision(state, waiting) and not _continues(state, vault, waiting, deployment, request):
            text = (
                f"This drops {name}, and may lack its changes. To keep them, let that one finish first: see "
                f"'swarmlet history {waiting.stack} {waiting.number}'"
            )
            measurement = f"Deployment {waiting.number} is {waiting.status}."
            risk = Risk(kind=RiskKind.SUPERSEDES, subject=str(waiting.number), text=text, measurement=measurement)
            supersession.risks.append(risk)
        else:
            supersession.notices.append(
                WarningKind.SUPERSEDED_DEPLOYMENT.describe(f"This replaces {name}, which is {waiting.status}.")
            )
    return supersession


def _is_decision(state: ClusterState, waiting: Deployment) -> bool:
    """Return whether someone has asked for a change that only this waiting deployment has."""
    if waiting.approvals:
        return True
    if waiting.updates:
        return waiting.origin is not Origin.UPDATE  # an automatic update is tried again
    current = state.current_deployment(waiting.stack)
    return current is None or not waiting.source or waiting.source != current.value.source


def _continues(state: ClusterState, vault: Vault, waiting: Deployment, new: Deployment, request: DeployRequest) -> bool:
    """Return whether a new deployment is the next version of a waiting one."""
    if waiting.commit and waiting.commit == new.commit:
        return True
    if normalize_author(waiting.author) != new.author:
        return False
    if waiting.updates:
        return {update.service for update in waiting.updates} <= {update.service for update in new.updates}
    waiting_files = _Files.EDITED if waiting.is_edit else _Files.PROJECT
    return waiting_files is _classify_files(state, vault, new, request)


def _classify_files(state: ClusterState, vault: Vault, deployment: Deployment, request: DeployRequest) -> _Files:
    current = state.current_deployment(deployment.stack)
    if not request.edits or current is None:
        return _Files.PROJECT
    with suppress(SecretUndecryptable):
        running_files = decrypt_source(state, vault, deployment.stack, current.value.source).files
        if not deployment.updates and request.collect_texts() != running_files:
            return _Files.EDITED
    return _Files.RUNNING


def _find_unedited(state: ClusterState, edit: Deployment) -> Deployment | None:
    """Return the deployment of the project's files from which an edit descends, if the history still has it."""
    wanted_number = edit.rollback_to
    for earlier in reversed(state.list_activated_deployments(edit.stack)):
        # A rollback has the files of its target, and not those of its predecessor.
        if earlier.position >= edit.position or wanted_number not in (0, earlier.number):
            continue
        if not earlier.is_edit:
            return earlier
        wanted_number = earlier.rollback_to
    return None


def _list_differences(old: Mapping[str, ServiceParts], new: Mapping[str, ServiceParts]) -> set[tuple[str, str]]:
    """Return the service's name and the key of each part that differs."""
    differences = set()
    for name in {*old, *new}:
        old_parts = old.get(name, ServiceParts()).flatten()
        new_parts = new.get(name, ServiceParts()).flatten()
        differences |= {(name, key) for key in {*old_parts, *new_parts} if old_parts.get(key) != new_parts.get(key)}
    return differences
