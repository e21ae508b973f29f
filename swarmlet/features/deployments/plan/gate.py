"""The one gate between a request and production: the next step of a planned deployment, and its approval.

Invariants:
- A deployment is activated only if each risk that its latest plan has found is approved for that same deployment.
- Neither a commit nor a coding agent approves its own deployment.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto

from msgspec import Struct

from swarmlet.features.deployments.plan.core import Plan
from swarmlet.model.access import Principal, strip_claim
from swarmlet.model.deployments import (
    Approval,
    Deployment,
    DeploymentStatus,
    Risk,
    RiskKind,
    list_found_risks,
)
from swarmlet.model.git import GIT_PRINCIPAL_PREFIX
from swarmlet.model.rehearsals import DataChange, RehearsalOutcome
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.stacks.lifecycle import build_end, prune_attempts
from swarmlet.workloads.controllers.stacks.snapshot_scope import list_uncovered_data

WAITING_MAX = 10
"""How many deployments of a stack may be building, queued, rehearsing or held at once."""
WARNINGS_MAX = 50
"""How many warnings a deployment's record keeps."""


class Passage(Enum):
    """What becomes of a planned deployment."""

    IS_ACTIVATED = auto()
    ENDS_UNCHANGED = auto()
    """The stack already has its services."""
    JOINS_CURRENT = auto()
    """The same, but it has no record, and gets none. The current deployment answers for it."""
    BEGINS_TO_WAIT = auto()
    """It is queued, rehearsed or held after its first plan, so its request is stored."""
    KEEPS_WAITING = auto()
    ENDS_AFTER_REHEARSAL = auto()

    @property
    def applies_changes(self) -> bool:
        """Whether the plan's changes are committed, if it has any."""
        return self in (Passage.IS_ACTIVATED, Passage.ENDS_UNCHANGED, Passage.JOINS_CURRENT)


class Ruling(Struct, frozen=True):
    """The gate's answer to a plan."""

    passage: Passage
    deployment: Deployment
    """The record with its next status, and with the plan's risks and warnings."""
    stored: Versioned[Deployment] | None
    """The record that it replaces, if it has one."""


def rule(plan: Plan, stored: Versioned[Deployment] | None, warnings: Sequence[str] = ()) -> Ruling:
    """Return what becomes of a planned deployment. `stored` is its record, and `warnings` are added to that."""
    now = plan.before.now
    recorded_warnings = tuple(warning[:REASON_CHARS_MAX] for warning in warnings[:WARNINGS_MAX])
    deployment = with_risks(plan.request.deployment, plan.risks, plan.request.accepted_risks, now)
    if _can_be_undone_by_restore(plan):
        risks = tuple(risk for risk in deployment.risks if risk.kind is not RiskKind.UNSAFE_ROLLBACK)
        deployment = deployment.model_copy(update={"risks": risks})
    deployment = deployment.model_copy(update={"warnings": recorded_warnings})

    # A deploy that activates nothing need not wait for a snapshot, unless it has to be cloned.
    is_blocked = plan.is_blocked and (plan.activated is not None or deployment.rehearsal is not None)
    wait = choose_wait(deployment, is_blocked=is_blocked)
    if wait is not None and wait.is_outcome:
        # The registry need not keep its images any longer.
        return Ruling(Passage.ENDS_AFTER_REHEARSAL, deployment.with_status(wait, now, reserved_images=()), stored)
    if wait is not None:
        was_planned_before = stored is not None and stored.value.status is not DeploymentStatus.BUILDING
        passage = Passage.KEEPS_WAITING if was_planned_before else Passage.BEGINS_TO_WAIT
        return Ruling(passage, deployment.with_status(wait, now), stored)

    if plan.activated is not None:
        findings = {"warnings": recorded_warnings, "risks": deployment.risks, "approvals": deployment.approvals}
        return Ruling(Passage.IS_ACTIVATED, plan.activated.model_copy(update=findings), stored)
    if stored is None:
        return Ruling(Passage.JOINS_CURRENT, deployment, None)
    unchanged = deployment.with_status(DeploymentStatus.UNCHANGED, now, reserved_images=())
    return Ruling(Passage.ENDS_UNCHANGED, unchanged, stored)


