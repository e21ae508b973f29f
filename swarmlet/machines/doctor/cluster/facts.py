"""What the checks of the cluster know."""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet.model.ids import NodeId


class LinkTrial(Struct, frozen=True):
    """What one node has just found out about another. It travels between agents."""

    reaches_agent: bool = True
    reaches_traffic: bool = True
    """Each by a new TCP connection."""
    hears: bool = True
    """A datagram came from there."""


class NodeSurvey(Struct, frozen=True):
    ahead_s: float | None = None
    """Of its clock, compared with that of the node that asked."""
    uncertainty_s: float = 0.0
    """Half the round trip."""
    links: Mapping[NodeId, LinkTrial] = {}
    problem: str = ""
    """Why it has tried no links."""


class ExaminedNode(Struct, frozen=True):
    id: NodeId
    name: str
    port: int = 0
    is_alive: bool = True
    votes: bool = True
    version: str = ""
    level: int = 0
    """The feature level of its release."""
    health: str = "healthy"
    lag: int | None = 0
    """Both as `swarmlet cluster voters` shows them."""
    certificate_left_s: float | None = None
    """None until the node's first certificate is on record."""
    problems: tuple[str, ...] = ()
    survey: NodeSurvey = NodeSurvey()


class ExaminedCluster(Struct, frozen=True):
    nodes: tuple[ExaminedNode, ...]
    leader: str | None
    certificate_alarm_s: float
    """A node's certificate with less time left should have been renewed long ago."""
    certificate_problems: tuple[str, ...] = ()
    """Of the ingress."""
