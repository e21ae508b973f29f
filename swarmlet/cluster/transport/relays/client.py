"""The client side of relays: a pool of peer connections, each carrying one relayed connection at a time.

- A relay starts with a request that carries its header. No data is sent until the peer accepts, so a failed attempt can
  be retried elsewhere without loss.
- After a clean end or a refusal the connection is pooled, up to `idle_max` in total. A pooled connection that turns out
  to be dead is replaced by a new one, once.
- `sizing` decides from the round-trip time how many dials run at once and how long connections are kept.
- A free connection goes to the newest waiter (LIFO; Maurer, "Fail at Scale", ACM Queue 2015), since the oldest is about
  to time out, which would waste the connection. A dial continues even if its waiter is gone.
- A peer without an address offers its connections (`offers`), and also closes those that idle.
- A connection to a vanished host is aborted when its data stays unacknowledged for too long, or by `drop`.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from math import inf

from msgspec import Struct, field

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_tls import ALPN_RELAY, AuthenticatedPeer, PeerTlsContexts
from swarmlet.cluster.transport.dial import CONNECT_TIMEOUT_S, dial
from swarmlet.cluster.transport.errors import STOPPING, NoConnection, PeerUnavailable, RemoteError
from swarmlet.cluster.transport.mux import DataReceived, Stream
from swarmlet.cluster.transport.relays import sizing
from swarmlet.cluster.transport.relays.stream import RelayConnection
from swarmlet.cluster.transport.rpc.requests import RequestKind, decode_remote_error, encode_request
from swarmlet.cluster.transport.sockets import min_round_trip_s
from swarmlet.model.ids import NO_ADDRESS, Address, NodeId

ProtocolFactory = Callable[[], asyncio.Protocol]


class RelayClient(RelayConnection):
    """An outgoing connection that carries one relay at a time."""

    def __init__(
        self,
        target: NodeId,
        address: Address,
        on_idle: Callable[["RelayClient"], None],
        on_lost: Callable[["RelayClient"], None],
    ) -> None:
        super().__init__(has_dialled=True)
        self.peer = target
        self.address = address
        self._on_idle = on_idle
        self._on_lost = on_lost
        self.is_fresh = True
        """Whether the connection is newly dialled and has never been pooled."""
        self.is_unused = True
        self.idle_since = 0.0
        self.round_trip_s = 0.0
        self._answer: asyncio.Future[asyncio.Transport] | None = None
        self._factory: ProtocolFactory | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Record the kernel's round-trip time to the peer."""
        self.round_trip_s = min_round_trip_s(transport.get_extra_info("socket"))
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail a pending relay request and leave the pool."""
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(PeerUnavailable(self.peer, f"connection lost: {exc or 'closed'}"))
        super().connection_lost(exc)
        self._on_lost(self)

    async def open(self, header: bytes, factory: ProtocolFactory) -> asyncio.Transport:
        """Request a relay and return its transport. Raises `RemoteError` if refused, or `PeerUnavailable`."""
        if self.wire is None:
            raise PeerUnavailable(self.peer, "connection closed")
        self._factory = factory
        self.is_unused = False
        self._answer = asyncio.get_running_loop().create_future()
        self.mux.send(self.mux.open(), encode_request(RequestKind.RELAY, "", header), ends_message=True)
        self.flush_output()
        try:
            return await self._answer
        except asyncio.CancelledError:
            # The peer may still accept, and a relay without an owner must not stay open.
            self.abort()
            raise
        finally:
            self._answer = self._factory = None

    def on_message(self, received: DataReceived) -> None:
        """Start the relay that the peer has accepted. Its first bytes may follow in the same segment."""
        if self._answer is None or self._answer.done() or self._factory is None:
            self.abort()
        else:
            self._answer.set_result(self.start_relay(received.stream, self._factory()))

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        """Fail the pending request with the peer's refusal."""
        if self._answer is None or self._answer.done() or failure is None:
            self.abort()
        else:
            self._answer.set_exception(decode_remote_error(failure))
            self.mux.end(stream)
            self.on_relay_finished()

    def on_relay_finished(self) -> None:
        """Return the connection to the pool after its relay has ended."""
        super().on_relay_finished()
        self._on_idle(self)


