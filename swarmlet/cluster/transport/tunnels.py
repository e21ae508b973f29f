"""Connections between two agents that cannot dial each other, through a third that reaches both.

A tunnel is a bidirectional stream to the gateway, which passes it on to the target. Each end is a TCP connection within
its own host, so the usual mTLS handshake runs through the tunnel: the gateway can neither read nor impersonate.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from msgspec import Struct

from swarmlet._util.channel import Channel, copy_messages, run_with_background
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.dial import CONNECT_TIMEOUT_S, HANDSHAKE_TIMEOUT_S
from swarmlet.cluster.transport.errors import CallFailed, NoConnection, Target
from swarmlet.cluster.transport.rpc.declarations import EMPTY, DuplexRpc, TrustLevel
from swarmlet.cluster.transport.sockets import open_listener
from swarmlet.model.ids import Address, NodeId

LOOPBACK = "127.0.0.1"
CHUNK_BYTES = 64 << 10
NOT_CONNECTED = "it accepts no connections, and is connected neither to this node nor to a voter"

Duplex = Callable[[Target, DuplexRpc[Any], Any, Channel], Awaitable[None]]
"""`PeerNetwork.duplex`."""


class _TunnelRequest(Struct, frozen=True):
    target: NodeId


# The caller sends FORWARD to the gateway, which is a Raft voter, and the gateway sends DELIVER to the target.
FORWARD = DuplexRpc("tunnel.forward", _TunnelRequest, TrustLevel.MEMBER)  # a tunnel leads only to a peer port
DELIVER = DuplexRpc("tunnel.deliver", EMPTY, TrustLevel.VOTER)


class _SocketChannel:
    """A TCP connection as a channel. Its end raises `EOFError`."""

    def __init__(self) -> None:
        self.connection: socket.socket | None = None

    async def accept(self) -> None:
        pass

    async def send(self, message: bytes) -> None:
        assert self.connection is not None
        await asyncio.get_running_loop().sock_sendall(self.connection, message)

    async def receive(self) -> bytes:
        assert self.connection is not None
        if data := await asyncio.get_running_loop().sock_recv(self.connection, CHUNK_BYTES):
            return data
        raise EOFError


class _Entrance(_SocketChannel):
    """The caller's end of a tunnel. Once the target has accepted, it listens on loopback for one connection."""

    def __init__(self) -> None:
        super().__init__()
        self.address: asyncio.Future[Address | None] = asyncio.get_running_loop().create_future()
        """Where to connect, or None if the tunnel could not be opened."""

    async def accept(self) -> None:
        with open_listener(Address(LOOPBACK, 0), backlog=1) as listener:
            self.address.set_result(Address(*listener.getsockname()))
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                self.connection, _ = await asyncio.get_running_loop().sock_accept(listener)
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class Tunnels:
    """Tunnels between two agents through a third, the gateway. This class implements all three roles."""

    def __init__(
        self,
        duplex: Duplex,
        is_directly_reachable: Callable[[NodeId], bool],
        is_connected: Callable[[NodeId], bool],
        listen_address: Callable[[], Address],
        scope: TaskScope,
        list_gateways: Callable[[], list[NodeId]],
        is_alive: Callable[[NodeId], bool],
    ) -> None:
        """Create the service. `duplex` opens a stream to a peer, and `listen_address` returns this agent's port."""
        self._duplex = duplex
        self._is_directly_reachable = is_directly_reachable
        self._is_connected = is_connected
        self._listen_address = listen_address
        self._scope = scope
        self._list_gateways = list_gateways
        self._is_alive = is_alive

    async def open(self, target: NodeId) -> Address:
        """Open a tunnel, and return a loopback address that leads one connection through it. Raises `NoConnection`."""
        if address := await self._open_through(self._list_gateways(), target):
            return address
        raise NoConnection(target, NOT_CONNECTED)

    async def open_detour(self, target: NodeId) -> Address | None:
        """Open a tunnel to a peer that could not be dialled directly, or return None if that is unlikely to work.

        Only a live target and already connected gateways are tried. Waiting for others would delay the next direct
        dial.
        """
        gateways = [gateway for gateway in self._list_gateways() if gateway != target and self._is_connected(gateway)]
        return await self._open_through(gateways, target) if self._is_alive(target) else None

    async def _open_through(self, gateways: list[NodeId], target: NodeId) -> Address | None:
        """Try the gateways in order, and return the local address of the first tunnel that opens, if any."""
        for gateway in filter(self._is_directly_reachable, gateways):
            entrance = _Entrance()
            tunnel_task = self._scope.spawn(self._run_tunnel(gateway, target, entrance))
            try:
                # The task completes `entrance.address`: with a loopback address once the target accepts, or with None
                # on failure. The wait covers both hops: to the gateway, and from there to the target.
                await asyncio.wait([entrance.address], timeout=2 * CONNECT_TIMEOUT_S)
            finally:
                if not entrance.address.done():
                    tunnel_task.cancel()
            if entrance.address.done() and (address := entrance.address.result()):
                return address
        return None

    async def _run_tunnel(self, gateway: NodeId, target: NodeId, entrance: _Entrance) -> None:
        """Run a tunnel's stream to the gateway until it ends, and then close the tunnel's local end."""
        try:
            # Errors need no handling here: the connection inside the tunnel is closed, and its user sees that.
            with suppress(CallFailed, EOFError, OSError):
                await self._duplex(gateway, FORWARD, _TunnelRequest(target), entrance)
        finally:
            if entrance.connection is not None:
                entrance.connection.close()
            if not entrance.address.done():
                entrance.address.set_result(None)

    async def forward(self, _sender: NodeId, request: _TunnelRequest, channel: Channel) -> None:
        """Act as the gateway: connect a caller's tunnel stream to its target."""
        if not self._is_directly_reachable(request.target):
            raise NoConnection(request.target, NOT_CONNECTED)
        await self._duplex(request.target, DELIVER, None, channel)

    async def deliver(self, _sender: NodeId, _request: None, channel: Channel) -> None:
        """Act as the target: connect a tunnel to this agent's own peer port, where the usual mTLS handshake runs."""
        host, port = self._listen_address()
        if host in ("0.0.0.0", "::"):  # nosec B104 # binds nothing
            host = LOOPBACK
        local = _SocketChannel()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family) as local.connection, suppress(EOFError, OSError):
            local.connection.setblocking(False)
            local.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(local.connection, (host, port))
            await channel.accept()
            await run_with_background(copy_messages(local, channel), copy_messages(channel, local))
