"""When a service without a ready task counts as *down*. The API's views and the alerts share these rules."""

from swarmlet.model.objects import Service
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import RolloutState
from swarmlet.model.state import ClusterState

START_GAP_S = 30.0
"""How long a new task may take to become ready before its service is down, in addition to its start period."""


def is_meant_to_serve(service: Service) -> bool:
    """Return whether a service's tasks should stay ready, unlike those of a job or a stopped or held service."""
    runs_to_completion = service.spec.job is not None or is_init_service(service.spec)
    return not (runs_to_completion or service.is_stopped or service.hold)


def has_served(state: ClusterState, service: Service) -> bool:
    """Return whether a rollout of the service has ever succeeded. Until then, a slow start is no outage."""
    rollout = state.rollouts.get(service.id)
    if rollout is not None and rollout.value.state is RolloutState.DONE:
        return True
    return state.last_healthy_revision(service.id, service.revision) is not None


def tolerated_start_s(service: Service) -> float:
    """Return how long a service may have no ready task while a new one starts, as in a stop-first update."""
    return START_GAP_S + declared_start_s(service)


def declared_start_s(service: Service) -> float:
    """Return the longest start period of a service's health check and readiness probe."""
    template = service.spec.template
    checks = (template.health_check, template.readiness)
    return max((check.start_period_s for check in checks if check), default=0.0)