def build_opening(state: ClusterState, deployment: Deployment) -> Transaction:
    """Return the transaction that stores a new deployment without activating it. Raises `AdmissionError`."""
    history = state.deployments.get(deployment.stack, {})
    if sum(stored.value.status.is_waiting for stored in history.values()) >= WAITING_MAX:
        raise refuse(deployment, f"cannot begin while {WAITING_MAX} others are waiting: see 'swarmlet history'")
    steps = [build_write(deployment, None), *prune_attempts(state, deployment.stack)]
    return merge_all(steps, f"deployment {deployment.number} of {deployment.stack}: {deployment.status}")


def with_risks(
    deployment: Deployment, planned_risks: Sequence[Risk], accepted_ids: Collection[str], now: float
) -> Deployment:
    """Return a deployment with the risks of its latest plan and of its rehearsal.

    Args:
        accepted_ids: The risks that its author has accepted in the request. They count once they are found.
    """
    # The plan also has the findings of other rehearsals of this release. Its own report is the closer description.
    risks = list({risk.id: risk for risk in (*planned_risks, *_list_rehearsal_risks(deployment))}.values())
    # An approval counts for the risk as it was described. One that has grown meanwhile needs a new approval.
    earlier_texts = {risk.id: risk.text for risk in deployment.risks}
    unchanged_ids = {risk.id for risk in risks if earlier_texts.get(risk.id) == risk.text}
    approvals = tuple(approval for approval in deployment.approvals if approval.risk in unchanged_ids)
    deployment = deployment.model_copy(update={"risks": tuple(risks), "approvals": approvals})

    # Only a user can accept risks in the request itself. A Git commit or a coding agent needs a separate approval.
    if not deployment.origin.is_user:
        return deployment
    accepted = [risk.id for risk in deployment.unapproved_risks if risk.id in accepted_ids]
    return _with_approvals(deployment, accepted, deployment.author, now)


def choose_wait(deployment: Deployment, *, is_blocked: bool) -> DeploymentStatus | None:
    """Return the status in which a planned deployment must wait or end, or None if it may be activated now.

    Args:
        is_blocked: Whether a snapshot or a restore of its stack is in progress.
    """
    if is_blocked:
        return DeploymentStatus.QUEUED
    if deployment.rehearsal is not None and deployment.rehearsal.report is None:
        return DeploymentStatus.REHEARSING
    if deployment.is_only_rehearsal:
        is_incomplete = any(risk.kind is RiskKind.NOT_REHEARSED for risk in deployment.risks)
        return DeploymentStatus.NOT_REHEARSED if is_incomplete else DeploymentStatus.REHEARSED
    if deployment.unapproved_risks:
        return DeploymentStatus.HELD
    return None


def build_approval(
    stored: Versioned[Deployment], risk_ids: Collection[str], approver: Principal, now: float
) -> Transaction:
    """Return the transaction that approves risks. With the last one, the leader plans the deployment again.

    Raises `AdmissionError`.
    """
    deployment = stored.value
    is_own_deployment = not deployment.origin.is_user and strip_claim(approver.name) == strip_claim(deployment.author)
    if is_own_deployment or approver.name.startswith(GIT_PRINCIPAL_PREFIX):
        raise refuse(deployment, f"needs the approval of a person, not of {approver.name}")
    if set(risk_ids) <= {approval.risk for approval in deployment.approvals}:
        return Transaction((), ())  # the request was repeated
    if deployment.status is not DeploymentStatus.HELD:
        raise refuse(deployment, f"is not held, but {deployment.status}")
    own_ids = [risk.id for risk in deployment.risks]
    if unknown_ids := sorted(set(risk_ids).difference(own_ids)):
        why = f"does not have the risk {unknown_ids[0]}: choose from {', '.join(own_ids)}"
        raise refuse(deployment, why, RefusalKind.INVALID)

    new_ids = [risk.id for risk in deployment.unapproved_risks if risk.id in risk_ids]
    approved = _with_approvals(deployment, new_ids, approver.name, now)
    if not approved.unapproved_risks:
        approved = approved.with_status(DeploymentStatus.QUEUED, now)
    return build_write(
        approved, stored, f"deployment {approved.number} of {approved.stack}: approve {', '.join(new_ids)}"
    )


