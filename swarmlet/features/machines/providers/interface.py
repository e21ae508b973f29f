"""The interface between node pools and the sources of their servers.

Calls block, so the agent runs them in a thread. Each has its own deadline and never retries a create.
Providers keep no state that a new leader would need, and their errors contain neither credentials nor user data.
"""

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct

from swarmlet.errors import SwarmletError
from swarmlet.model.machines import MachineOffer

CREATE_TIMEOUT_MAX_S = 600.0
"""The longest deadline that settings can give a create."""


class ProviderMisconfigured(SwarmletError):
    """The settings or credentials are invalid, or the provider's SDK is not installed."""


class ProviderFailed(SwarmletError):
    """A provider call failed. It may still have taken effect, now or later."""


class ProviderRefused(ProviderFailed):
    """The provider rejected a call, which therefore had no effect."""


class SoldOut(ProviderRefused):
    """The size is unavailable in that location for now."""


class ServerRequest(Struct, frozen=True):
    """A server to create."""

    cluster_id: str
    machine_id: str
    name: str
    offer: MachineOffer
    user_data: str
    """A cloud-init document that installs the agent and joins the cluster. It contains a join token."""
    setup_script: str = ""
    """The same steps as a shell script, for servers without cloud-init. If empty, such servers are only started."""


class Server(Struct, frozen=True):
    """A server that exists at the provider, with the IDs from its tags."""

    id: str
    cluster_id: str
    machine_id: str
    address: str = ""
    """An IP address for SSH, once it has one."""
    problem: str = ""
    """Why the server is not running or starting. It is final in the result of a create, but may pass in a listing."""


class Provider(Protocol):
    """A source of servers for one pool. Every method raises `ProviderFailed`."""

    def list_offers(self) -> list[MachineOffer]:
        """Return the sizes and locations that the pool's settings allow."""

    def check_settings(self, offers: Sequence[MachineOffer]) -> None:
        """Check that the settings and credentials allow servers of these offers, without creating anything."""

    def list_servers(self, cluster_id: str) -> list[Server]:
        """Return all servers that are tagged with the cluster's ID. Recent changes may be missing.

        Pools may share an account, so the result can include the servers of the cluster's other pools.
        """

    def create_server(self, request: ServerRequest) -> Server:
        """Create and start a server, without waiting for it to boot."""

    def delete_server(self, server: Server) -> None:
        """Delete a server by ID, provided that its tags match. A server that is already gone is not an error."""
