"""Load balancing settings (`ServiceSpec.balancing`) and connection limits of a service."""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel


class Locality(StrEnum):
    """The locality that the load balancer prefers: same node, same zone, lowest round-trip time, or none."""

    NODE = "node"
    ZONE = "zone"
    NEAR = "near"
    ANY = "any"


class Balancing(FrozenModel):
    """A service's load balancing settings. The default is least connections among the nearest tasks."""

    prefer: Locality | None = None
    """The tasks to prefer while any of them responds. None means `NEAR`, or `ANY` with `sticky`."""
    sticky: bool = False
    """Choose the task by client IP address, as long as that task responds."""


class ConnectionLimits(FrozenModel):
    """Connection count limit and idle timeouts of a service. 0 means unset."""

    count_max: int = Field(default=0, ge=0)
    """Maximum TCP connections or UDP flows per node and port."""
    idle_s: float = Field(default=0.0, ge=0)
    """A TCP connection that is idle in both directions for this long is reset."""
    udp_idle_s: float = Field(default=0.0, ge=0)
    """A UDP flow that is idle for this long is dropped."""
