"""The current run of a task's container, from its start to its exit, with its health checks. Pure."""

from swarmlet.model.observed import Health
from swarmlet.model.spec import HealthCheck, TaskTemplate
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.health import HealthTracker, effective_health_check


class CurrentRun:
    """The start time, health and readiness of a container's current run."""

    def __init__(self, settings: NodeSettings) -> None:
        self.number = 0
        """Increases with each run, so that late probe results of an earlier run can be ignored."""
        self.started_at = 0.0
        self.health: HealthTracker | None = None
        """None between runs."""
        self.readiness: HealthTracker | None = None
        """None between runs, and for a task without a readiness probe."""
        self.is_stopping_unhealthy = False
        """The container is being stopped because its health check failed."""
        self.is_stopping_with_host = False
        """The container is being stopped because the host is shutting down."""
        self.is_proven = False
        """Whether the workload has run steadily before, so that a run without a health check is healthy at once."""
        self._settings = settings

    @property
    def is_ready(self) -> bool:
        """Whether a run is in progress and passes its checks."""
        checks = (check for check in (self.health, self.readiness) if check is not None)
        return self.health is not None and all(check.health is Health.HEALTHY for check in checks)

    def begin(self, template: TaskTemplate | None, image_check: HealthCheck | None, now: float, adopted: bool) -> None:
        """Start tracking a run of the container. An orphaned container has no template and is not probed."""
        self.number += 1
        self.started_at = now
        if template is not None:
            settings = self._settings
            readiness = template.readiness
            check = effective_health_check(template, settings, image_check)
            self.health = HealthTracker(check, settings, now, self.is_proven, adopted=adopted)
            self.readiness = (
                HealthTracker(readiness, settings, now, check_name="readiness check") if readiness else None
            )

    def end(self, now: float) -> float:
        """End the run, and return for how many seconds it was healthy."""
        healthy_for_s = self.health.healthy_for_s(now) if self.health else 0.0
        self.is_proven = self.health is not None and now - self.started_at >= self._settings.steady_s
        self.health = None
        self.readiness = None
        self.is_stopping_unhealthy = False
        self.is_stopping_with_host = False
        return healthy_for_s
