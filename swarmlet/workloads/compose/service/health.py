"""How a service's tasks are checked: `healthcheck`, and the probes that their nodes make.

Without a probe the image's own HEALTHCHECK counts, with the timings that are written here. As in the engines, a timing
of 0 and an empty `test` are as if they were not there. A task that fails its readiness probe gets no connections and is
left running: it is at work on something, not broken.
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
"""Of an HTTP request that a node makes to a task."""


class HttpFields(Section[HttpProbe]):
    model = HttpProbe
    port = needed(read.port_number, "8080")
    path = key(http_path, "/")


class TcpFields(Section[TcpProbe]):
    model = TcpProbe
    port = needed(read.port_number, "8080")


class NodeProbe(Fields):
    """Made by a task's node, instead of a command in the container."""

    http = key(HttpFields.read, None)
    tcp = key(TcpFields.read, None)

    def probe(self) -> Probe | None:
        """None for a faulty one. Raises `ComposeError` where both are there, or neither."""
        if self.has("http") == self.has("tcp"):
            raise self.lack("must have one probe, write 'http: {port: 8080, path: /}' or 'tcp: {port: 8080}'")
        return self.http or self.tcp


class HealthProbe(NodeProbe, Section[Probe | None]):
    def meaning(self) -> Probe | None:
        return self.probe()


class Readiness(NodeProbe, Section[HealthCheck | None]):
    interval_s = key(read.positive_duration, 5.0, name="interval")
    timeout_s = key(read.positive_duration, 5.0, name="timeout")
    retries = key(read.integer(1, RETRIES_MAX), 3)

    def meaning(self) -> HealthCheck | None:
        probe = self.probe()
        return self.built(HealthCheck, probe=probe) if probe else None


def _test(node: Node) -> tuple[str, ...] | None:
    """The command: None for `NONE`, nothing for an empty test."""
    words = read.strings(node) if isinstance(node, Sequence) else ("CMD-SHELL", read.any_string(node))
    if words in ((), ("CMD-SHELL", "")):
        return ()
    try:
        return health_command(words)
    except ValueError as error:
        remedy = 'write ["CMD", program, argument, …], ["CMD-SHELL", "one command"] or ["NONE"]'
        raise refused(node, f"begins with {shown(words[0])}, {remedy}") from error


def _timing(node: Node) -> float | None:
    return read.duration(node) or None


class Healthcheck(Fields):
    test = key(_test, (), replaces=always)
    interval_s = key(_timing, None, name="interval")
    timeout_s = key(_timing, None, name="timeout")
    retries = key(lambda node: read.integer(0, RETRIES_MAX)(node) or None, None)
    start_period_s = key(_timing, None, name="start_period")
    start_interval_s = key(_timing, None, name="start_interval")
    disable = key(read.boolean, False)

    def checks(self, probe: Probe | None, probe_node: Node | None) -> tuple[HealthCheck | None, ImageHealthCheck]:
        """The check that counts, or else what does of the image's own. Raises `ComposeError`.

        `probe` is that of `x-swarmlet: health:`.
        """
        if self.disable or self.test is None:
            return None, ImageHealthCheck()
        if self.test and probe_node is not None:
            raise refused(probe_node, "there is a 'healthcheck.test' too, write only one of the two")
        of_image = self.built(ImageHealthCheck, enabled=True)
        probe = probe or (CommandProbe(argv=self.test) if self.test else None)
        return (of_image.applied_to(HealthCheck(probe=probe)), ImageHealthCheck()) if probe else (None, of_image)
