"""The results of probing the links between nodes."""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet.model.ids import NodeId


class ConnectivityResult(Struct, frozen=True):
    """The result of one node's connectivity test to another, as sent between agents."""

    reaches_agent: bool = True
    """Whether a new TCP connection reached the other node's agent."""
    reaches_data_plane: bool = True
    """Whether a new TCP connection reached the other node's data plane, which listens on the agent's port + 1."""
    hears: bool = True
    """Whether a UDP datagram was received from the other node."""


class NodeProbeResult(Struct, frozen=True):
    """A node's measured clock offset and connectivity test results."""

    ahead_s: float | None = None
    """How far the probed node's clock is ahead of the requesting node's clock, or None if that is unknown."""
    uncertainty_s: float = 0.0
    """The possible error of `ahead_s`, which is half the round-trip time of the measurement."""
    links: Mapping[NodeId, ConnectivityResult] = {}
    problem: str = ""
    """The error that prevented the connectivity tests, or empty if they ran."""
