"""Which task of a service a client gets (`ServiceSpec.balancing`), and the limits of its connections."""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import Frozen


class Nearness(StrEnum):
    NODE = "node"
    ZONE = "zone"


class BalancingMethod(StrEnum):
    LEAST_CONNECTIONS = "least-connections"
    ROUND_ROBIN = "round-robin"


class Balancing(Frozen):
    """By default the task with the fewest connections."""

    prefer: Nearness | None = None
    """Tasks on the client's own node, or in its zone, as long as one of them answers."""
    sticky: bool = False
    """The address of a client decides on the task, as long as that one answers."""
    slow_start_s: float = Field(default=0.0, ge=0)
    """For so long a new task's share grows from next to nothing to its whole."""
    method: BalancingMethod = BalancingMethod.LEAST_CONNECTIONS
    weight_label: str = ""
    """The label of nodes whose number is the weight of each task there; empty: all tasks weigh the same."""


class ConnectionLimits(Frozen):
    """0 means unset."""

    count_max: int = Field(default=0, ge=0)
    """TCP connections or UDP flows that one node carries for one port."""
    idle_s: float = Field(default=0.0, ge=0)
    """A TCP connection without a byte in either direction for so long is reset."""
    udp_idle_s: float = Field(default=0.0, ge=0)
    """A UDP flow without a datagram for so long is forgotten."""
