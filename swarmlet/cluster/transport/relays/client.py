"""The asking side of relays: a connection to the peer per relayed one, kept for the next one where possible.

Rules:
- A relay begins with a request that carries its header; nothing else is sent before the peer has accepted it, so a
  refused or lost attempt can be made again elsewhere without losing a byte.
- A connection whose relay ended cleanly (or was refused) waits for the next one: at most `IDLE_PER_PEER_MAX` per
  peer and `idle_max` in all, for `IDLE_S`. One that turns out to be dead is replaced by a fresh one, once.
- At most `DIALS_PER_PEER_MAX` connections to a peer are being made: many at once would only slow each other down.
  It is one while short relays to a near peer keep freeing connections. Relays then wait for the processor, and more
  handshakes would take it from them.
- Overload must not feed itself. A relay that is given up costs its connection, and the oldest of a long queue is about
  to be given up. So a connection that is made, or becomes idle, goes to the newest relay that waits (Maurer, "Fail at
  Scale", ACM Queue 2015: LIFO), and a dial goes on when the relay that caused it is gone.
- One whose peer's host has vanished is ended when its bytes are unanswered for too long, or by `drop`.
"""

import asyncio
import time
from collections.abc import Callable
from math import inf

from msgspec import Struct, field

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_tls import PeerContexts
from swarmlet.cluster.transport.dial import dial
from swarmlet.cluster.transport.errors import STOPPING, PeerUnavailable, RemoteError
from swarmlet.cluster.transport.mux import Received, Stream
from swarmlet.cluster.transport.relays.stream import RelayCarrier
from swarmlet.cluster.transport.rpc.requests import Form, decode_refusal, encode_request
from swarmlet.cluster.transport.sockets import least_round_trip_s
from swarmlet.model.ids import Address, NodeId

IDLE_PER_PEER_MAX = 256
IDLE_S = 30.0
RESERVE_PER_PEER, SURPLUS_IDLE_S = 16, 3.0
"""Connections beyond the reserve wait only briefly. Were they closed at once, each burst would pay for handshakes, fall
behind by them, and so make the next burst."""
DIALS_PER_PEER_MAX = 8
"""A handshake costs as much as ten short relays. With 32 at once a busy peer does little else while any relay waits."""
NEAR_S = 0.002
"""Below this round trip, a handshake spends more time computing than waiting."""
TURNOVER_S = 0.5
"""After a relay has freed a connection, the next one is expected for this long."""

ProtocolFactory = Callable[[], asyncio.Protocol]


class RelayClient(RelayCarrier):
    """One dialled connection; carries one relay at a time."""

    def __init__(
        self,
        target: NodeId,
        address: Address,
        on_idle: Callable[["RelayClient"], None],
        on_lost: Callable[["RelayClient"], None],
    ) -> None:
        super().__init__(has_dialled=True)
        self.peer, self.address = target, address
        self._on_idle, self._on_lost = on_idle, on_lost
        self.is_fresh = True
        """It has not idled yet."""
        self.idle_since = 0.0
        self.is_near = False
        self._answer: asyncio.Future[asyncio.Transport] | None = None
        self._factory: ProtocolFactory | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.is_near = least_round_trip_s(transport.get_extra_info("socket")) < NEAR_S
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(PeerUnavailable(self.peer, f"connection lost: {exc or 'closed'}"))
        super().connection_lost(exc)
        self._on_lost(self)

    async def open(self, header: bytes, factory: ProtocolFactory) -> asyncio.Transport:
        """The relay's transport once the peer accepted. Raises `RemoteError` when it refused, `PeerUnavailable`."""
        if self.wire is None:
            raise PeerUnavailable(self.peer, "connection closed")
        self._factory = factory
        self._answer = asyncio.get_running_loop().create_future()
        self.mux.send(self.mux.open(), encode_request(Form.RELAY, "", header), ends_message=True)
        self.write_out()
        try:
            return await self._answer
        except asyncio.CancelledError:
            # The peer may accept at any moment now; a relay that nobody holds must not stay.
            self.abort()
            raise
        finally:
            self._answer = self._factory = None

    def on_message(self, received: Received) -> None:
        """The peer has accepted the relay, whose first bytes may follow in the same segment."""
        if self._answer is None or self._answer.done() or self._factory is None:
            self.abort()
        else:
            self._answer.set_result(self.carry(received.stream, self._factory()))

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        """The peer has refused the relay."""
        if self._answer is None or self._answer.done() or failure is None:
            self.abort()
        else:
            self._answer.set_exception(decode_refusal(failure))
            self.mux.end(stream)
            self.finished()

    def finished(self) -> None:
        super().finished()
        self._on_idle(self)


class RelayCounters(Struct):
    opened: int = 0
    reused: int = 0
    """Of `opened`: without a new connection."""
    refused: int = 0


class _Queue(Struct):
    """The relays that wait for a connection to one address of a peer."""

    target: NodeId
    address: Address
    waiting: dict[asyncio.Future[RelayClient], float] = field(default_factory=dict)
    """Oldest first, and since when. One that was given up stays until the next turn of the loop."""
    dials: int = 0
    """Under way."""

    def serve_newest(self, client: RelayClient) -> bool:
        """False: no relay waits."""
        while self.waiting:
            wanted, _ = self.waiting.popitem()
            if not wanted.cancelled():
                wanted.set_result(client)
                return True
        return False

    def fail_oldest(self, error: PeerUnavailable, dialled_at: float) -> None:
        """Unless it came after the dial began: the peer may be back since, so it gets a dial of its own."""
        wanted = next((each for each in self.waiting if not each.cancelled()), None)
        if wanted is not None and self.waiting[wanted] <= dialled_at:
            del self.waiting[wanted]
            wanted.set_exception(error)


