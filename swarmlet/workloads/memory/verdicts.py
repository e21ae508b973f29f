"""Remember what rehearsals and restores have shown of releases, and find it again when one is deployed.

Invariants:
- A verdict gives way only to a later, complete rehearsal of exactly the same change of a service. A release that passes
  with a migration switched off says nothing about one that has it switched on.
- An approval counts for one deployment, so a verdict outlasts it. That a release was undone is forgotten once someone
  has chosen to deploy it again, or has reverted the restore.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

from swarmlet.cluster.pki.vault import Vault
from swarmlet.model.deployments import Deployment, Risk, RiskKind, list_found_risks
from swarmlet.model.quantities import format_name_list
from swarmlet.model.rehearsals import RehearsalOutcome
from swarmlet.model.stack_memory import RememberedRehearsal, ServiceChange, StackMemory, UndoneRelease
from swarmlet.model.state import ClusterState
from swarmlet.workloads.memory.changes import (
    ReleaseChanges,
    compare_services,
    describe_services,
    is_same_change,
    keep_code,
    list_repeated_services,
)


def remember_rehearsal(memory: StackMemory, deployment: Deployment, changes: ReleaseChanges) -> StackMemory:
    """Return a memory with the verdict of a deployment's rehearsal, in place of earlier ones of that release."""
    report = deployment.binding_report
    assert report is not None
    risks = list_found_risks(deployment.stack, report)
    if report.outcome is RehearsalOutcome.FAILED:
        risks.insert(0, Risk(kind=RiskKind.FAILED_REHEARSAL, subject=deployment.stack, text=report.summary))
    verdict = RememberedRehearsal(
        deployment=deployment.number,
        at=deployment.created_at,
        changes=changes.telling,
        risks=tuple(risks),
        is_complete=report.outcome is not RehearsalOutcome.NOT_REHEARSED,
    )
    earlier_verdicts = [earlier for earlier in memory.rehearsals if _list_unsettled(earlier.changes, verdict)]

    # A pass is kept only while it has an earlier verdict to overrule. Passes would otherwise push out the findings.
    verdicts: list[RememberedRehearsal] = []
    for candidate in (*earlier_verdicts, verdict):
        harmful_verdicts = [earlier for earlier in verdicts if earlier.risks]
        overrules = any(list_repeated_services(earlier.changes, candidate.changes) for earlier in harmful_verdicts)
        if candidate.changes and (candidate.risks or (candidate.is_complete and overrules)):
            verdicts.append(candidate)
    return memory.model_copy(update={"rehearsals": tuple(verdicts)})


def recall_rehearsals(
    verdicts: Sequence[RememberedRehearsal], deployment: Deployment, changes: ReleaseChanges
) -> list[Risk]:
    """Return the risks that the rehearsals of other deployments have found in a release, the newest of each kind."""
    risks: dict[RiskKind, Risk] = {}
    planned = list(changes.complete)
    for verdict in reversed(verdicts):
        is_own = (verdict.deployment, verdict.at) == (deployment.number, deployment.created_at)
        names = list_repeated_services(verdict.changes, planned)
        if names and not is_own:
            origin = f"The rehearsal of deployment {verdict.deployment} has tried this {format_name_list(names)}."
            for risk in verdict.risks:
                text = f"{origin} {risk.text} A new rehearsal replaces that verdict"
                risks.setdefault(risk.kind, risk.model_copy(update={"text": text}))
        settled = set(changes.telling).difference(_list_unsettled(changes.telling, verdict))
        settled_names = {change.service for change in settled}
        planned = [change for change in planned if change.service not in settled_names]
    return list(risks.values())


def list_undone_releases(state: ClusterState, vault: Vault, restore: Deployment) -> list[UndoneRelease]:
    """Return the releases in the history that a restore undoes. It need not be activated yet."""
    stack = restore.stack
    target = state.deployments.get(stack, {}).get(restore.rollback_to)
    restored = describe_services(state, vault, stack, restore.services)
    releases = []
    for deployment in state.list_activated_deployments(stack):
        # The deployment that ran on the restored data may have left the history.
        is_later = deployment.position > target.value.position if target else deployment.applied_at > restore.data_at
        if not is_later or not deployment.has_started or deployment.is_rollback:
            continue
        services = describe_services(state, vault, stack, deployment.services)
        if changes := compare_services(restored, services, deployment.commit).telling:
            releases.append(
                UndoneRelease(
                    deployment=deployment.number, restore=restore.number, author=restore.author, changes=changes
                )
            )
    return releases


