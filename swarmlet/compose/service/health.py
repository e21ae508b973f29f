"""Parse a service's `healthcheck` and the HTTP and TCP probes that nodes run against its tasks.

Without a probe, the image's HEALTHCHECK applies with the timings given here. As in Docker and Podman, a timing of 0 and
an empty `test` count as unset. A task that fails its readiness probe gets no connections but keeps running, because it
is busy rather than broken.
"""

from swarmlet.compose import scalars as read
from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import ComposeMapping, ConvertibleMapping, key, required_key
from swarmlet.compose.normalization import always_replace
from swarmlet.compose.parse_context import compose_error_at
from swarmlet.compose.yaml_nodes import Node, Sequence
from swarmlet.errors import quote_for_message
from swarmlet.model.spec import (
    CommandProbe,
    HealthCheck,
    HttpProbe,
    ImageHealthCheck,
    Probe,
    TcpProbe,
    parse_healthcheck_test,
)

RETRIES_MAX = 1_000
http_path = read.pattern_reader(
    r"/[!-\x7f]*", "is not a valid path, write one that begins with / and has no spaces, like /healthz"
)
"""Reader for the path of an HTTP request that a node sends to a task."""


class HttpProbeFields(ConvertibleMapping[HttpProbe]):
    """The keys of an HTTP probe."""

    model = HttpProbe
    port = required_key(read.port_number, "8080")
    """The container port. Required."""
    path = key(http_path, "/")
    """The request path. Default: `/`."""


class TcpProbeFields(ConvertibleMapping[TcpProbe]):
    """The keys of a TCP probe."""

    model = TcpProbe
    port = required_key(read.port_number, "8080")
    """The container port. Required."""


class ProbeFields(ComposeMapping):
    """The keys of an HTTP or TCP probe, which the node runs instead of a command in the container."""

    http = key(HttpProbeFields.read, None)
    """Passes on status 200 to 399."""
    tcp = key(TcpProbeFields.read, None)
    """Passes if the port accepts a connection."""

    def to_probe(self) -> Probe | None:
        """Return the probe, or None if it is invalid. Raises `ComposeError` unless exactly one is set."""
        if self.has_key("http") == self.has_key("tcp"):
            raise self.missing_key_error(
                "must have one probe, write 'http: {port: 8080, path: /}' or 'tcp: {port: 8080}'"
            )
        return self.http or self.tcp


class HealthProbeFields(ProbeFields, ConvertibleMapping[Probe | None]):
    """The keys of the liveness probe, `x-swarmlet.health`."""

    def to_value(self) -> Probe | None:
        """Return the liveness probe, or None if it is invalid."""
        return self.to_probe()


class ReadinessProbeFields(ProbeFields, ConvertibleMapping[HealthCheck | None]):
    """The keys of the readiness probe, `x-swarmlet.readiness`."""

    interval_s = key(read.positive_duration, 5.0, name="interval")
    """Time between probes. Default: 5s."""
    timeout_s = key(read.positive_duration, 5.0, name="timeout")
    """Time after which a probe fails. Default: 5s."""
    retries = key(read.integer(1, RETRIES_MAX), 3)
    """Consecutive failures that make a task not ready. Default: 3."""

    def to_value(self) -> HealthCheck | None:
        """Build the readiness check, or return None if its probe is invalid."""
        probe = self.to_probe()
        return self.build_model(HealthCheck, probe=probe) if probe else None


def _read_test(node: Node) -> tuple[str, ...] | None:
    """Parse `healthcheck.test` into a command. `NONE` gives None and an empty test gives an empty tuple."""
    arguments = (
        read.string_list(node) if isinstance(node, Sequence) else ("CMD-SHELL", read.parse_possibly_empty_string(node))
    )
    if arguments in ((), ("CMD-SHELL", "")):
        return ()
    try:
        return parse_healthcheck_test(arguments)
    except ValueError as error:
        remedy = 'write ["CMD", program, argument, …], ["CMD-SHELL", "one command"] or ["NONE"]'
        raise compose_error_at(node, f"begins with {quote_for_message(arguments[0])}, {remedy}") from error


def _read_timing(node: Node) -> float | None:
    """Parse a health check duration. As in Docker, 0 means unset and gives None."""
    return read.duration(node) or None


class HealthcheckFields(ComposeMapping):
    """The keys of a service's `healthcheck`."""

    test = key(_read_test, (), replace_if=always_replace, empty=EmptyRule.ABSENT)
    """A command that exits with 0 when healthy: [CMD, …], [CMD-SHELL, …], [NONE] or a shell string.

    Default: the image's HEALTHCHECK, with the timings set here.
    """
    interval_s = key(_read_timing, None, name="interval")
    """Time between probes. Default: 30s."""
    timeout_s = key(_read_timing, None, name="timeout")
    """Time after which a probe fails. Default: 30s."""
    retries = key(lambda node: read.integer(0, RETRIES_MAX)(node) or None, None)
    """Consecutive failures that make a task unhealthy. Default: 3."""
    start_period_s = key(_read_timing, None, name="start_period")
    """Time after startup during which failures do not count. Default: 0s."""
    start_interval_s = key(_read_timing, None, name="start_interval")
    """Initial time between probes until the first success. It grows to 5s. Default: 500ms."""
    disable = key(read.boolean, False)
    """`true` disables health checks, including the image's HEALTHCHECK."""

    def to_health_checks(
        self, probe: Probe | None, probe_node: Node | None
    ) -> tuple[HealthCheck | None, ImageHealthCheck]:
        """Return the service's own health check, if any, and the settings for the image's HEALTHCHECK.

        `probe` and `probe_node` come from `x-swarmlet.health`. Raises `ComposeError` if `test` is set as well.
        """
        is_test_none = self.test is None  # `test: [NONE]`; an absent test is an empty tuple
        if self.disable or is_test_none:
            return None, ImageHealthCheck()  # the default leaves the image's HEALTHCHECK disabled
        if self.test and probe_node is not None:
            raise compose_error_at(probe_node, "there is a 'healthcheck.test' too, write only one of the two")
        image_check = self.build_model(ImageHealthCheck, enabled=True)
        probe = probe or (CommandProbe(argv=self.test) if self.test else None)
        if not probe:
            return None, image_check
        # The service's own probe gets the declared timings, and the image's HEALTHCHECK is disabled.
        return image_check.apply_overrides(HealthCheck(probe=probe)), ImageHealthCheck()