class RelayPool:
    """All relay connections of this agent to its peers, in use or idle."""

    def __init__(self, credentials: PeerContexts, scope: TaskScope, idle_max: int) -> None:
        """`scope` owns the dials."""
        self._credentials, self._scope = credentials, scope
        self._idle_max = idle_max
        self.connections: set[RelayClient] = set()
        self._idle: dict[NodeId, list[RelayClient]] = {}
        self._queues: dict[tuple[NodeId, Address], _Queue] = {}
        self._freed_at: dict[NodeId, float] = {}
        """When a relay to a near peer last freed its connection."""
        self._closed = False
        self.counters = RelayCounters()

    async def open(
        self, target: NodeId, address: Address, header: bytes, factory: ProtocolFactory
    ) -> asyncio.Transport:
        """Has no deadline of its own: the caller cancels it."""
        while True:
            client = self._take_idle(target, address) or await self._idle_or_fresh(target, address)
            is_fresh = client.is_fresh
            try:
                transport = await client.open(header, factory)
            except RemoteError:
                self.counters.refused += 1
                raise
            except PeerUnavailable:
                if is_fresh:
                    raise
                # It had died unnoticed; so may have the others that idle.
                continue
            self.counters.opened += 1
            self.counters.reused += not is_fresh
            return transport

    async def _idle_or_fresh(self, target: NodeId, address: Address) -> RelayClient:
        """The peer's answer to a relay is not waited for here: a task that takes long to connect delays no other."""
        if self._closed:
            raise PeerUnavailable(target, STOPPING)
        queue = self._queues.setdefault((target, address), _Queue(target, address))
        wanted: asyncio.Future[RelayClient] = asyncio.get_running_loop().create_future()
        queue.waiting[wanted] = time.monotonic()
        self._dial_enough(queue)
        try:
            return await wanted
        except asyncio.CancelledError:
            queue.waiting.pop(wanted, None)
            if not wanted.cancelled() and wanted.exception() is None:  # it got one in this very turn
                self._keep(wanted.result())
            raise

    def _dial_enough(self, queue: _Queue) -> None:
        has_turnover = time.monotonic() - self._freed_at.get(queue.target, -inf) < TURNOVER_S
        while queue.dials < min(len(queue.waiting), 1 if has_turnover else DIALS_PER_PEER_MAX):
            queue.dials += 1
            self._scope.spawn(self._dial_for(queue))

    async def _dial_for(self, queue: _Queue) -> None:
        dialled_at = time.monotonic()
        try:
            fresh = await self._dial_fresh(queue.target, queue.address)
        except PeerUnavailable as error:
            queue.fail_oldest(error, dialled_at)
        else:
            if not queue.serve_newest(fresh):
                self._keep(fresh)  # until the peer misses its hello, in two seconds: for the rest of this rush
        finally:
            queue.dials -= 1
        self._dial_enough(queue)

    async def _dial_fresh(self, target: NodeId, address: Address) -> RelayClient:
        credentials = self._credentials
        fresh = RelayClient(target, address, self._free, self._forget)
        self.connections.add(fresh)
        try:
            # A client waits, and there may be another way: by the agent's port, or by a third node.
            await dial(target, address, credentials.relay_context, fresh, credentials.bars, is_patient=False)
        except BaseException:
            fresh.abort()
            self.connections.discard(fresh)
            raise
        return fresh

    def expire(self, now: float) -> None:
        """Called now and then by the owner."""
        for target, clients in list(self._idle.items()):
            while clients:  # oldest first
                patience_s = SURPLUS_IDLE_S if len(clients) > RESERVE_PER_PEER else IDLE_S
                if now - clients[0].idle_since <= patience_s:
                    break
                clients.pop(0).close()
            if not clients:
                del self._idle[target]
        self._queues = {place: queue for place, queue in self._queues.items() if queue.waiting or queue.dials}
        self._freed_at = {peer: at for peer, at in self._freed_at.items() if time.monotonic() - at < TURNOVER_S}

    def close(self) -> None:
        """After its scope."""
        self._closed = True
        self._idle.clear()
        for queue in self._queues.values():
            for _ in range(len(queue.waiting)):
                queue.fail_oldest(PeerUnavailable(queue.target, STOPPING), time.monotonic())
        for client in list(self.connections):
            client.abort()

    def _take_idle(self, target: NodeId, address: Address) -> RelayClient | None:
        clients = self._idle.get(target, [])
        while clients:
            client = clients.pop()
            if client.is_open and client.address == address:
                return client
            client.close()
        return None

    def _free(self, client: RelayClient) -> None:
        if client.is_near:
            self._freed_at[client.peer] = time.monotonic()
        self._keep(client)

    def _keep(self, client: RelayClient) -> None:
        client.is_fresh = False
        queue = self._queues.get((client.peer, client.address))
        if client.is_open and queue is not None and queue.serve_newest(client):
            return
        clients = self._idle.setdefault(client.peer, [])
        is_full = len(clients) >= IDLE_PER_PEER_MAX or sum(map(len, self._idle.values())) >= self._idle_max
        if is_full or not client.is_open:
            client.close()
            return
        client.idle_since = asyncio.get_running_loop().time()
        clients.append(client)

    def _forget(self, client: RelayClient) -> None:
        self.connections.discard(client)
        clients = self._idle.get(client.peer)
        if clients and client in clients:
            clients.remove(client)
