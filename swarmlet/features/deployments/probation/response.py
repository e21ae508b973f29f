"""Answer a regression: undo an update if that is safe and loses nothing, and otherwise give a person the ways back.

| the deployment | is |
|---|---|
| an update that has left the shape of the data alone | rolled back |
| an update that nothing has used since its snapshot | restored |
| any other | left running, with an alert |

`undo.automatic` carries out the first two.
"""

from swarmlet.features.deployments.undo import quiescence, rollback
from swarmlet.model.deployments import Deployment, DeploymentStatus, WatchStep
from swarmlet.model.probation import Regression, Symptom
from swarmlet.model.quantities import format_time
from swarmlet.model.rehearsals import DataChange
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.lifecycle import build_status


def awaits_response(deployment: Deployment) -> bool:
    """Return whether a deployment has a regression about which nothing has been decided."""
    regression = deployment.regression
    return deployment.status is DeploymentStatus.HEALTHY and regression is not None and not regression.command


def respond(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the next step for a stack's current deployment that has regressed, or None while the nodes are asked."""
    deployment = stored.value
    regression = deployment.regression
    assert deployment.probation is not None and regression is not None
    target = inputs.state.last_healthy_deployment(deployment)

    if target is not None and _may_undo(inputs, deployment, target):
        # Its tasks must not stop before it is known that no client has reached them.
        if deployment.is_quiescent and quiescence.is_watch_at(deployment, WatchStep.RUNNING):
            return quiescence.build_watch_step(stored, WatchStep.CHECKING, inputs.now)
        if deployment.is_quiescent and quiescence.is_watch_at(deployment, WatchStep.CHECKING):
            return None
        if deployment.is_quiescent or _is_rollback_safe(inputs, deployment, target):
            reason = f"{regression.summary} {regression.log_line}".strip()[:REASON_CHARS_MAX]
            return build_status(
                stored, deployment.with_status(DeploymentStatus.ROLLING_BACK, inputs.now, reason=reason)
            )

    probation = deployment.probation.model_copy(update={"regression": _advise(deployment, regression, target)})
    return stored.build_update(f"deployment {deployment.number} of {deployment.stack}: stays", probation=probation)


def _may_undo(inputs: ReconcileInput, deployment: Deployment, target: Deployment) -> bool:
    """Return whether the cluster may undo a deployment unasked. A person's or a commit's is their own decision."""
    assert deployment.probation is not None
    began_at = deployment.probation.began_at
    was_tried = any(change.status.is_failure and change.at >= began_at for change in deployment.timeline)
    specs = (deployment.services[name] for name in deployment.changed)
    is_wanted = all(spec.rollout.update.failure_action is FailureAction.ROLLBACK for spec in specs)
    # The rehearsal has compared it only with the release just before it.
    is_previous = rollback.list_later_deployments(inputs.state, target) == [deployment]
    return bool(deployment.updates) and is_wanted and is_previous and not was_tried


def _is_rollback_safe(inputs: ReconcileInput, deployment: Deployment, target: Deployment) -> bool:
    if deployment.data_change is not DataChange.NONE:
        return False
    planned = rollback.plan_rollback(inputs.state, inputs.observed, target, inputs.now, is_automatic=True)
    # A database keeps its new image, so a rollback may be unable to undo the update.
    old_images = {spec.template.image for spec in planned.services.values()}
    return old_images != {spec.template.image for spec in deployment.services.values()}


def _advise(deployment: Deployment, regression: Regression, target: Deployment | None) -> Regression:
    """Return a regression with the ways back, their costs, and the command that is the better first choice."""
    stack = deployment.stack
    ways = {}
    if target is not None:
        risks = {
            DataChange.NONE: "keeps all data",
            DataChange.REWRITTEN: "keeps all writes, but the old code is likely to misread the data",
        }
        cost = risks.get(deployment.data_change, "keeps all writes, but the old code may misread the data")
        if deployment.breaks_old_code:
            cost = "keeps all writes, but the old code fails on the data"
        if regression.symptom is Symptom.LATE_DAMAGE:
            cost = "keeps all writes, but repairs nothing"
        ways[f"swarmlet rollback {stack} --to {target.number}"] = cost
    restore = f"swarmlet restore {stack} --before {deployment.number}"
    if deployment.snapshots:
        ways[restore] = f"loses the writes since {format_time(deployment.activated_at, 'minute')}"

    command = next(iter(ways), f"swarmlet history {stack} {deployment.number}")
    if deployment.endangers_old_code and restore in ways:
        command = restore
    advice = " ".join(f"'{way}' {cost}." for way, cost in ways.items()) or "There is no earlier release to return to."
    return regression.model_copy(update={"advice": advice, "command": command})
