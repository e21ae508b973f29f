"""A published UDP port of the proxy."""

import socket
from collections.abc import Callable

from swarmlet._util.connection_budget import Grant
from swarmlet.network.protocol.callers import may_call, plain
from swarmlet.network.protocol.shown import ShownEndpoint
from swarmlet.network.protocol.table import Route
from swarmlet.network.proxy.connecting import ClientAt
from swarmlet.network.proxy.udp.sockets import ClientSocket, Origin
from swarmlet.network.proxy.udp_carrier import Answer, DatagramCarrier


class DatagramListener:
    """A published UDP port: its socket and the forwarder for its datagrams."""

    def __init__(
        self,
        opened: socket.socket,
        grant: Grant,
        carrier: Callable[[Answer], DatagramCarrier],
        client_at: ClientAt,
    ) -> None:
        """Start listening. `grant` covers the socket, and `carrier` builds the forwarder."""
        self._client_at = client_at
        self._socket = ClientSocket(opened, self._take, grant.let_go)
        self._carrier = carrier(self._socket.answer)

    @property
    def route(self) -> Route:
        """The port's current route."""
        return self._carrier.route

    @property
    def active(self) -> int:
        """The number of current clients."""
        return self._carrier.active

    def show(self) -> tuple[ShownEndpoint, ...]:
        """Return statistics for each endpoint."""
        return self._carrier.show()

    def update(self, route: Route) -> None:
        """Apply a new route."""
        self._carrier.update(route)

    @property
    def lingers(self) -> bool:
        """True if the port was released but still sends replies."""
        return self._socket.lingers

    def share(self) -> None:
        """Allow a successor process to bind the same port."""
        self._socket.share()

    def stop_accepting(self) -> None:
        """Release the port."""
        self._socket.let_go()

    def abort(self) -> None:
        """Close the socket and all flows."""
        self._socket.close()
        self._carrier.abort()

    def _take(self, data: bytes, origin: Origin) -> None:
        if self.route.callers is None or self._may_call(origin):
            self._carrier.take(data, origin)

    def _may_call(self, origin: Origin) -> bool:
        """Check a client against `allow_from`. The node itself is always allowed."""
        host = plain(origin.client[0])
        is_own = ":" not in host and host == origin.asked_host
        return is_own or may_call(self.route.callers, host, self._client_at(host))
