"""Track a running task's health from probe results and schedule its next probe. No I/O.

- With a health check: probe every `start_interval_s`, slowing down to `START_INTERVAL_S_MAX`, until the first success,
  then every `interval_s`. The task is unhealthy after `retries` consecutive failures. Failures within
  `start_period_s` never count. Before the first success at most one failure per `interval_s` counts, so fast probing
  never fails a slow task sooner than Compose would. An unhealthy run is restarted only if it has been healthy.
- With TCP ports or an ingress but no health check: permanently healthy once the first port accepts a connection.
- With neither: healthy after running for `steady_s`, so a task that exits at once never is. A task whose previous run
  lasted that long, or that was adopted while running, is healthy immediately.

A command that passes before Docker would first have run it makes the task healthy but *early*. Many checks pass too
soon (`rabbitmq-diagnostics ping`, `pg_isready` during `initdb`), and Compose files rely on Docker's delay. The command
runs again at Docker's time, and dependent tasks wait for that.

A probe that could not run, for example during an engine outage, does not count. Nor does the time for which a busy node
keeps a temporary clone waiting.
"""

from enum import StrEnum
from itertools import chain

from swarmlet.model.observed import Health
from swarmlet.model.spec import START_INTERVAL_S, CommandProbe, HealthCheck, TaskTemplate, TcpProbe
from swarmlet.node.settings import NodeSettings

START_INTERVAL_S_MAX = 5.0
"""The longest interval between probes of a starting task, which is Docker's default start interval.

Our own default, `START_INTERVAL_S`, is shorter, to detect quick tasks early. Probing then slows down to this interval,
so that it does not take CPU from slow tasks.
"""
_START_INTERVAL_DIVISOR = 10
"""The next probe waits for a tenth of the time that the task has been starting."""


class ProbeVerdict(StrEnum):
    """The outcome of one probe."""

    PASSED = "passed"
    FAILED = "failed"
    INCONCLUSIVE = "inconclusive"


class ImplicitTcpCheck(HealthCheck):
    """A wait for a port to open: that of a route, or the first port of a task without a health check."""


class PublishedPortCheck(ImplicitTcpCheck):
    """A wait for the first published port of a new release that passes its health check.

    The port may be unused, so the wait also ends if the task is not found elsewhere (`misconfiguration`).
    """


def effective_health_check(
    template: TaskTemplate, settings: NodeSettings, image_check: HealthCheck | None = None
) -> HealthCheck | None:
    """Return a task's health check: the template's, else the image's, else a TCP check of its first port."""
    check = template.health_check or template.image_health_check.apply_overrides(image_check)
    tcp_ports = (port.target for port in template.ports if port.protocol == "tcp")
    first_port = next(chain(tcp_ports, template.ingress_ports), None)
    if check is None and first_port is not None:
        return ImplicitTcpCheck(probe=TcpProbe(port=first_port), timeout_s=settings.readiness_timeout_s)
    return check


def list_readiness_checks(
    template: TaskTemplate, settings: NodeSettings, health_check: HealthCheck | None
) -> list[HealthCheck]:
    """Return the checks that a task must pass in turn to become ready: its routes' ports, then its readiness probe.

    A health check that runs inside the container does not show that a route can reach the task.
    """
    probed_ports = set()
    for check in (health_check, template.readiness):
        if check is not None and not isinstance(check.probe, CommandProbe):
            probed_ports.add(check.probe.port)

    checks: list[HealthCheck] = []
    for port in template.ingress_ports:
        if port not in probed_ports:
            checks.append(ImplicitTcpCheck(probe=TcpProbe(port=port), timeout_s=settings.readiness_timeout_s))
    if template.readiness is not None:
        checks.append(template.readiness)
    return checks


def find_published_port_check(
    template: TaskTemplate, settings: NodeSettings, health_check: HealthCheck | None
) -> PublishedPortCheck | None:
    """Return the check for a task that is reached by published ports, if only a command inside it is probed."""
    is_probed_inside = health_check is not None and isinstance(health_check.probe, CommandProbe)
    # A pod's port may be served by a member that starts only after this one is healthy.
    if not is_probed_inside or template.ingress_ports or template.readiness or template.pod:
        return None
    first_port = next((port.target for port in template.ports if port.protocol == "tcp"), None)
    if first_port is None:
        return None
    return PublishedPortCheck(probe=TcpProbe(port=first_port), timeout_s=settings.readiness_timeout_s)


def _docker_first_probe_delay_s(check: HealthCheck) -> float:
    """Return how long after the start Docker would first run a check."""
    if check.start_interval_s != START_INTERVAL_S:  # set explicitly by the user
        return min(check.start_interval_s, check.interval_s)
    # Docker uses its default start interval only during a start period. Without one, it waits a whole interval.
    return min(START_INTERVAL_S_MAX, check.interval_s) if check.start_period_s else check.interval_s


def _waiting_for_port(check: ImplicitTcpCheck) -> str:
    assert isinstance(check.probe, TcpProbe)
    return f"waiting for port {check.probe.port} to accept connections"


