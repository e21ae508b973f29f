"""Decide from measurements that a starting task will never become ready, so that its rollout need not wait. Pure.

A slow start and a wrong configuration both fail their probes. While a run has never been ready, its failed probes
therefore bring back a `StartupSample` now and then. Three findings count, once they have held for `EVIDENCE_S` and the
declared start period is over:

- The program of the health check is missing, although the task listens on its needed ports or is idle. A busy task
  that does not listen yet may be migrating, or may still install that program.
- A quiet task listens on a needed HTTP port, but only on loopback. Other protocols do not count, because a database
  initializes its files through a temporary server on loopback.
- An idle task does not listen on a needed port, and another of its ports serves a site. Metrics, debug and cluster
  ports often open long before the main one, and do not count.

A new release that passes its health check has finished starting, so it need not be idle. It is misconfigured if none
of its published ports is open, and another of its ports serves a site.

*Quiet* means the same listeners, almost no CPU time and no new log line. *Idle* means quiet and without an outbound
connection in use, because a migration that waits for its database is quiet too. An unused connection pool does not
count. Whatever is unmeasured or ambiguous is no evidence, and leaves the task its whole deadline.
"""

from collections.abc import Mapping
from enum import Enum, auto
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.model.spec import CommandProbe, HealthCheck, HttpProbe, TaskTemplate
from swarmlet.node.tasks.health import ImplicitTcpCheck
from swarmlet.node.tasks.restarts import UNRUNNABLE_EXIT_CODES

EVIDENCE_S = 30.0
SAMPLE_INTERVAL_S = 5.0
IDLE_CPU_FRACTION_MAX = 0.05
"""The share of a core, or of a lower CPU limit, that an idle task may use. Its health check runs on its account."""
PORTS_ENTRY = "its entry in 'ports'"


class Listener(NamedTuple):
    """A listening TCP socket of a task."""

    port: int
    address: IPv4Address | IPv6Address

    @property
    def is_loopback(self) -> bool:
        """Whether only the task itself can connect."""
        mapped = self.address.ipv4_mapped if isinstance(self.address, IPv6Address) else None
        return (mapped or self.address).is_loopback


class HttpAnswer(NamedTuple):
    """A port's response to `GET /`."""

    status: int
    is_metrics: bool = False


class SampleRequest(Struct, frozen=True):
    """A request to measure a task if its probe fails."""

    address: str
    """The task's IP. Empty if it shares its network, whose sockets then say nothing about the task."""
    http_ports: tuple[int, ...] = ()
    """The ports to send a request to."""


class StartupSample(Struct, frozen=True):
    """Measurements of a task that is not ready yet."""

    cpu_s: float
    last_logged_at: float | None = None
    listeners: frozenset[Listener] = frozenset()
    has_active_connection: bool = False
    """Whether a TCP connection that it has opened awaits a reply, has just carried data, or cannot be measured."""
    answers: Mapping[int, HttpAnswer | None] = field(default_factory=dict)
    """The response of each of `SampleRequest.http_ports`, or None if it does not speak HTTP."""


class _Protocol(Enum):
    HTTP = auto()
    UNKNOWN = auto()


class _NeededPort(NamedTuple):
    """A port that must accept connections before a task is ready."""

    port: int
    needed_by: str
    protocol: _Protocol


