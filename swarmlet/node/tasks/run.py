"""The current run of a task's container, from its start to its exit, with its health checks. Pure."""

from msgspec.structs import replace

from swarmlet.model.observed import Health
from swarmlet.model.spec import HealthCheck, TaskTemplate
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.events import ProbeFinished
from swarmlet.node.tasks.health import (
    HealthTracker,
    ProbeVerdict,
    PublishedPortCheck,
    effective_health_check,
    find_published_port_check,
    list_readiness_checks,
)
from swarmlet.node.tasks.misconfiguration import MisconfigurationDetector


class CurrentRun:
    """The start time, health and readiness of a container's current run."""

    def __init__(self, settings: NodeSettings) -> None:
        self.number = 0
        """Increases with each run, so that late probe results of an earlier run can be ignored."""
        self.started_at = 0.0
        self.health: HealthTracker | None = None
        """None between runs."""
        self.readiness: HealthTracker | None = None
        """The current one of `list_readiness_checks`. None between runs, and for a task without such checks."""
        self._later_readiness_checks: list[HealthCheck] = []
        self.misconfiguration: MisconfigurationDetector | None = None
        """None between runs, and once the run has been ready."""
        self.is_stopping_unhealthy = False
        """The container is being stopped because its health check failed."""
        self.is_stopping_with_host = False
        """The container is being stopped because the host is shutting down."""
        self.is_proven = False
        """Whether the workload has run steadily before, so that a run without a health check is healthy at once."""
        self.is_on_trial = False
        """Whether the task's revision is being rolled out."""
        self._settings = settings

    @property
    def is_ready(self) -> bool:
        """Whether a run is in progress and passes its checks."""
        checks = (check for check in (self.health, self.readiness) if check is not None)
        return self.health is not None and all(check.health is Health.HEALTHY for check in checks)

    @property
    def evidence(self) -> str:
        """Why the run will never become ready, or "" if it still may."""
        return self.misconfiguration.evidence if self.misconfiguration else ""

    def begin(self, template: TaskTemplate | None, image_check: HealthCheck | None, now: float, adopted: bool) -> None:
        """Start tracking a run of the container. An orphaned container has no template and is not probed."""
        self.number += 1
        self.started_at = now
        if template is not None:
            settings = self._settings
            check = effective_health_check(template, settings, image_check)
            self.health = HealthTracker(check, settings, now, self.is_proven, adopted=adopted)
            self.readiness = None
            self._later_readiness_checks = list_readiness_checks(template, settings, check)
            if self.is_on_trial and (port_check := find_published_port_check(template, settings, check)):
                self._later_readiness_checks.append(port_check)
            self._begin_next_readiness_check(now)
            self.misconfiguration = MisconfigurationDetector(template, check, now)

    def _begin_next_readiness_check(self, now: float) -> None:
        if self._later_readiness_checks:
            check = self._later_readiness_checks.pop(0)
            self.readiness = HealthTracker(check, self._settings, now, check_name="readiness check")

    def record_probe(self, tracker: HealthTracker, result: ProbeFinished, now: float) -> None:
        """Record the result of a probe of `health` or `readiness`."""
        tracker.record_probe_result(result.verdict, result.message, now, result.delay_share)
        # The readiness checks are passed one after another. The last one stays in place and keeps running.
        if tracker is self.readiness and tracker.health is Health.HEALTHY:
            self._begin_next_readiness_check(now)

        # Until the run is first ready, its probes also feed the detector that tells a wrong setup from a slow start.
        if self.is_ready:
            self.misconfiguration = None
        if self.misconfiguration is None:
            return
        if tracker is self.health and result.verdict is not ProbeVerdict.INCONCLUSIVE:
            self.misconfiguration.record_health_exit_code(result.exit_code, now)
        if result.sample is None:
            return
        if not isinstance(tracker.check, PublishedPortCheck):
            is_healthy = self.health is not None and self.health.health is Health.HEALTHY
            self.misconfiguration.record_sample(result.sample, now, is_healthy=is_healthy)
        elif self.misconfiguration.excuse_published_port(result.sample, now):
            self.record_probe(tracker, replace(result, verdict=ProbeVerdict.PASSED, sample=None), now)

    def end(self, now: float) -> float:
        """End the run, and return for how many seconds it was healthy."""
        healthy_for_s = self.health.healthy_for_s(now) if self.health else 0.0
        # After a run that lasted long enough, the next run of a task without checks is healthy at once.
        self.is_proven = self.health is not None and now - self.started_at >= self._settings.steady_s
        self.health = None
        self.readiness = None
        self.misconfiguration = None
        self.is_stopping_unhealthy = False
        self.is_stopping_with_host = False
        return healthy_for_s