class HealthTracker:
    """The health or readiness of one run of a container, from start or adoption to exit.

    Readiness is counted the same way but never causes a restart. `check_name` names the check in messages. `adopted`
    means that the run began at an unknown time before `now`. `is_proven` means that the workload has run steadily
    before, so that a run without a check is healthy at once.
    """

    def __init__(
        self,
        check: HealthCheck | None,
        settings: NodeSettings,
        now: float,
        is_proven: bool = False,
        check_name: str = "health check",
        adopted: bool = False,
    ) -> None:
        self.check = check
        self._check_name = check_name
        self.probe_at: float | None = None
        """When the next probe is due. None while one is in flight or if no more are needed."""
        self.steady_at: float | None = None
        """When a run without probes becomes healthy. None afterwards, and if there are probes."""
        self.health = Health.UNKNOWN
        self.message = ""
        self.healthy_since: float | None = None
        self.is_early = False
        """Whether the last success came before Docker would have run its first probe. Dependent tasks then wait."""
        self._settings = settings
        self._attempts = 0
        self._failures = 0
        self._ever_passed = False
        self._began_at = now
        self._last_result_at = now
        self._is_delayed = False
        self._count_failures_from = now
        """Until the first success, or while delayed, a failure before this time does not count towards `retries`."""
        self._provisional_until = now
        """When Docker would first run the check. A success before this time sets `is_early`."""

        if check is not None:
            self._schedule_first_probe(check, now)
            if isinstance(check.probe, CommandProbe) and not adopted:
                self._provisional_until += _docker_first_probe_delay_s(check)
        elif is_proven or adopted:
            self._record_success(now)
        else:
            self.steady_at = now + settings.steady_s
            self.message = f"waiting for it to have run for {settings.steady_s:g} s"

    def _schedule_first_probe(self, check: HealthCheck, now: float) -> None:
        self.probe_at = now
        if isinstance(check, ImplicitTcpCheck):
            self.message = _waiting_for_port(check)
        else:
            self.message = f"waiting for its {self._check_name} to succeed"
            self._count_failures_from = now + max(check.start_period_s, check.interval_s)

    def mark_healthy_without_probe(self, now: float) -> None:
        """Mark a task without probes as healthy, once it has run for `steady_s`."""
        assert self.steady_at is not None and now >= self.steady_at
        self.steady_at = None
        self._record_success(now)

    @property
    def has_result(self) -> bool:
        """Whether any probe has finished."""
        return self._attempts > 0

    @property
    def needs_restart(self) -> bool:
        """Whether the run has turned unhealthy after being healthy.

        A run that has never been healthy is not restarted. It may be migrating or recovering a database, and a restart
        would begin that work again.
        """
        return self.health is Health.UNHEALTHY and self._ever_passed

    def healthy_for_s(self, now: float) -> float:
        """Return for how many seconds the task has been continuously healthy."""
        return 0.0 if self.healthy_since is None else now - self.healthy_since

    def record_probe_result(self, verdict: ProbeVerdict, message: str, now: float, delay_share: float = 0.0) -> None:
        """Record a probe result and schedule the next probe. `delay_share` is that of `contention`."""
        assert self.check is not None
        self._attempts += 1
        self._count_failures_from += delay_share * (now - self._last_result_at)
        self._last_result_at = now
        self._is_delayed = delay_share > 0
        match verdict:
            case ProbeVerdict.PASSED:
                self._record_success(now)
            case ProbeVerdict.FAILED:
                self._record_failure(self.check, message, now)
            case ProbeVerdict.INCONCLUSIVE if self.health is not Health.HEALTHY:
                self.message = f"its {self._check_name} can't be run: {message}"
        self.probe_at = self._next_probe_at(self.check, now)

    def _record_success(self, now: float) -> None:
        self._failures = 0
        self._ever_passed = True
        # Many checks pass too soon. A success before Docker would have run its first probe is therefore marked as
        # early, and `_next_probe_at` repeats the check at that time.
        self.is_early = now < self._provisional_until
        self.message = ""
        if self.health is not Health.HEALTHY:
            self.health = Health.HEALTHY
            self.healthy_since = now

    def _record_failure(self, check: HealthCheck, message: str, now: float) -> None:
        """Count a failed probe, and mark the run unhealthy after `retries` failures in a row."""
        if isinstance(check, ImplicitTcpCheck):
            # The implicit TCP check only waits for the port to open, and never makes a task unhealthy.
            self.message = _waiting_for_port(check)  # replaces the message of an inconclusive probe
            return
        if self._failure_counts(check, now):
            self._failures += 1
        if self._failures >= check.retries:
            self.health = Health.UNHEALTHY
            self.healthy_since = None
            self.message = f"{self._check_name} failed {self._failures} times in a row: {message}"
        else:
            self.message = f"{self._check_name} failed: {message}"

    def _failure_counts(self, check: HealthCheck, now: float) -> bool:
        """Return whether a failure counts towards `retries`.

        Before the first success, none counts in the start period and at most one counts per `interval_s`. Otherwise the
        fast probing of a starting task would fail it sooner than Docker would. The same holds while the node keeps
        the task waiting, and that time is left out.
        """
        if self._ever_passed and not self._is_delayed:
            return True
        if now < self._count_failures_from:
            return False
        self._count_failures_from = now + check.interval_s
        return True

    def _next_probe_at(self, check: HealthCheck, now: float) -> float | None:
        """Return when the next probe is due, or None if no more probes are needed."""
        if isinstance(check, ImplicitTcpCheck):
            return None if self._ever_passed else now + self._settings.readiness.delay_s(self._attempts)
        if self._ever_passed:
            # After an early success, run the check again at the time when Docker would first have run it.
            return self._provisional_until if now < self._provisional_until else now + check.interval_s
        # The longer a task has been starting, the less often it is probed.
        slowed_interval_s = min((now - self._began_at) / _START_INTERVAL_DIVISOR, START_INTERVAL_S_MAX)
        start_interval_s = max(check.start_interval_s, slowed_interval_s)
        return now + min(start_interval_s, check.interval_s)
