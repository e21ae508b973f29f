"""The outbound rules for ssh, which gets a checked IP address in place of its server's name and uses no proxy."""

from typing import NamedTuple

from swarmlet.model.ids import Address
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.sockets import choose_address

SSH_PORT = 22


class SshServer(NamedTuple):
    """The checked IP address that ssh must connect to, and the name under which it looks up the host key."""

    address: Address
    host_key_alias: str
    """The server's name in `known_hosts`, for the option `HostKeyAlias`."""


async def pin_ssh_server(rules: OutboundRules, host: str, port: int | None) -> SshServer:
    """Resolve and check an SSH server. Raises `ConnectionFailed`."""
    port = port or SSH_PORT
    address = await choose_address(rules, host, port)
    alias = host if port == SSH_PORT else f"[{host}]:{port}"
    return SshServer(Address(address, port), alias.lower())