class RelayCounters(Struct):
    """Counts of outgoing relays."""

    opened: int = 0
    reused: int = 0
    """Opened relays that used a pooled connection."""
    refused: int = 0


class _Queue(Struct):
    """The relays that wait for a connection to one address of a peer."""

    target: NodeId
    address: Address
    waiting: dict[asyncio.Future[RelayClient], float] = field(default_factory=dict)
    """Waiters and their start times, oldest first. A cancelled one stays until the next loop iteration."""
    dials: int = 0
    """The number of dials in progress."""

    def serve_newest(self, client: RelayClient) -> bool:
        """Give the connection to the newest waiter. Return False if there is none."""
        while self.waiting:
            waiter, _ = self.waiting.popitem()
            if not waiter.cancelled():
                waiter.set_result(client)
                return True
        return False

    def fail_oldest(self, error: PeerUnavailable, dialled_at: float) -> None:
        """Fail the oldest waiter, unless it arrived after the dial began and so deserves its own dial."""
        waiter = next((future for future in self.waiting if not future.cancelled()), None)
        if waiter is not None and self.waiting[waiter] <= dialled_at:
            del self.waiting[waiter]
            waiter.set_exception(error)


class RelayPool:
    """The pool of this agent's outgoing relay connections, active and idle."""

    def __init__(self, credentials: PeerTlsContexts, scope: TaskScope, idle_max: int) -> None:
        """Create an empty pool whose dials run in `scope`."""
        self._credentials = credentials
        self._scope = scope
        self._idle_max = idle_max
        self.connections: set[RelayClient] = set()
        self._idle: dict[NodeId, list[RelayClient]] = {}
        self._queues: dict[tuple[NodeId, Address], _Queue] = {}
        self._freed_at: dict[NodeId, float] = {}
        """When a relay to a peer last freed its connection."""
        self._round_trips_s: dict[NodeId, float] = {}
        """As measured by the latest dial. Removed nodes stay in it, at a few bytes each."""
        self._warm: Mapping[NodeId, Address] = {}
        self._closed = False
        self.counters = RelayCounters()

    async def open(
        self, target: NodeId, address: Address, header: bytes, factory: ProtocolFactory
    ) -> asyncio.Transport:
        """Open a relay to a peer on a pooled or new connection. There is no timeout; the caller cancels."""
        while True:
            client = self._take_idle(target, address) or await self._idle_or_fresh(target, address)
            self._dial_in_advance(target)
            is_fresh = client.is_fresh
            try:
                transport = await client.open(header, factory)
            except RemoteError:
                self.counters.refused += 1
                raise
            except PeerUnavailable:
                if is_fresh:
                    raise
                # The pooled connection was dead, as other idle ones may be.
                continue
            self.counters.opened += 1
            self.counters.reused += not is_fresh
            return transport

    async def _idle_or_fresh(self, target: NodeId, address: Address) -> RelayClient:
        """Wait for a freed or new connection, but not for the peer's response, so a slow task delays no other."""
        if self._closed:
            raise PeerUnavailable(target, STOPPING)

        queue = self._queues.setdefault((target, address), _Queue(target, address))
        waiter: asyncio.Future[RelayClient] = asyncio.get_running_loop().create_future()
        queue.waiting[waiter] = time.monotonic()
        self._dial_enough(queue)
        try:
            return await waiter
        except asyncio.CancelledError:
            queue.waiting.pop(waiter, None)
            if not waiter.cancelled() and waiter.exception() is None:  # served just as it was cancelled
                self._keep(waiter.result())
            raise

    def _dial_enough(self, queue: _Queue, spare: int = 0) -> None:
        since_freed_s = time.monotonic() - self._freed_at.get(queue.target, -inf)
        dials_max = sizing.compute_dial_limit(self._round_trips_s.get(queue.target, 0.0), since_freed_s)
        while queue.dials < min(len(queue.waiting) + spare, dials_max):
            queue.dials += 1
            self._scope.spawn(self._dial_for(queue))

    def keep_warm(self, peers: Mapping[NodeId, Address]) -> None:
        """Keep idle connections to these peers, and dial the missing ones. The owner calls this periodically."""
        self._warm = peers
        for target in peers:
            self._dial_in_advance(target)

    def _dial_in_advance(self, target: NodeId) -> None:
        address = self._warm.get(target)
        if address is None or address == NO_ADDRESS or self._closed:
            return
        room = self._idle_max - sum(map(len, self._idle.values()))
        missing = min(sizing.WARM_PER_PEER - len(self._idle.get(target, ())), room)
        self._dial_enough(self._queues.setdefault((target, address), _Queue(target, address)), spare=missing)

    async def _dial_for(self, queue: _Queue) -> None:
        dialled_at = time.monotonic()
        try:
            fresh = await self._dial_fresh(queue.target, queue.address)
        except PeerUnavailable as error:
            queue.fail_oldest(error, dialled_at)
        else:
            self._round_trips_s[queue.target] = fresh.round_trip_s
            if not queue.serve_newest(fresh):
                fresh.flush_output()  # the peer closes a connection that sends no hello
                self._keep(fresh)
        finally:
            queue.dials -= 1
        self._dial_enough(queue)

    async def _dial_fresh(self, target: NodeId, address: Address) -> RelayClient:
        if address == NO_ADDRESS:
            await asyncio.sleep(CONNECT_TIMEOUT_S)  # `adopt` serves the waiters meanwhile
            raise NoConnection(target, "it accepts no connections, and has not opened one to this node")
        credentials = self._credentials
        fresh = RelayClient(target, address, self._free, self._forget)
        self.connections.add(fresh)
        try:
            # Use the short timeout: a client is waiting, and another route (the agent's port, a third node) may work.
            context = credentials.context_for(ALPN_RELAY)
            await dial(target, address, context, fresh, credentials.check_peer, is_patient=False, is_relay=True)
        except BaseException:
            fresh.abort()
            self.connections.discard(fresh)
            raise
        return fresh

    def adopt(self, transport: asyncio.BaseTransport, proof: AuthenticatedPeer) -> None:
        """Pool a connection that a peer offers."""
        unused = [client for client in self._idle.get(proof.node, ()) if client.is_unused and client.is_open]
        if len(unused) >= sizing.OFFERS_PER_PROCESS:
            unused[0].close()  # its replacement may reach another process that shares this port
        client = RelayClient(proof.node, NO_ADDRESS, self._free, self._forget)
        self.connections.add(client)
        client.attach(transport, proof)
        client.flush_output()
        self._keep(client)

    def has_offers(self, peer: NodeId) -> bool:
        """Return whether a peer has opened connections for this pool, whether or not they are free."""
        return bool(self._idle.get(peer)) or any(client.peer == peer for client in self.connections)

    def close_offers(self) -> None:
        """Close the offered connections that are idle, so that their peers offer them to this process's successor."""
        offered: list[RelayClient] = []
        for clients in self._idle.values():
            offered += [client for client in clients if client.address == NO_ADDRESS]
        for client in offered:
            client.close()

    def expire(self, now: float) -> None:
        """Close connections that have been idle for too long. The owner calls this periodically."""
        for target, clients in list(self._idle.items()):
            while clients and clients[0].address != NO_ADDRESS:  # oldest first
                is_warm = target in self._warm
                idle_max_s = sizing.compute_idle_limit_s(len(clients), clients[0].round_trip_s, is_warm=is_warm)
                if now - clients[0].idle_since <= idle_max_s:
                    break
                clients.pop(0).close()
            if not clients:
                del self._idle[target]

        self._queues = {place: queue for place, queue in self._queues.items() if queue.waiting or queue.dials}
        self._freed_at = {peer: at for peer, at in self._freed_at.items() if time.monotonic() - at < sizing.TURNOVER_S}

    def close(self) -> None:
        """Fail all waiters and abort all connections. Close the task scope first."""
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
            if client.is_open and client.address in (address, NO_ADDRESS):
                return client
            client.close()
        return None

    def _free(self, client: RelayClient) -> None:
        self._freed_at[client.peer] = time.monotonic()
        self._keep(client)

    def _keep(self, client: RelayClient) -> None:
        client.is_fresh = False
        queue = self._queues.get((client.peer, client.address))
        if client.is_open and queue is not None and queue.serve_newest(client):
            return

        # Nobody waits for it, so it goes to the pool if there is room.
        clients = self._idle.setdefault(client.peer, [])
        is_full = len(clients) >= sizing.IDLE_PER_PEER_MAX or sum(map(len, self._idle.values())) >= self._idle_max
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