def build_cancellation(state: ClusterState, stored: Versioned[Deployment], author: str, now: float) -> Transaction:
    """Return the transaction that drops a waiting deployment, or rolls back one that has begun.

    Raises `AdmissionError`.
    """
    deployment = stored.value
    status = deployment.status
    reason = f"{author} has cancelled it"

    if status in (DeploymentStatus.CANCELLED, DeploymentStatus.ROLLING_BACK):
        return Transaction((), ())  # it is already cancelled or being undone
    if obstacle := find_cancel_obstacle(state, deployment):
        raise refuse(deployment, obstacle)
    # Until its activation, a deployment has not changed the stack's services, so there is nothing to roll back.
    if not deployment.is_activated:
        return build_end(state, stored, DeploymentStatus.CANCELLED, now, reason)

    # The leader rolls back a deployment that has this status. Until it has started, the snapshots are unfinished,
    # and must not be offered for a restore.
    snapshots = deployment.snapshots if deployment.has_started else {}
    cancelled = deployment.with_status(
        DeploymentStatus.ROLLING_BACK, now, reason=reason, snapshots=snapshots, operations=()
    )
    return build_write(cancelled, stored, f"deployment {deployment.number} of {deployment.stack}: cancelled")


def find_cancel_obstacle(state: ClusterState, deployment: Deployment) -> str:
    """Return why a deployment cannot be cancelled, as a clause that follows its name, or "" if it can."""
    status = deployment.status
    if status.is_waiting or status is DeploymentStatus.RESTORING:
        return ""
    if status.is_outcome or status is DeploymentStatus.ROLLING_BACK:
        return f"has ended ({status}): 'swarmlet rollback {deployment.stack}' goes back"
    if deployment.is_rollback:
        return "is a rollback, which cannot be cancelled: deploy the stack instead"
    if deployment.has_started and state.last_healthy_deployment(deployment) is None:
        return f"has no healthy deployment to return to: 'swarmlet stop {deployment.stack}' stops its services"
    return ""


def refuse(deployment: Deployment, why: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    """Return the error for a request about a deployment. `why` follows its name."""
    message = f"deployment {deployment.number} of {deployment.stack} {why}"
    return AdmissionError(AdmissionRefusal("deployment", deployment.key, message, kind))


def _can_be_undone_by_restore(plan: Plan) -> bool:
    """Return whether a plan is that of an update whose snapshot has all that it changes, and that gets a probation.

    That the old code cannot run on the new data is then no harm. It only decides how the update is undone.
    """
    deployment = plan.request.deployment
    report = deployment.binding_report
    if not deployment.updates or report is None or report.data_change is DataChange.UNKNOWN:
        return False
    has_snapshot = plan.activated is not None and bool(plan.activated.snapshots)
    return has_snapshot and not list_uncovered_data(plan.request.after, deployment.stack)


def _with_approvals(deployment: Deployment, risk_ids: Sequence[str], author: str, now: float) -> Deployment:
    approvals = [Approval(risk=id_, author=author, at=now) for id_ in risk_ids]
    return deployment.model_copy(update={"approvals": (*deployment.approvals, *approvals)})


def _list_rehearsal_risks(deployment: Deployment) -> list[Risk]:
    """Return one risk for each kind of harm that a deployment's rehearsal has found, or could not rule out."""
    report = deployment.binding_report
    if report is None:
        return []
    risks = list_found_risks(deployment.stack, report)
    if report.outcome is RehearsalOutcome.NOT_REHEARSED:
        risk = Risk(kind=RiskKind.NOT_REHEARSED, subject=deployment.stack, text=report.summary)
        # The end of the rehearsal has recorded this risk already if it awaits data.
        risks.insert(0, next((recorded for recorded in deployment.risks if recorded.id == risk.id), risk))
    return risks
