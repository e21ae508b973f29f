"""A published UDP port of the proxy."""

import socket
from collections.abc import Callable

from swarmlet._util.connection_budget import DescriptorReservation
from swarmlet.dataplane.protocol.callers import is_caller_allowed, unmap_ipv4
from swarmlet.dataplane.protocol.port_stats import EndpointStats
from swarmlet.dataplane.protocol.table import Route
from swarmlet.dataplane.proxy.tcp_listener import ServiceLookup
from swarmlet.dataplane.proxy.udp.sockets import DatagramOrigin, UdpListenSocket
from swarmlet.dataplane.proxy.udp_forwarder import SendReply, UdpForwarder


class DatagramListener:
    """A published UDP port: its socket and the forwarder for its datagrams."""

    def __init__(
        self,
        opened: socket.socket,
        grant: DescriptorReservation,
        carrier: Callable[[SendReply], UdpForwarder],
        client_at: ServiceLookup,
    ) -> None:
        """Start listening. `grant` covers the socket, and `carrier` builds the forwarder."""
        self._client_at = client_at
        self._socket = UdpListenSocket(opened, self._on_datagram, grant.release)
        self._forwarder = carrier(self._socket.send_reply)

    @property
    def route(self) -> Route:
        """The port's current route."""
        return self._forwarder.route

    @property
    def client_count(self) -> int:
        """The number of current clients."""
        return self._forwarder.client_count

    def endpoint_stats(self) -> tuple[EndpointStats, ...]:
        """Return statistics for each endpoint."""
        return self._forwarder.endpoint_stats()

    def update(self, route: Route) -> None:
        """Apply a new route."""
        self._forwarder.update(route)

    @property
    def is_lingering(self) -> bool:
        """True if the port was released but still sends replies."""
        return self._socket.is_lingering

    def share_port(self) -> None:
        """Allow a successor process to bind the same port."""
        self._socket.share_port()

    def stop_accepting(self) -> None:
        """Release the port."""
        self._socket.release_port()

    def abort(self) -> None:
        """Close the socket and all flows."""
        self._socket.close()
        self._forwarder.abort()

    def _on_datagram(self, data: bytes, origin: DatagramOrigin) -> None:
        if self.route.callers is None or self._may_call(origin):
            self._forwarder.forward_datagram(data, origin)

    def _may_call(self, origin: DatagramOrigin) -> bool:
        """Check a client against `allow_from`. The node itself is always allowed."""
        host = unmap_ipv4(origin.client[0])
        # Over IPv6, the kernel also accepts packets from outside that claim to be from this host.
        is_own = ":" not in host and host == origin.destination_host
        return is_own or is_caller_allowed(self.route.callers, host, self._client_at(host))
