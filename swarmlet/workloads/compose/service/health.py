"""Parse a service's `healthcheck` and the HTTP and TCP probes that nodes run against its tasks.

Without a probe, the image's HEALTHCHECK applies with the timings given here. As in Docker and Podman, a timing of 0 and
an empty `test` count as unset. A task that fails its readiness probe gets no connections but keeps running, because it
is busy rather than broken.
"""

from swarmlet.errors import shown
from swarmlet.model.spec import (
    CommandProbe,
    HealthCheck,
    HttpProbe,
    ImageHealthCheck,
    Probe,
    TcpProbe,
    health_command,
)
from swarmlet.workloads.compose import scalars as read
from swarmlet.workloads.compose.forms import always
from swarmlet.workloads.compose.keys import Fields, Section, key, needed
from swarmlet.workloads.compose.marks import Node, Sequence
from swarmlet.workloads.compose.reading import refused

RETRIES_MAX = 1_000
http_path = read.matching(r"/[!-\x7f]*", "is no path, write one that begins with / and has no spaces, like /healthz")
"""Reader for the path of an HTTP request that a node sends to a task."""


class HttpFields(Section[HttpProbe]):
    """The keys of an HTTP probe."""

    model = HttpProbe
    port = needed(read.port_number, "8080")
    path = key(http_path, "/")


class TcpFields(Section[TcpProbe]):
    """The keys of a TCP probe."""

    model = TcpProbe
    port = needed(read.port_number, "8080")


class NodeProbe(Fields):
    """The keys of an HTTP or TCP probe, which the node runs instead of a command in the container."""

    http = key(HttpFields.read, None)
    tcp = key(TcpFields.read, None)

    def probe(self) -> Probe | None:
        """Return the probe, or None if it is invalid. Raises `ComposeError` unless exactly one is set."""
        if self.has("http") == self.has("tcp"):
            raise self.lack("must have one probe, write 'http: {port: 8080, path: /}' or 'tcp: {port: 8080}'")
        return self.http or self.tcp


class HealthProbe(NodeProbe, Section[Probe | None]):
    """The keys of the liveness probe, `x-swarmlet.health`."""

    def meaning(self) -> Probe | None:
        """Return the liveness probe, or None if it is invalid."""
        return self.probe()


class Readiness(NodeProbe, Section[HealthCheck | None]):
    """The keys of the readiness probe, `x-swarmlet.readiness`."""

    interval_s = key(read.positive_duration, 5.0, name="interval")
    timeout_s = key(read.positive_duration, 5.0, name="timeout")
    retries = key(read.integer(1, RETRIES_MAX), 3)

    def meaning(self) -> HealthCheck | None:
        """Build the readiness check, or return None if its probe is invalid."""
        probe = self.probe()
        return self.built(HealthCheck, probe=probe) if probe else None


def _test(node: Node) -> tuple[str, ...] | None:
    """Parse `healthcheck.test` into a command. `NONE` gives None and an empty test gives an empty tuple."""
    arguments = read.strings(node) if isinstance(node, Sequence) else ("CMD-SHELL", read.any_string(node))
    if arguments in ((), ("CMD-SHELL", "")):
        return ()
    try:
        return health_command(arguments)
    except ValueError as error:
        remedy = 'write ["CMD", program, argument, …], ["CMD-SHELL", "one command"] or ["NONE"]'
        raise refused(node, f"begins with {shown(arguments[0])}, {remedy}") from error


def _timing(node: Node) -> float | None:
    return read.duration(node) or None


class Healthcheck(Fields):
    """The keys of a service's `healthcheck`."""

    test = key(_test, (), replaces=always)
    interval_s = key(_timing, None, name="interval")
    timeout_s = key(_timing, None, name="timeout")
    retries = key(lambda node: read.integer(0, RETRIES_MAX)(node) or None, None)
    start_period_s = key(_timing, None, name="start_period")
    start_interval_s = key(_timing, None, name="start_interval")
    disable = key(read.boolean, False)

    def checks(self, probe: Probe | None, probe_node: Node | None) -> tuple[HealthCheck | None, ImageHealthCheck]:
        """Return the service's own health check, if any, and the settings for the image's HEALTHCHECK.

        `probe` and `probe_node` come from `x-swarmlet.health`. Raises `ComposeError` if `test` is set as well.
        """
        if self.disable or self.test is None:
            return None, ImageHealthCheck()
        if self.test and probe_node is not None:
            raise refused(probe_node, "there is a 'healthcheck.test' too, write only one of the two")
        image_check = self.built(ImageHealthCheck, enabled=True)
        probe = probe or (CommandProbe(argv=self.test) if self.test else None)
        return (image_check.applied_to(HealthCheck(probe=probe)), ImageHealthCheck()) if probe else (None, image_check)
