"""The ingress: where services answer HTTP from outside, and which nodes do so for them."""

from swarmlet.api.schema import Schema
from swarmlet.api.schema.services import TraceStep


class AnsweredPlace(Schema):
    host: str
    """`*.example.org` is any with one label more, `*` any at all."""
    path: str
    exact: bool
    """Without what is below it."""
    service: str
    port: int
    """Of the container."""
    ready: int
    wanted: int
    """Tasks."""
    http: str
    """What becomes of plain HTTP: `redirect` to HTTPS, `serve`, or `auto`."""
    redirect: str = ""
    """Where clients are sent instead."""
    canary: str = ""
    """The service that answers some of them."""
    canary_percent: int = 0
    certificate: str = ""
    """Who has given the host's; empty: the cluster's own authority."""


class AnsweringNode(Schema):
    node: str
    address: str
    """As its peers know it: behind a gateway the world knows another one."""
    problems: list[str]
    """Ports at which it does not answer, and why."""


class FloatingAddress(Schema):
    address: str
    holder: str | None
    standby: list[str]
    """Nodes that can take it over."""
    problems: dict[str, str]
    """By node: why that one can't."""


class IngressView(Schema):
    revision: int
    places: list[AnsweredPlace]
    nodes: list[AnsweringNode]
    """To which hosts' names may point."""
    round_robin: tuple[str, ...] = ()
    """For DNS records: the addresses of the nodes that answer and are not drained."""
    vips: tuple[FloatingAddress, ...] = ()


class RequestTrace(Schema):
    """A request from outside."""

    url: str
    arrives: bool
    steps: list[TraceStep]