def remember_restore(state: ClusterState, vault: Vault, memory: StackMemory, restore: Deployment) -> StackMemory:
    """Return a memory with the releases that someone's restore undoes."""
    earlier = [release for release in memory.undone if not _returns_to(state, restore, release)]
    added = {release.changes: release for release in list_undone_releases(state, vault, restore)}
    # A release that was undone before keeps that entry, so that it is still held if this restore is reverted.
    for release in earlier:
        added.pop(release.changes, None)
    return memory.model_copy(update={"undone": (*earlier, *added.values())})


def remember_regression(state: ClusterState, vault: Vault, memory: StackMemory, update: Deployment) -> StackMemory:
    """Return a memory with an update that has regressed in production, so that it does not return once it is undone."""
    target = state.last_healthy_deployment(update)
    if target is None:
        return memory
    old = describe_services(state, vault, update.stack, target.services)
    changes = compare_services(old, describe_services(state, vault, update.stack, update.services), "").telling
    if not changes or any(release.changes == changes for release in memory.undone):
        return memory
    release = UndoneRelease(deployment=update.number, restore=0, author="", changes=changes)
    return memory.model_copy(update={"undone": (*memory.undone, release)})


def recall_undone(memory: StackMemory, changes: ReleaseChanges, stored: Mapping[str, Sequence[str]]) -> Iterator[Risk]:
    """Yield a risk if a release repeats one that a restore has undone, or an update that has regressed.

    `stored` has the stored variables that give each service another value. A restore leaves those as they are.
    """
    for release in reversed(memory.undone):
        if names := list_repeated_services(release.changes, changes.complete):
            variables = sorted(set(chain.from_iterable(stored.get(name, ()) for name in names)))
            remedy = "Deploy a fix instead, or try it first with 'swarmlet deploy --rehearse'"
            if variables:
                assignments = " ".join(f"{variable}=VALUE" for variable in variables)
                remedy = (
                    f"The restore has not changed the stored {format_name_list(variables)}. Set the earlier or a "
                    f"corrected value with 'swarmlet env set --stack {memory.stack} {assignments}', and deploy again"
                )
            text = (
                f"This brings back the {format_name_list(names)} of deployment {release.deployment}, which "
                f"{release.author} has undone with a restore (deployment {release.restore}). It may damage the data "
                f"again. {remedy}"
            )
            if not release.restore:
                text = (
                    f"This brings back the {format_name_list(names)} of deployment {release.deployment}, which has "
                    "regressed in production. Wait for a later version, unless the cause has been removed"
                )
            yield Risk(kind=RiskKind.REPEATS_UNDONE, subject=memory.stack, text=text)
            return


def remember_activation(memory: StackMemory, changes: ReleaseChanges) -> StackMemory:
    """Return a memory after someone has accepted the risks of a release."""
    undone = [release for release in memory.undone if not _is_repeated_wholly(release.changes, changes)]
    verdicts = []
    for verdict in memory.rehearsals:
        # The variables that came with a release stay and change again, long after its migration has run.
        is_deployed = _is_repeated_wholly(verdict.changes, changes)
        verdicts.append(verdict.model_copy(update={"changes": keep_code(verdict.changes)}) if is_deployed else verdict)
    return memory.model_copy(update={"undone": tuple(undone), "rehearsals": tuple(verdicts)})


def _returns_to(state: ClusterState, restore: Deployment, release: UndoneRelease) -> bool:
    """Return whether a restore brings back data from the time between a release and its undoing."""
    history = state.deployments.get(restore.stack, {})
    target = history.get(restore.rollback_to)
    undoing = history.get(release.restore)
    if target is None or undoing is None:
        return release.deployment == restore.rollback_to
    released = history.get(release.deployment)
    has_run = released.value.position <= target.value.position if released else release.deployment < restore.rollback_to
    return has_run and target.value.position < undoing.value.position


def _is_repeated_wholly(remembered: Sequence[ServiceChange], changes: ReleaseChanges) -> bool:
    return all(list_repeated_services([change], changes.complete) for change in remembered)


def _list_unsettled(changes: Sequence[ServiceChange], verdict: RememberedRehearsal) -> list[ServiceChange]:
    """Return the changes on which a verdict is not the last word."""
    unsettled = list(changes)
    for tried in verdict.changes if verdict.is_complete else ():
        unsettled = [change for change in unsettled if not is_same_change(change, tried)]
    return unsettled
