"""Describe deployments for API responses."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.service_views import rollout_view
from swarmlet.features.deployments.core.progress import describe_volume_work
from swarmlet.features.deployments.endpoints import DeploymentView
from swarmlet.features.deployments.plan.gate import find_cancel_obstacle
from swarmlet.features.deployments.plan.risk_views import build_risk_views
from swarmlet.model.access import Permission, Principal
from swarmlet.model.deployments import Deployment, DeploymentStatus, find_undone
from swarmlet.model.quantities import format_time
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState
from swarmlet.model.warnings import load_warnings
from swarmlet.workloads.controllers.stacks.deployments import find_blocking_deployment
from swarmlet.workloads.controllers.stacks.outcomes import list_awaited_services


def build_deployment_view(snapshot: ClusterSnapshot, deployment: Deployment, reader: Principal) -> DeploymentView:
    """Build the API representation of a deployment."""
    state = snapshot.state
    current = state.current_deployment(deployment.stack)
    may_inspect = reader.has_permission(Permission.INSPECT, deployment.stack)

    pause = _describe_pause(state, deployment) if deployment.status.is_rolling_out else ""
    progress = pause or describe_volume_work(snapshot.reconcile_input, deployment)
    blocking = find_blocking_deployment(state, deployment.stack)
    if deployment.status is DeploymentStatus.QUEUED and blocking is not None:
        progress = f"waiting for deployment {blocking.number}, which is {blocking.status}"
    elif deployment.rehearsal is not None and deployment.is_in_trial:
        progress = f"on trial with copies of the live requests, until {format_time(deployment.rehearsal.trial_ends_at)}"
    elif deployment.awaits_window(snapshot.now) and deployment.ripe_at > snapshot.now:
        progress = f"waiting for the end of updates.delay, at {format_time(deployment.ripe_at)}"
    elif deployment.awaits_window(snapshot.now):
        progress = f"waiting for the maintenance window {deployment.window}"

    is_current = current is not None and current.value.number == deployment.number
    is_undone = deployment.number in find_undone(state.list_activated_deployments(deployment.stack))
    probation = deployment.probation
    is_judged = probation is not None and (not probation.is_open or (is_current and not deployment.status.is_failure))
    return DeploymentView.from_sources(
        deployment,
        probation_status=probation.status if probation and is_judged else None,
        is_current=is_current,
        is_rollback_target=not is_current and not is_undone and state.has_proven_health(deployment),
        progress=progress,
        can_cancel=not find_cancel_obstacle(state, deployment),
        awaits_resume=bool(pause),
        warnings=load_warnings(deployment.warnings) if may_inspect else [],
        risks=build_risk_views(deployment),
        rehearsal=deployment.rehearsal.report if deployment.rehearsal and may_inspect else None,
        changed=list(deployment.changed),
        images={name: spec.template.image for name, spec in deployment.services.items()},
        snapshots=list(deployment.snapshots),
    )


def _describe_pause(state: ClusterState, deployment: Deployment) -> str:
    """Describe the first rollout that waits for a person without having failed; empty if there is none."""
    for service in list_awaited_services(state, deployment):
        rollout = rollout_view(state, service)
        if rollout is None or not rollout.awaits_resume:
            continue
        # A rollout that waits at a canary step is not in the state "paused".
        if rollout.state != RolloutState.PAUSED:
            situation = f"{rollout.canary_percent} % of its tasks are updated and ready, waiting to be resumed"
        elif state.rollouts[service.id].value.is_paused_manually:
            situation = f"its rollout is paused: {rollout.reason}"
        else:
            continue  # it was paused by a failure
        commands = f"'swarmlet service resume {service.id}' and 'swarmlet rollback {service.id}'"
        return f"{service.spec.name}: {situation}: see {commands}"
    return ""
