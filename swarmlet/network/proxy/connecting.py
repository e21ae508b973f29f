"""One published port of the proxy: joins each client to an endpoint.

Rules:
- A client is not read before an endpoint is connected (`endpoints`), so attempts can be repeated without losing a byte.
  When none can be, it is reset, and at once where nobody will ever listen.
- A client is joined to an endpoint only after the attempt has returned. An attempt may be given up in the very turn in
  which its connection was made (a process that has stood still finds both waiting), and takes that connection with it.
- All ports share one account of the process's budget; a client that finds it empty is reset at once. So is one beyond
  the limit of its service.
"""

import asyncio
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import partial

from msgspec import Struct

from swarmlet._util.connection_budget import Account, Grant, buffer_bytes
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.accepting import Acceptor
from swarmlet.cluster.transport.proxy_protocol import header
from swarmlet.cluster.transport.sockets import MayBeLost, refuse
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address
from swarmlet.network.protocol.callers import may_call, plain
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.shown import ShownEndpoint
from swarmlet.network.protocol.table import Route
from swarmlet.network.proxy.balancer import EndpointLoad
from swarmlet.network.proxy.endpoints import Endpoints
from swarmlet.network.proxy.idle import IdleTimer
from swarmlet.network.proxy.pipe import Pipe, join
from swarmlet.network.proxy.sockets import original_destination
from swarmlet.network.proxy.to_tasks import ToTasks

DESCRIPTORS_A_CLIENT = 2
"""Its own connection and the one to an endpoint."""

HandOut = Callable[[socket.socket], bool]
"""Whether another process serves this client, who then is its own."""
ClientAt = Callable[[str], NamedService | None]
"""Whose task on this node has an address."""


class ProxyCounters(Struct):
    ports: int = 0
    """That listen now."""
    accepted: int = 0
    connected: int = 0
    """Joined to an endpoint."""
    failed: int = 0
    """Reset because no endpoint could be connected in time."""
    over_limit: int = 0
    not_allowed: int = 0
    """By the service's own choice (`allow_from`)."""
    attempts_failed: int = 0
    active: int = 0
    datagram_clients: int = 0
    """Of UDP ports, at present."""
    datagrams_dropped: int = 0
    """Since no task or relay could take them, or their clients no answer."""

    def drop_datagram(self) -> None:
        self.datagrams_dropped += 1


class TcpPort(ABC):
    """A port with clients, who may be given to `take`, or come by themselves after `listen`."""

    route: Route

    def __init__(self, account: Account, counters: ProxyCounters) -> None:
        """The account pays for clients."""
        self._account, self._counters = account, counters
        self._loop = asyncio.get_running_loop()  # asking for it each time costs a system call
        self._acceptor: Acceptor | None = None
        self._grant: Grant | None = None
        self.handed_on: socket.socket | None = None
        """What a process that succeeds this one listens with."""

    def listen(self, listener: socket.socket, grant: Grant, hand_out: HandOut, client_at: ClientAt) -> None:
        """`grant` is for this socket."""
        self.handed_on, self._grant = listener, grant

        def on_accepted(accepted: socket.socket, source: tuple[str, int]) -> None:
            if self.route.callers is not None and not self._may_call(accepted, plain(source[0]), client_at):
                self._counters.not_allowed += 1
                refuse(accepted)
            elif not hand_out(accepted):
                self.take(accepted)

        self._acceptor = Acceptor(listener, on_accepted)

    def _may_call(self, accepted: socket.socket, host: str, client_at: ClientAt) -> bool:
        """This node itself always may."""
        return host == plain(accepted.getsockname()[0]) or may_call(self.route.callers, host, client_at(host))

    def stop_accepting(self) -> None:
        """Connections in flight go on."""
        if self._acceptor is not None:
            self._acceptor.close()
        if self._grant is not None:
            self._grant.let_go()
            self._grant = None

    def _grant_for(self, accepted: socket.socket, descriptors: int, left: int = 0) -> Grant | None:
        """`left`: for others. None: there are too many, and this client was sent away."""
        now, held = self._loop.time(), descriptors * self.active
        if self._account.has_room(descriptors + left, held, self._counters.ports):
            grant = self._account.take(descriptors, now, held, self._counters.ports)
        else:
            self._account.refuse(now)
            grant = None
        if grant is None:
            self._counters.over_limit += 1
            refuse(accepted)
            return None
        self._counters.accepted += 1
        self._counters.active += 1
        return grant

    @property
    @abstractmethod
    def active(self) -> int:
        """Clients, at present."""

    @abstractmethod
    def take(self, accepted: socket.socket) -> None: ...

    @abstractmethod
    def update(self, route: Route) -> None: ...

    @abstractmethod
    def show(self) -> tuple[ShownEndpoint, ...]: ...

    @abstractmethod
    def connections(self) -> Iterable[MayBeLost]:
        """On both sides."""

    @abstractmethod
    def abort(self) -> None: ...


