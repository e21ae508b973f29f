"""One published UDP port of the proxy: its socket, and who carries what arrives there."""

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
    def __init__(
        self,
        opened: socket.socket,
        grant: Grant,
        carrier: Callable[[Answer], DatagramCarrier],
        client_at: ClientAt,
    ) -> None:
        """`grant` is for the socket. `carrier`: made for what sends answers."""
        self._client_at = client_at
        self._socket = ClientSocket(opened, self._take, grant.let_go)
        self._carrier = carrier(self._socket.answer)

    @property
    def route(self) -> Route:
        return self._carrier.route

    @property
    def active(self) -> int:
        return self._carrier.active

    def show(self) -> tuple[ShownEndpoint, ...]:
        return self._carrier.show()

    def update(self, route: Route) -> None:
        self._carrier.update(route)

    @property
    def lingers(self) -> bool:
        return self._socket.lingers

    def share(self) -> None:
        """With the process that is to succeed this one."""
        self._socket.share()

    def stop_accepting(self) -> None:
        self._socket.let_go()

    def abort(self) -> None:
        self._socket.close()
        self._carrier.abort()

    def _take(self, data: bytes, origin: Origin) -> None:
        if self.route.callers is None or self._may_call(origin):
            self._carrier.take(data, origin)

    def _may_call(self, origin: Origin) -> bool:
        """This node itself always may."""
        host = plain(origin.client[0])
        is_own = ":" not in host and host == origin.asked_host
        return is_own or may_call(self.route.callers, host, self._client_at(host))
