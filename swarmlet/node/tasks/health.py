"""Is a running task healthy? Counts probe results and says when the next probe is due. Pure.

Three kinds of task:
- with a health check: probed each `start_interval_s` until the first success, and ever more rarely the longer that
  takes (`START_INTERVAL_S_MAX`), then each `interval_s`; unhealthy after `retries` failures in a row. Failures within
  `start_period_s` never count. Until the first success at most one failure an `interval_s` counts: quick probing finds
  a ready task sooner, it never condemns a slow one sooner than Compose's rules would. Liveness applies: the owner
  restarts it when it becomes unhealthy.
- with TCP ports or an ingress and no health check: healthy once the first port has accepted a connection, for good.
- with neither: healthy once it has run for `steady_s`, so that one which ends as soon as it starts never is. What
  has proven itself (its last run lasted so long, or it was met running) is healthy at once.

A command that passes before Docker would have run it first makes its task healthy, but *early*: many say yes too soon
(`rabbitmq-diagnostics ping`, `pg_isready` during `initdb`), and their files work only because nobody asks so soon. It
runs again when Docker would run it, and what depends on the task waits for that (decision record 0144).

A probe that could not be carried out (the engine was away) says nothing about the task and counts for nothing.
"""

from enum import StrEnum
from itertools import chain

from swarmlet.model.observed import Health
from swarmlet.model.spec import START_INTERVAL_S, CommandProbe, HealthCheck, TaskTemplate, TcpProbe
from swarmlet.node.settings import NodeSettings

START_INTERVAL_S_MAX = 5.0
"""Compose's default. Probing starts more often than that, to find a quick task ready soon, and slows down to it: many
probes of a slow one would take its host's processors from it."""
_SLOWDOWN = 10
"""Of the time that a task has been starting, the next probe waits for a tenth."""


class ProbeVerdict(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    INCONCLUSIVE = "inconclusive"


class ImpliedCheck(HealthCheck):
    """That a task with ports and without a health check accepts connections."""


def check_of(
    template: TaskTemplate, settings: NodeSettings, image_check: HealthCheck | None = None
) -> HealthCheck | None:
    """What a task is probed by; `image_check`: its image's own, which counts where the template has none."""
    check = template.health_check or template.image_health_check.applied_to(image_check)
    published = (port.target for port in template.ports if port.protocol == "tcp")
    accepting = next(chain(published, template.ingress_ports), None)
    if check is None and accepting is not None:
        return ImpliedCheck(probe=TcpProbe(port=accepting), timeout_s=settings.readiness_timeout_s)
    return check


def _first_probe_s(check: HealthCheck) -> float:
    """When Docker runs a check for the first time, after its container's start."""
    if check.start_interval_s != START_INTERVAL_S:  # its author has said how soon it may be asked
        return min(check.start_interval_s, check.interval_s)
    return min(START_INTERVAL_S_MAX, check.interval_s) if check.start_period_s else check.interval_s


class HealthTracker:
    """The health of one run of a task's container, from its start (or adoption) to its end.

    Its readiness, too, where a task has a probe for that (`called` is for messages): the same counting, and nobody
    restarts it for that. `adopted`: the run began before `now`, nobody knows when.
    """

    def __init__(
        self,
        check: HealthCheck | None,
        settings: NodeSettings,
        now: float,
        proven: bool = False,
        called: str = "health check",
        adopted: bool = False,
    ) -> None:
        self.check = check
        self._called = called
        self.probe_at: float | None = None
        """When the next probe is due; None while one is out, or when none will be."""
        self.steady_at: float | None = None
        """When a run that nothing probes has lasted long enough; None once it has, and where probes decide."""
        self.health = Health.UNKNOWN
        self.message = ""
        self.healthy_since: float | None = None
        self.is_early = False
        """Its command has passed, but only before Docker would have run it."""
        self._settings = settings
        self._attempts = 0
        self._failures = 0
        self._ever_passed = False
        self._began_at = self._count_from = self._early_until = now
        if check is not None:
            self._begin(check, now)
            if isinstance(check.probe, CommandProbe) and not adopted:
                self._early_until += _first_probe_s(check)
        elif proven or adopted:
            self._passed(now)
        else:
            self.steady_at = now + settings.steady_s
            self.message = f"waiting for it to have run for {settings.steady_s:g} s"

    def _begin(self, check: HealthCheck, now: float) -> None:
        self.probe_at = now
        if isinstance(check, ImpliedCheck):
            assert isinstance(check.probe, TcpProbe)
            self.message = f"waiting for port {check.probe.port} to accept connections"
        else:
            self.message = f"waiting for its {self._called} to succeed"
            self._count_from = now + max(check.start_period_s, check.interval_s)

    def stood_the_trial(self, now: float) -> None:
        assert self.steady_at is not None and now >= self.steady_at
        self.steady_at = None
        self._passed(now)

    def healthy_for_s(self, now: float) -> float:
        return 0.0 if self.healthy_since is None else now - self.healthy_since

    def answered(self, verdict: ProbeVerdict, message: str, now: float) -> None:
        assert self.check is not None
        self._attempts += 1
        match verdict:
            case ProbeVerdict.PASSED:
                self._passed(now)
            case ProbeVerdict.FAILED:
                self._failed(self.check, message, now)
            case ProbeVerdict.INCONCLUSIVE if self.health is not Health.HEALTHY:
                self.message = f"its {self._called} can't be made: {message}"
        self.probe_at = self._next_probe_at(self.check, now)

    def _passed(self, now: float) -> None:
        self._failures = 0
        self._ever_passed = True
        self.is_early = now < self._early_until
        self.message = ""
        if self.health is not Health.HEALTHY:
            self.health = Health.HEALTHY
            self.healthy_since = now

    def _failed(self, check: HealthCheck, message: str, now: float) -> None:
        if isinstance(check, ImpliedCheck):
            return
        if self._counts(check, now):
            self._failures += 1
        if self._failures >= check.retries:
            self.health = Health.UNHEALTHY
            self.healthy_since = None
            self.message = f"{self._called} failed {self._failures} times in a row: {message}"
        else:
            self.message = f"{self._called} failed: {message}"

    def _counts(self, check: HealthCheck, now: float) -> bool:
        if self._ever_passed:
            return True
        if now < self._count_from:
            return False
        self._count_from = now + check.interval_s
        return True

    def _next_probe_at(self, check: HealthCheck, now: float) -> float | None:
        if isinstance(check, ImpliedCheck):
            return None if self._ever_passed else now + self._settings.readiness.delay_s(self._attempts)
        if self._ever_passed:
            return self._early_until if now < self._early_until else now + check.interval_s
        slowed_down = min((now - self._began_at) / _SLOWDOWN, START_INTERVAL_S_MAX)
        return now + min(max(check.start_interval_s, slowed_down), check.interval_s)
