"""The UDP socket that receives datagrams for all service IPs and ports, redirected by the rules in `kernel`.

The client must be the node itself or a task that shares a network with the service. Others get no reply.
"""

from collections.abc import Callable, Collection
from ipaddress import ip_address

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.dns.server import DiscoveryState
from swarmlet.dataplane.host.conntrack import Conntrack
from swarmlet.dataplane.proxy.udp.sockets import DatagramOrigin, UdpListenSocket, bind_udp_socket
from swarmlet.dataplane.proxy.udp_forwarder import SendReply
from swarmlet.model.ids import Address

WAITING_MAX = 1_000
"""The most datagrams that wait for the agent to report the task that sent them. Further ones are dropped."""

log = structlog.get_logger()
ForwardDatagram = Callable[[Address, bytes, DatagramOrigin, SendReply], None]


class ServiceIpUdpListener:
    """The listener for UDP traffic to service IPs."""

    def __init__(
        self, discovery: DiscoveryState, address: Address, forward: ForwardDatagram, *, shared: Collection[Address]
    ) -> None:
        """Create the listener for `address`, the local address to which nftables redirects datagrams.

        `forward` forwards a datagram to its service. `shared` lists the UDP ports that the predecessor process shares.
        """
        self._discovery = discovery
        self._address = address
        self._forward = forward
        self._shared_ports = shared
        self._scope = TaskScope("service IPs, datagrams")
        self._conntrack: Conntrack | None = None
        self._socket: UdpListenSocket | None = None

    @property
    def is_open(self) -> bool:
        """True once the socket has been opened."""
        return self._socket is not None

    def open(self) -> None:
        """Bind the socket if it is not open yet. Raises `OSError` and `CannotListen`."""
        if self._socket is None:
            self._conntrack = self._conntrack or Conntrack()
            udp_socket = bind_udp_socket(self._address, is_shared=self._address in self._shared_ports)
            self._socket = UdpListenSocket(udp_socket, self._on_arrived, self._conntrack.close)

    def share_port(self) -> list[Address]:
        """Allow a successor process to bind the port, and return the shared addresses."""
        if self._socket is None:
            return []
        self._socket.share_port()
        return [self._address]

    def stop_listening(self) -> None:
        """Release the port."""
        if self._socket is not None:
            self._socket.release_port()

    async def close(self) -> None:
        """Close the socket and drop waiting datagrams."""
        if self._socket is not None:
            self._socket.close()
        await self._scope.close()

    def _on_arrived(self, data: bytes, origin: DatagramOrigin) -> None:
        """Look up the service IP that a redirected datagram was originally sent to, and handle the datagram."""
        assert self._conntrack is not None and self._socket is not None, "they are opened together"
        try:
            destination = self._conntrack.original_udp_destination(
                Address(*origin.client), Address(origin.destination_host, self._address.port)
            )
        except OSError as error:
            log.warning("datagram_dropped", problem=str(error))
        else:
            if destination is not None:
                self._on_datagram(destination, data, origin, self._socket.send_reply)

    def _on_datagram(self, destination: Address, data: bytes, origin: DatagramOrigin, send: SendReply) -> None:
        """Forward a datagram if the network policy allows it. If its client is not known yet, wait for that first."""
        host = origin.client[0]
        client = self._discovery.directory.service_of_task_ip(host)
        destination = self._discovery.translate_static_ip(destination, client)
        service = self._discovery.service_at(destination.host)
        if service is None:
            return
        if client is not None or ip_address(origin.destination_host).is_loopback:  # loopback means the node itself
            if self._discovery.is_connection_allowed(service, destination.port, host, client):
                self._forward(destination, data, origin, send)
        elif len(self._scope) < WAITING_MAX:  # the scope has one asyncio task for each waiting datagram
            self._scope.spawn(self._wait_for_new_task(destination, data, origin, send))

    async def _wait_for_new_task(
        self, destination: Address, data: bytes, origin: DatagramOrigin, send: SendReply
    ) -> None:
        """Wait for the agent to report a newly started task, then handle its datagram."""
        if await self._discovery.wait_for_client_service(origin.client[0]) is not None:
            self._on_datagram(destination, data, origin, send)  # the client is known now, so this does not wait again
