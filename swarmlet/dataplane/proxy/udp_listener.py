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
        bound_socket: socket.socket,
        reservation: DescriptorReservation,
        create_forwarder: Callable[[SendReply], UdpForwarder],
        client_at: ServiceLookup,
    ) -> None:
        """Start listening. `reservation` covers the socket, and `create_forwarder` builds the forwarder."""
        self._client_at = client_at
        self._socket = UdpListenSocket(bound_socket, self._on_datagram, reservation.release)
        self._forwarder = create_forwarder(self._socket.send_reply)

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
        is_unrestricted = self.route.callers is None  # the service has no `allow_from`
        if is_unrestricted or self._is_caller_allowed(origin):
            self._forwarder.forward_datagram(data, origin)

    def _is_caller_allowed(self, origin: DatagramOrigin) -> bool:
        """Check a client against `allow_from`. The node itself is always allowed."""
        host = unmap_ipv4(origin.client[0])
        # A datagram whose source equals its destination comes from the node itself. This holds only for IPv4: over
        # IPv6, the kernel also accepts packets from outside that claim to be from this host.
        is_from_node = ":" not in host and host == origin.destination_host
        return is_from_node or is_caller_allowed(self.route.callers, host, self._client_at(host))
