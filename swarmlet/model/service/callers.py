"""Network policy rules that restrict the clients of a service (`ServiceSpec.allow_from`)."""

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
