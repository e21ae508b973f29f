"""Network policy rules that restrict the clients of a service (`ServiceSpec.allow_from`)."""

from collections.abc import Iterable
from ipaddress import ip_network
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.texts import PublicLocation, PublicName


class AllowedSource(FrozenModel):
    """A source allowed by network policy. Exactly one of service, network and address range is set."""

    service: PublicName = ""
    """A service ID."""
    network: PublicName = ""
    """A full network name."""
    addresses: PublicLocation = ""
    """A CIDR range such as 10.0.0.0/8."""
    ports: tuple[Annotated[int, Field(ge=1, le=65535)], ...] = ()
    """Allowed container ports. Empty means all."""


def intersect_ranges(callers: Iterable[str], allowed: tuple[str, ...]) -> tuple[str, ...]:
    """Intersect two lists of CIDR ranges. An empty `allowed` imposes no restriction."""
    caller_ranges = [ip_network(cidr) for cidr in callers]
    allowed_ranges = [ip_network(cidr) for cidr in allowed]
    if not allowed_ranges:
        return tuple(map(str, caller_ranges))

    # Two CIDR ranges overlap only if one contains the other, so the narrower one is their intersection.
    intersections = []
    for caller_range in caller_ranges:
        for allowed_range in allowed_ranges:
            if caller_range.version == allowed_range.version and caller_range.overlaps(allowed_range):
                narrower_range = max(caller_range, allowed_range, key=lambda network: network.prefixlen)
                intersections.append(str(narrower_range))
    return tuple(dict.fromkeys(intersections))
