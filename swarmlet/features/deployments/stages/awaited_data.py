"""Let a deployment that is held for unavailable data go on when the data is back, without a person.

A risk names that data in `awaited_volumes`, and only such a risk promises to end by itself. A snapshot's risk ends with
a new plan. A rehearsal's ends with a new rehearsal, since the deployment must not lose the test that it was given.
"""

from swarmlet.model.deployments import Deployment, DeploymentStatus, Risk, RiskKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.rehearsals import RehearsalOutcome
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, is_missing

REHEARSAL_ATTEMPTS_MAX = 3
"""How often a rehearsal begins. A change of leader takes an attempt, as does the loss of its data."""


def await_rehearsal_data(inputs: ReconcileInput, deployment: Deployment) -> Deployment:
    """Return a deployment whose rehearsal has just ended, with the promise to repeat that if it lacked its data."""
    rehearsal = deployment.rehearsal
    report = deployment.binding_report
    if rehearsal is None or report is None or report.outcome is not RehearsalOutcome.NOT_REHEARSED:
        return deployment
    if deployment.is_only_rehearsal or rehearsal.attempts >= REHEARSAL_ATTEMPTS_MAX:
        return deployment

    usage = VolumeUsage(inputs.state)
    mounted_volumes = filter(usage.services_of, inputs.state.volumes_of_stack(deployment.stack))
    names = sorted(volume.name for volume in mounted_volumes if _is_out_of_reach(inputs, volume))
    if not names:
        return deployment
    text = f"The data of {format_name_list(names)} is not available. The rehearsal is repeated when the data is back."
    risk = Risk(kind=RiskKind.NOT_REHEARSED, subject=deployment.stack, text=text, awaited_volumes=tuple(names))

    # The obstacle's own remedy is for a person, who now need not act.
    explained_report = report.model_copy(update={"summary": text, "diagnosis": (report.summary, *report.diagnosis)})
    explained = rehearsal.model_copy(update={"report": explained_report})
    return deployment.model_copy(update={"rehearsal": explained, "risks": (*deployment.risks, risk)})


def has_data_returned(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether a deployment is held for data that is available again."""
    names: list[str] = []
    for risk in deployment.unapproved_risks:
        names += risk.awaited_volumes
    volumes = [inputs.state.volumes[name].value for name in names if name in inputs.state.volumes]
    return bool(names) and not any(_is_out_of_reach(inputs, volume) for volume in volumes)


def resume_deployment(deployment: Deployment, now: float) -> Deployment:
    """Return a held deployment whose data has returned, queued for a new plan and any rehearsal that it awaits."""
    queued = deployment.with_status(DeploymentStatus.QUEUED, now)
    awaiting_kinds = {risk.kind for risk in deployment.unapproved_risks if risk.awaited_volumes}
    if deployment.rehearsal is None or RiskKind.NOT_REHEARSED not in awaiting_kinds:
        return queued
    rehearsal = deployment.rehearsal.model_copy(update={"report": None})
    risks = tuple(risk for risk in deployment.risks if risk.kind is not RiskKind.NOT_REHEARSED)
    return queued.model_copy(update={"rehearsal": rehearsal, "risks": risks})


def _is_out_of_reach(inputs: ReconcileInput, volume: Volume) -> bool:
    # A node stops responding some seconds before it is recorded as down, and cannot be cloned from then on.
    return volume.is_provisioned and (not is_available(inputs, volume.node) or is_missing(inputs, volume))
