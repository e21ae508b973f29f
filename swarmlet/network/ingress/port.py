"""A port of the ingress: whoever connects there speaks HTTP, by TLS or without.

A client costs the account one descriptor; a connection to a task is one more, for as long as it is open.
"""

import asyncio
import socket
import ssl
import time
from typing import TYPE_CHECKING

import structlog

from swarmlet._util.connection_budget import Grant, buffer_bytes
from swarmlet.cluster.transport.sockets import LOOKS_A_TURN
from swarmlet.network.ingress import limits
from swarmlet.network.ingress.forwarding import Asker
from swarmlet.network.ingress.http1.downstream import Http1Downstream
from swarmlet.network.ingress.http2.downstream import Http2Downstream
from swarmlet.network.protocol.callers import plain
from swarmlet.network.protocol.shown import ShownEndpoint
from swarmlet.network.protocol.table import Route
from swarmlet.network.proxy.connecting import TcpPort
from swarmlet.network.proxy.proxy import OWN_ROUTE

if TYPE_CHECKING:
    from swarmlet.network.ingress.engine import Ingress

TICK_S = 1.0
LEFT_PART = 0.25
"""Of the account: however many clients do nothing, others are taken to tasks."""

HttpClient = Http1Downstream | Http2Downstream

log = structlog.get_logger()


class IngressPort(TcpPort):
    route = OWN_ROUTE

    def __init__(self, ingress: "Ingress", context: ssl.SSLContext | None) -> None:
        """`context`: to accept connections with; None: without TLS."""
        super().__init__(ingress.account, ingress.counters)
        self.ingress, self._context = ingress, context
        self._clients: dict[HttpClient, Grant] = {}
        self.is_leaving = False
        """No client stays after the response that it waits for."""
        ingress.scope.spawn(self._tick())

    @property
    def active(self) -> int:
        return len(self._clients)

    def take(self, accepted: socket.socket) -> None:
        grant = self._grant_for(accepted, 1, left=int(self._account.limit * LEFT_PART))
        if grant is not None:
            client = Http1Downstream(self, buffer_bytes(self._counters.active))
            self._clients[client] = grant
            self.ingress.scope.spawn(self._serve(client, accepted))

    async def _serve(self, client: Http1Downstream, accepted: socket.socket) -> None:
        """Until it is connected, or has gone."""
        try:
            await self._connect(client, accepted)
        except OSError:  # no TLS, or none that both understand: scanners and old clients do that all day
            self.ingress.counters.failed += 1
        finally:
            if client.transport is None:
                accepted.close()
                self.lost(client)

    async def _connect(self, client: Http1Downstream, accepted: socket.socket) -> None:
        """Raises `OSError`."""
        limit_s = None if self._context is None else limits.HANDSHAKE_WITHIN_S
        await self._loop.connect_accepted_socket(
            lambda: client, accepted, ssl=self._context, ssl_handshake_timeout=limit_s
        )

    def peer_of(self, client: Http1Downstream) -> Asker | None:
        """While it is being connected. None: it has gone again."""
        assert client.transport is not None
        peer, own = client.transport.get_extra_info("peername"), client.transport.get_extra_info("sockname")
        return Asker(plain(peer[0].partition("%")[0]), self._context is not None, own[1]) if peer and own else None

    def switch_to_http2(self, client: Http1Downstream, peer: Asker) -> Http2Downstream:
        """Hands the connection of a client that has asked nothing yet to the other protocol."""
        assert client.transport is not None
        switched = Http2Downstream(self, peer)
        self._clients[switched] = self._clients.pop(client)
        client.transport.set_protocol(switched)
        switched.connection_made(client.transport)
        return switched

    def grant_for_stream(self, *, is_first: bool) -> Grant | None:
        """None: there are too many. A client's further streams are refused sooner than new clients, its first later."""
        left_part = LEFT_PART / 2 if is_first else LEFT_PART * 2
        if self._account.used < self._account.limit * (1 - left_part):
            return self._account.take(1, self._loop.time())
        self._account.refuse(self._loop.time())
        self._counters.over_limit += 1
        return None

    def lost(self, client: HttpClient) -> None:
        grant = self._clients.pop(client, None)
        if grant is not None:
            self._counters.active -= 1
            grant.let_go()

    async def _tick(self) -> None:
        while not self.is_leaving or self._clients:
            await asyncio.sleep(TICK_S)
            for number, client in enumerate(list(self._clients), 1):
                try:
                    client.tick(time.monotonic())
                except Exception:
                    log.exception("client_not_looked_at")  # the others still are
                if number % LOOKS_A_TURN == 0:
                    await asyncio.sleep(0)

    def stop_accepting(self) -> None:
        super().stop_accepting()
        self.is_leaving = True
        for client in list(self._clients):
            client.close_if_idle()

    def abort(self) -> None:
        self.stop_accepting()
        for client in list(self._clients):
            client.reset()

    def connections(self) -> list[HttpClient]:
        return list(self._clients)

    def update(self, route: Route) -> None:
        """It follows rules, and no route."""

    def show(self) -> tuple[ShownEndpoint, ...]:
        return ()