class MisconfigurationDetector:
    """Collects evidence that a started container is misconfigured rather than slow, until it is first ready."""

    def __init__(self, template: TaskTemplate, health_check: HealthCheck | None, now: float) -> None:
        self.evidence = ""
        """Why waiting is useless, as a status message. Empty without evidence."""
        self._template = template
        self._needed_ports = _list_needed_ports(template, health_check)
        checks = filter(None, (health_check, template.readiness))
        self._start_period_ends_at = now + max((check.start_period_s for check in checks), default=0.0)
        self._next_sample_at = now + SAMPLE_INTERVAL_S
        self._sample: StartupSample | None = None
        self._sampled_at = now
        self._same_listeners_since = now
        self._quiet_since = now
        self._inactive_since = now
        self._program_missing_since: float | None = None
        self._unpublished_ports: tuple[int, ...] = ()
        """The ports on which a healthy task listens while all its published ones are closed."""
        self._unreachable_since: float | None = None

    def request_sample(self, address: str, now: float) -> SampleRequest | None:
        """Return the measurements to take with the probe that begins now, or None if none are due."""
        if now < self._next_sample_at:
            return None
        self._next_sample_at = now + SAMPLE_INTERVAL_S
        # A pod's members share their sockets, which then say nothing about this task. An empty address skips them.
        own_address = "" if self._template.pod else address
        if self._unpublished_ports and not self.evidence:
            return SampleRequest(own_address, self._unpublished_ports)
        # A request may make the program log a line, so it is sent only once everything else points to a wrong port.
        if self.evidence or not self._is_idle(now) or self._find_closed_port() is None:
            return SampleRequest(own_address)
        return SampleRequest(own_address, self._list_candidate_ports())

    def record_health_exit_code(self, exit_code: int | None, now: float) -> None:
        """Record how the command of the health check has ended."""
        if exit_code in UNRUNNABLE_EXIT_CODES:
            if self._program_missing_since is None:
                self._program_missing_since = now
        elif self._program_missing_since is not None:
            self._program_missing_since = None
            self.evidence = ""

    def record_sample(self, sample: StartupSample, now: float, *, is_healthy: bool) -> None:
        """Record a sample and update `evidence`. `is_healthy` says whether the task passes its health check."""
        # Each `_since` time says when a condition began, and is reset to now by a sample that breaks the condition.
        # The task is "quiet" while it keeps its listeners, uses almost no CPU and logs nothing.
        previous = self._sample
        if previous is None or sample.listeners != previous.listeners:
            self._same_listeners_since = now
            self._quiet_since = now
            self.evidence = ""
        else:
            cores = min(self._template.limits.cpus or 1.0, 1.0)
            idle_cpu_s_max = IDLE_CPU_FRACTION_MAX * cores * (now - self._sampled_at)
            # A health check that reaches the program may be the cause of its log lines.
            has_logged = sample.last_logged_at != previous.last_logged_at and not is_healthy
            if has_logged or sample.cpu_s - previous.cpu_s > idle_cpu_s_max:
                self._quiet_since = now
        if sample.has_active_connection:
            self._inactive_since = now
        self._sample = sample
        self._sampled_at = now

        self.evidence = self.evidence or self._describe_missing_program(now) or self._describe_wrong_port(sample, now)
        if sample.answers:
            self._quiet_since = now  # so that the ports are not asked again with every sample

    def excuse_published_port(self, sample: StartupSample, now: float) -> bool:
        """Record a sample of a healthy task whose first published port is closed, and return whether that is harmless.

        It is unless the program listens on that port only on loopback, or serves a site where nobody can reach it.
        """
        self._sample = sample
        published_ports = [port.target for port in self._template.ports if port.protocol == "tcp"]
        if not self._list_reachable_ports().isdisjoint(published_ports):
            return True
        if any(listener.port == published_ports[0] for listener in sample.listeners):
            return False  # a database may still be initializing there, so the deadline decides

        self._unpublished_ports = self._list_candidate_ports()
        finding = _describe_site_elsewhere(sample, _NeededPort(published_ports[0], PORTS_ENTRY, _Protocol.UNKNOWN))
        if not finding:
            return bool(sample.answers) or not self._unpublished_ports
        if self._unreachable_since is None:
            self._unreachable_since = now
        if self._has_lasted(self._unreachable_since, now):
            self.evidence = finding
        return False

    def _has_lasted(self, since: float | None, now: float) -> bool:
        """Return whether a condition has held for `EVIDENCE_S`, and the checks' start period is over."""
        return since is not None and now >= max(since + EVIDENCE_S, self._start_period_ends_at)

    def _is_idle(self, now: float) -> bool:
        """Return whether the task has long used almost no CPU, logged nothing and used no outbound connection."""
        return self._has_lasted(self._quiet_since, now) and self._has_lasted(self._inactive_since, now)

    def _describe_missing_program(self, now: float) -> str:
        """Return a message if the task has finished starting but its health check cannot run, or else ""."""
        # A task that is still starting may yet install the program. One that listens or idles has finished starting.
        is_listening = bool(self._list_reachable_ports()) and self._find_closed_port() is None
        has_listened = is_listening and self._has_lasted(self._same_listeners_since, now)
        has_started = has_listened or self._is_idle(now)
        if has_started and self._has_lasted(self._program_missing_since, now):
            return "can't pass its health check, which needs a program that is missing from the image or can't be run"
        return ""

    def _describe_wrong_port(self, sample: StartupSample, now: float) -> str:
        """Return a message if the task listens on the wrong address or port, or "" if that is not certain."""
        closed = self._find_closed_port()
        if closed is None or not self._has_lasted(self._quiet_since, now):
            return ""

        # The needed port is open, but only on loopback. That counts only for HTTP, because a database initializes its
        # files through a temporary server on loopback.
        if any(listener.port == closed.port for listener in sample.listeners):
            if closed.protocol is not _Protocol.HTTP:
                return ""
            return f"listens on port {closed.port} only on loopback, but {closed.needed_by} needs it on 0.0.0.0"

        # The needed port is not open at all. Look for another port on which the application responds.
        return _describe_site_elsewhere(sample, closed) if self._is_idle(now) else ""

    def _list_reachable_ports(self) -> set[int]:
        listeners = self._sample.listeners if self._sample else frozenset()
        return {listener.port for listener in listeners if not listener.is_loopback}

    def _list_candidate_ports(self) -> tuple[int, ...]:
        """Return the ports on which the program may serve instead of the needed one."""
        return tuple(sorted(self._list_reachable_ports().difference(self._template.scraped_ports)))

    def _find_closed_port(self) -> _NeededPort | None:
        """Return the first port that a route or check needs but cannot reach, or None if all are reachable."""
        reachable_ports = self._list_reachable_ports()
        return next((needed for needed in self._needed_ports if needed.port not in reachable_ports), None)


def _list_needed_ports(template: TaskTemplate, health_check: HealthCheck | None) -> list[_NeededPort]:
    needed_ports = [_NeededPort(port, "its route", _Protocol.HTTP) for port in template.ingress_ports]
    health_name = PORTS_ENTRY if isinstance(health_check, ImplicitTcpCheck) else "its health check"
    for check, name in ((health_check, health_name), (template.readiness, "its readiness check")):
        if check is not None and not isinstance(check.probe, CommandProbe):
            protocol = _Protocol.HTTP if isinstance(check.probe, HttpProbe) else _Protocol.UNKNOWN
            needed_ports.append(_NeededPort(check.probe.port, name, protocol))
    return needed_ports


def _describe_site_elsewhere(sample: StartupSample, closed: _NeededPort) -> str:
    """Return a message if a task serves a site on another port than the closed one, or else ""."""
    for port, answer in sample.answers.items():
        if answer is not None and _is_site(answer):
            return f"listens on {port}, but {closed.needed_by} needs port {closed.port}"
    return ""


def _is_site(answer: HttpAnswer) -> bool:
    """Return whether a response to `GET /` may come from the application, rather than from a metrics or debug port."""
    if answer.is_metrics:
        return False
    # An API often has no root page.
    is_refusal = answer.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
    return is_refusal or HTTPStatus.OK <= answer.status < HTTPStatus.BAD_REQUEST
