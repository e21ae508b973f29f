"""Unix sockets at which Envoy reaches the traffic process: its embedded engine, and each task on another node.

Bytes for a task elsewhere take the same encrypted relay as those of a published port. Envoy takes a connection to the
socket for one to the task, so it would not try another task with a POST. The socket does that in its place.
"""

import asyncio
import errno
import os
import socket
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet.cluster.transport import proxy_protocol
from swarmlet.cluster.transport.sockets import ACCEPT_BACKLOG
from swarmlet.model.ids import Address, ServiceId
from swarmlet.network.ingress import limits
from swarmlet.network.ingress.envoy.clusters import EMBEDDED_SOCKET, PASSTHROUGH_SOCKET
from swarmlet.network.ingress.forwarding import FRONT, Asker
from swarmlet.network.ingress.http1.downstream import Http1Downstream
from swarmlet.network.ingress.port import IngressPort
from swarmlet.network.protocol.callers import plain
from swarmlet.network.protocol.table import Route, RoutedEndpoint
from swarmlet.network.proxy.connecting import ProxyListener, TcpPort

if TYPE_CHECKING:
    from swarmlet.network.ingress.engine import Ingress

STAND_INS = 2


class FrontPort(IngressPort):
    """Where Envoy asks what it has been asked."""

    def peer_of(self, client: Http1Downstream) -> Asker:
        return FRONT


class PassthroughPort(IngressPort):
    """Where Envoy passes on connections for which it has no certificate, and says first whose they are."""

    def __init__(self, ingress: "Ingress") -> None:
        super().__init__(ingress, ingress.certificates.context)
        self._connecting: dict[Http1Downstream, Asker] = {}

    async def _connect(self, client: Http1Downstream, accepted: socket.socket) -> None:
        async with asyncio.timeout(limits.HANDSHAKE_WITHIN_S):
            head = await self._read(accepted, proxy_protocol.HEAD.size)
            whole = head + await self._read(accepted, proxy_protocol.rest_bytes(head))
        try:
            source, asked = proxy_protocol.parsed(whole)
        except ValueError as error:
            raise ConnectionError(str(error)) from error
        self._connecting[client] = Asker(plain(source.host), is_secure=True, port=asked.port)
        try:
            await super()._connect(client, accepted)
        finally:
            del self._connecting[client]

    async def _read(self, accepted: socket.socket, size_bytes: int) -> bytes:
        """No more, since TLS follows; less where the connection ends."""
        data = b""
        while len(data) < size_bytes and (more := await self._loop.sock_recv(accepted, size_bytes - len(data))):
            data += more
        return data

    def peer_of(self, client: Http1Downstream) -> Asker | None:
        return self._connecting.get(client)


class EnvoySockets:
    def __init__(self, ingress: "Ingress", directory: Path) -> None:
        """Raises `OSError`."""
        self._ingress, self._directory = ingress, directory
        self._embedded = self._listen(EMBEDDED_SOCKET, FrontPort(ingress, None))
        self.passthrough = self._listen(PASSTHROUGH_SOCKET, PassthroughPort(ingress))
        self._relays: dict[str, TcpPort] = {}
        self._draining: list[TcpPort] = []

    def places(self, service: ServiceId, endpoints: Sequence[RoutedEndpoint]) -> dict[str, Address | str]:
        """Where Envoy finds each task. Raises `OSError`."""
        found: dict[str, Address | str] = {}
        for number, each in enumerate(endpoints):
            others = [*endpoints[number + 1 :], *endpoints[:number]][:STAND_INS]
            route = Route(service, (each, *(other._replace(is_far=True) for other in others)))
            found[each.task] = each.local_address or self._relay(f"{each.task}-{each.target_port}.sock", route)
        return found

    def keep(self, places: Collection[Address | str]) -> None:
        """Closes the sockets of all other tasks. Their connections go on."""
        for name in self._relays.keys() - places:
            self._draining.append(self._relays.pop(name))
            self._draining[-1].stop_accepting()
            (self._directory / name).unlink()
        self._draining = [each for each in self._draining if each.active]

    def close(self) -> None:
        for each in (self._embedded, self.passthrough, *self._relays.values(), *self._draining):
            each.abort()

    def _relay(self, name: str, route: Route) -> str:
        if name not in self._relays:
            ingress = self._ingress
            port = ProxyListener(route, 0, ingress.tasks, ingress.scope, ingress.account, ingress.counters)
            self._relays[name] = self._listen(name, port)
        elif self._relays[name].route != route:
            self._relays[name].update(route)
        return name

    def _listen(self, name: str, port: TcpPort) -> TcpPort:
        listener = socket.create_server(str(self._directory / name), family=socket.AF_UNIX, backlog=ACCEPT_BACKLOG)
        listener.setblocking(False)
        grant = self._ingress.account.take(1, time.monotonic())
        if grant is None:
            listener.close()
            (self._directory / name).unlink()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        port.listen(listener, grant, lambda _client: False, lambda _address: None)
        return port
