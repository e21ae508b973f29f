"""Input data for the cluster health checks."""

from msgspec import Struct

from swarmlet.cluster.link_results import NodeProbeResult
from swarmlet.model.ids import NodeId


class ExaminedNode(Struct, frozen=True):
    """The facts about one node that the cluster checks evaluate."""

    id: NodeId
    name: str
    host: str = ""
    port: int = 0
    is_outbound_only: bool = False
    is_alive: bool = True
    votes: bool = True
    version: str = ""
    level: int = 0
    """The feature level of its release."""
    health: str = "healthy"
    lag: int | None = 0
    """`health` and `lag` are as shown by `swarmlet cluster voters`."""
    certificate_left_s: float | None = None
    """None until the node's first certificate is on record."""
    problems: tuple[str, ...] = ()
    survey: NodeProbeResult = NodeProbeResult()
    """Its measured clock offset, and the results of its connectivity tests to other nodes."""


class ExaminedCluster(Struct, frozen=True):
    """The facts about all nodes that the cluster checks evaluate."""

    nodes: tuple[ExaminedNode, ...]
    leader: str | None
    certificate_alarm_s: float
    """A node certificate with less remaining validity is overdue for renewal."""
    certificate_problems: tuple[str, ...] = ()
    """Problems with ingress certificates."""
    has_heartbeat: bool = False