class ProxyListener(TcpPort):
    def __init__(
        self,
        route: Route,
        first_turn: int,
        tasks: ToTasks,
        scope: TaskScope,
        account: Account,
        counters: ProxyCounters,
        *,
        port: int = 0,
    ) -> None:
        super().__init__(account, counters)
        self._tasks, self._scope = tasks, scope
        self._endpoints = Endpoints(route, first_turn, tasks, port)
        self._clients: dict[Pipe, Grant] = {}
        self._upstreams: dict[Pipe, tuple[EndpointLoad, Grant]] = {}
        self._idle_timers: dict[Pipe, IdleTimer] = {}
        self.route = route

    @property
    def active(self) -> int:
        return len(self._clients)

    def update(self, route: Route) -> None:
        self.route = route
        self._endpoints.update(route)

    def show(self) -> tuple[ShownEndpoint, ...]:
        return self._endpoints.balancer.show(self._loop.time())

    def connections(self) -> list[Pipe]:
        return [*self._clients, *self._upstreams]

    def abort(self) -> None:
        self.stop_accepting()
        for pipe in self.connections():
            pipe.reset()

    def take(self, accepted: socket.socket) -> None:
        if 0 < self.route.choice.connections_max <= self.active:
            self._endpoints.note_refusal(_name_of(accepted), "over_limit")
            self._counters.over_limit += 1
            refuse(accepted)
            return
        grant = self._grant_for(accepted, DESCRIPTORS_A_CLIENT)
        if grant is None:
            return
        client = Pipe(self._client_lost, buffer_bytes=buffer_bytes(self._counters.active))
        self._clients[client] = grant
        serving = self._scope.spawn(self._serve(client, accepted, _name_of(accepted)))
        serving.add_done_callback(lambda _: self._close_if_unowned(client, accepted))

    def _close_if_unowned(self, client: Pipe, accepted: socket.socket) -> None:
        """Where serving ended before there was a transport, nobody else closes the socket."""
        if client in self._clients and client.transport is None:
            accepted.close()
            self._client_lost(client)

    def _client_lost(self, client: Pipe) -> None:
        if client in self._idle_timers:
            self._idle_timers.pop(client).cancel()
        grant = self._clients.pop(client, None)
        if grant is not None:
            self._counters.active -= 1
            grant.let_go()

    async def _serve(self, client: Pipe, accepted: socket.socket, name: str) -> None:
        try:
            await self._loop.connect_accepted_socket(lambda: client, accepted)
            attempt = partial(self._connect, client, name)
            if not await self._endpoints.connect(name, attempt, lambda: client.transport is not None):
                self._counters.failed += 1
                client.reset()
        except OSError:  # it had gone before it was taken over
            client.reset()
        except BaseException:
            client.reset()
            raise

    async def _connect(self, client: Pipe, name: str, load: EndpointLoad, timeout_s: float) -> Exception | None:
        """Why this endpoint could not be connected, if so; nothing of the client's bytes was touched then."""
        grant = self._clients.get(client)
        if grant is None:
            return None  # it has gone in this very turn
        endpoint = load.endpoint
        greeting = _greeting(client) if endpoint.target_port in endpoint.header_ports else b""
        upstream = Pipe(self._upstream_lost, buffer_bytes=client.buffer_bytes, greeting=greeting)
        self._upstreams[upstream] = load, grant.hold()
        load.active += 1
        try:
            await self._tasks.connect(endpoint, upstream, name, timeout_s)
            if upstream not in self._upstreams:
                raise ConnectionResetError("it ended the connection at once")
        except (OSError, SwarmletError) as error:
            upstream.reset()
            self._upstream_lost(upstream)
            self._counters.attempts_failed += 1
            return error
        except BaseException:
            self._upstream_lost(upstream)
            raise
        if self.route.choice.idle_s and client.transport is not None:
            accepted = client.transport.get_extra_info("socket")
            self._idle_timers[client] = IdleTimer(accepted, self.route.choice.idle_s, partial(_reset, client, upstream))
        join(client, upstream)
        self._counters.connected += 1
        return None

    def _upstream_lost(self, upstream: Pipe) -> None:
        load, grant = self._upstreams.pop(upstream, (None, None))
        if load is not None and grant is not None:
            load.active -= 1
            grant.let_go()


def _reset(client: Pipe, upstream: Pipe) -> None:
    client.reset()
    upstream.reset()


def _name_of(client: socket.socket) -> str:
    """Its address; empty where it has gone, or has none."""
    try:
        peer = client.getpeername()
    except OSError:
        return ""
    return plain(peer[0]) if peer else ""


def _greeting(client: Pipe) -> bytes:
    """What a task hears first that wants to know who the client is."""
    if client.transport is None or (source := client.transport.get_extra_info("peername")) is None:
        return b""  # it has gone
    accepted = client.transport.get_extra_info("socket")
    asked = original_destination(accepted) or Address(*accepted.getsockname()[:2])
    return header(Address(plain(source[0]), source[1]), asked._replace(host=plain(asked.host)))
