"""The TCP socket that receives connections for all service IPs and ports, redirected by the rules in `kernel`.

The client must be the node itself or a task that shares a network with the service. Others are refused.
"""

import socket
from collections.abc import Callable
from ipaddress import ip_address

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.accepting import Acceptor
from swarmlet.cluster.transport.sockets import reject_connection
from swarmlet.dataplane.dns.server import DiscoveryState, DnsServer
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.proxy.sockets import original_destination
from swarmlet.model.ids import Address

WAITING_MAX = 1_000
DNS_PORT = 53

ForwardConnection = Callable[[Address, socket.socket], None]


class ServiceIpTcpListener:
    """The listener for TCP connections to service IPs."""

    def __init__(
        self, discovery: DiscoveryState, dns_server: DnsServer, dns_server_ip: str, forward: ForwardConnection
    ) -> None:
        """Create the listener. `forward` forwards an accepted client to the service at an address."""
        self._discovery = discovery
        self._dns_server = dns_server
        self._dns_server_ip = dns_server_ip
        self._forward = forward
        self._scope = TaskScope("service IPs")
        self._acceptor: Acceptor | None = None

    def listen(self, listener: socket.socket) -> None:
        """Start accepting redirected connections on a socket."""
        self._acceptor = Acceptor(listener, self._on_accepted)

    def stop_accepting(self) -> None:
        """Stop accepting connections."""
        if self._acceptor is not None:
            self._acceptor.close()

    async def close(self) -> None:
        """Stop accepting, and close the DNS connections and waiting clients."""
        self.stop_accepting()
        await self._scope.close()

    def _on_accepted(self, accepted: socket.socket, source: tuple[str, int]) -> None:
        """Handle a redirected connection, first waiting for its client to be identified if it is a new task."""
        destination = original_destination(accepted)
        # nftables redirects the node's own connections to loopback, and those of tasks to the bridge's address.
        is_from_node = ip_address(accepted.getsockname()[0]).is_loopback
        if destination is None:
            reject_connection(accepted)  # not redirected, or already disconnected
            return
        client = self._discovery.directory.service_of_task_ip(source[0])
        if client is not None or is_from_node:
            self._admit(destination, accepted, source[0], client)
        elif len(self._scope) < WAITING_MAX:
            self._scope.spawn(self._wait_for_new_task(destination, accepted, source[0]))
        else:
            reject_connection(accepted)

    async def _wait_for_new_task(self, destination: Address, accepted: socket.socket, source: str) -> None:
        """Wait for the agent to report a newly started task, then handle its connection."""
        try:
            client = await self._discovery.wait_for_client_service(source)
        except BaseException:
            accepted.close()
            raise
        if client is None:
            reject_connection(accepted)
        else:
            self._admit(destination, accepted, source, client)

    def _admit(self, destination: Address, accepted: socket.socket, source: str, client: ServiceEntry | None) -> None:
        """Pass a connection to the proxy or DNS server, or refuse it. `client` is None for the node."""
        if client is not None and destination == (self._dns_server_ip, DNS_PORT):
            self._scope.spawn(self._dns_server.serve_tcp(accepted, client, source))
        elif (admitted := self._discovery.admit_connection(destination, source, client)) is not None:
            self._forward(admitted, accepted)
        else:
            reject_connection(accepted)
