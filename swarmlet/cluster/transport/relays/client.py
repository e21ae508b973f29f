"""A pool of connections to peers, each of which carries one relay (a forwarded client connection) at a time.

- A relay starts with a request that carries its header. No data is sent until the peer accepts, so a failed attempt can
  be retried elsewhere without loss.
- After a clean end or a refusal the connection is pooled, up to `idle_max` in total. A pooled connection that turns out
  to be dead is replaced by a new one, once.
- `sizing` decides from the round-trip time how many dials run at once and how long connections are kept.
- A free connection goes to the newest waiter (LIFO; Maurer, "Fail at Scale", ACM Queue 2015), since the oldest is about
  to time out, which would waste the connection. A dial continues even if its waiter is gone.
- A peer without an address offers its connections (`offers`), and also closes those that idle.
- A connection to a vanished host is aborted when its data stays unacknowledged for too long.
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
        """Whether the connection comes straight from a dial, not from the pool. A failure on it is not retried."""
        self.is_unused = True
        """Whether no relay has been requested on the connection yet, however long it has been in the pool."""
        self.idle_since = 0.0
        self.round_trip_s = 0.0
        self._pending_relay: asyncio.Future[asyncio.Transport] | None = None
        """The outcome of the relay request that is waiting for the peer's response, if any."""
        self._factory: ProtocolFactory | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Record the kernel's round-trip time to the peer."""
        self.round_trip_s = min_round_trip_s(transport.get_extra_info("socket"))
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail a pending relay request and leave the pool."""
        if self._pending_relay is not None and not self._pending_relay.done():
            self._pending_relay.set_exception(PeerUnavailable(self.peer, f"connection lost: {exc or 'closed'}"))
        super().connection_lost(exc)
        self._on_lost(self)

    async def open(self, header: bytes, factory: ProtocolFactory) -> asyncio.Transport:
        """Request a relay and return its transport. Raises `RemoteError` if refused, or `PeerUnavailable`."""
        if self.wire is None:
            raise PeerUnavailable(self.peer, "connection closed")
        self._factory = factory
        self.is_unused = False
        self._pending_relay = asyncio.get_running_loop().create_future()
        self.mux.send(self.mux.open(), encode_request(RequestKind.RELAY, method="", body=header), ends_message=True)
        self.flush_output()
        try:
            # `on_message` completes the future if the peer accepts. `on_end` and `connection_lost` fail it.
            return await self._pending_relay
        except asyncio.CancelledError:
            # The peer may still accept, and a relay without an owner must not stay open.
            self.abort()
            raise
        finally:
            self._pending_relay = None
            self._factory = None

    def on_message(self, received: DataReceived) -> None:
        """Start the relay that the peer has accepted. Its first bytes may follow in the same segment."""
        if self._pending_relay is None or self._pending_relay.done() or self._factory is None:
            self.abort()  # no request is waiting for this response
        else:
            self._pending_relay.set_result(self.start_relay(received.stream, self._factory()))

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        """Fail the pending request with the peer's refusal."""
        if self._pending_relay is None or self._pending_relay.done() or failure is None:
            self.abort()  # no request is waiting, or the peer ended the stream without accepting or refusing it
        else:
            self._pending_relay.set_exception(decode_remote_error(failure))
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


class _WaitQueue(Struct):
    """The relays that wait for a connection to one address of a peer."""

    target: NodeId
    address: Address
    waiting: dict[asyncio.Future[RelayClient], float] = field(default_factory=dict)
    """Waiters and their start times, oldest first. A cancelled one stays until the next loop iteration."""
    dials: int = 0
    """The number of dials in progress."""

    def serve_newest(self, client: RelayClient) -> bool:
        """Give the connection to the newest waiter, as the oldest may soon time out. Return False if there is none."""
        while self.waiting:
            waiter, _ = self.waiting.popitem()
            if not waiter.cancelled():
                waiter.set_result(client)
                return True
        return False

    def fail_oldest(self, error: PeerUnavailable, dialled_at: float) -> None:
        """Fail the oldest waiter with a dial's error. A waiter that arrived after that dial began gets a new dial."""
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
        self._queues: dict[tuple[NodeId, Address], _WaitQueue] = {}
        self._freed_at: dict[NodeId, float] = {}
        """When a relay to a peer last freed its connection."""
        self._round_trips_s: dict[NodeId, float] = {}
        """The round-trip time to each peer, as measured by the latest dial. Entries are small and never removed."""
        self._warm_peers: Mapping[NodeId, Address] = {}
        """The peers to which idle connections are dialled in advance."""
        self._closed = False
        self.counters = RelayCounters()

    async def open(
        self, target: NodeId, address: Address, header: bytes, factory: ProtocolFactory
    ) -> asyncio.Transport:
        """Open a relay to a peer on a pooled or new connection. There is no timeout; the caller cancels."""
        while True:
            client = self._take_idle(target, address) or await self._wait_for_connection(target, address)
            self._dial_in_advance(target)
            is_fresh = client.is_fresh  # whether it comes straight from a dial, rather than from the pool
            try:
                transport = await client.open(header, factory)
            except RemoteError:
                self.counters.refused += 1
                raise
            except PeerUnavailable:
                if is_fresh:
                    raise
                # The pooled connection was dead. Try the next one, until a newly dialled connection fails too.
                continue
            self.counters.opened += 1
            if not is_fresh:
                self.counters.reused += 1
            return transport

    async def _wait_for_connection(self, target: NodeId, address: Address) -> RelayClient:
        """Wait until a connection to the peer is freed by another relay or newly dialled, and return it."""
        if self._closed:
            raise PeerUnavailable(target, STOPPING)

        queue = self._queues.setdefault((target, address), _WaitQueue(target, address))
        waiter: asyncio.Future[RelayClient] = asyncio.get_running_loop().create_future()
        queue.waiting[waiter] = time.monotonic()
        self._start_needed_dials(queue)
        try:
            return await waiter
        except asyncio.CancelledError:
            queue.waiting.pop(waiter, None)
            # If a connection was assigned just before the cancellation, pass it on so that it is not leaked.
            if not waiter.cancelled() and waiter.exception() is None:
                self._assign_or_pool(waiter.result())
            raise

    def _start_needed_dials(self, queue: _WaitQueue, spare: int = 0) -> None:
        """Start one dial per waiter, plus `spare` more, up to the peer's limit on concurrent dials."""
        since_freed_s = time.monotonic() - self._freed_at.get(queue.target, -inf)
        dials_max = sizing.compute_dial_limit(self._round_trips_s.get(queue.target, 0.0), since_freed_s)
        while queue.dials < min(len(queue.waiting) + spare, dials_max):
            queue.dials += 1
            self._scope.spawn(self._dial_for(queue))

    def keep_warm(self, peers: Mapping[NodeId, Address]) -> None:
        """Keep idle connections to these peers, and dial the missing ones. The owner calls this periodically."""
        self._warm_peers = peers
        for target in peers:
            self._dial_in_advance(target)

    def _dial_in_advance(self, target: NodeId) -> None:
        """Top up the idle connections to a peer that is kept warm, as far as the pool has room."""
        address = self._warm_peers.get(target)
        if address is None or address == NO_ADDRESS or self._closed:
            return
        free_pool_slots = self._idle_max - sum(map(len, self._idle.values()))
        missing = min(sizing.WARM_PER_PEER - len(self._idle.get(target, ())), free_pool_slots)
        self._start_needed_dials(self._queues.setdefault((target, address), _WaitQueue(target, address)), spare=missing)

    async def _dial_for(self, queue: _WaitQueue) -> None:
        """Dial one connection, and give it to the newest waiter or else to the pool. On failure, fail a waiter."""
        dialled_at = time.monotonic()
        try:
            new_client = await self._dial_fresh(queue.target, queue.address)
        except PeerUnavailable as error:
            queue.fail_oldest(error, dialled_at)
        else:
            self._round_trips_s[queue.target] = new_client.round_trip_s
            if not queue.serve_newest(new_client):
                new_client.flush_output()  # the peer closes a connection that sends no hello
                self._assign_or_pool(new_client)
        finally:
            queue.dials -= 1
        self._start_needed_dials(queue)  # for the waiters that remain, now that this dial's slot is free

    async def _dial_fresh(self, target: NodeId, address: Address) -> RelayClient:
        """Open a new connection to a peer. Raises `PeerUnavailable`."""
        if address == NO_ADDRESS:
            # The peer can't be dialled. Give it time to open a connection itself, which `adopt` passes to a waiter.
            await asyncio.sleep(CONNECT_TIMEOUT_S)
            raise NoConnection(target, "it accepts no connections, and has not opened one to this node")
        credentials = self._credentials
        new_client = RelayClient(target, address, self._on_connection_freed, self._forget)
        self.connections.add(new_client)
        try:
            # Use the short timeout: a client is waiting, and another route (the agent's port, a third node) may work.
            context = credentials.context_for(ALPN_RELAY)
            await dial(
                target, address, context, new_client, credentials.check_peer, allows_slow_handshake=False, is_relay=True
            )
        except BaseException:
            new_client.abort()
            self.connections.discard(new_client)
            raise
        return new_client

    def adopt(self, transport: asyncio.BaseTransport, proof: AuthenticatedPeer) -> None:
        """Add to the pool a connection that a peer has opened for this node, because the peer can't be dialled."""
        unused = [client for client in self._idle.get(proof.node, ()) if client.is_unused and client.is_open]
        if len(unused) >= sizing.OFFERS_PER_PROCESS:
            # This process has enough. The peer replaces a closed connection, and the replacement may reach another
            # process that listens on the same port.
            unused[0].close()
        client = RelayClient(proof.node, NO_ADDRESS, self._on_connection_freed, self._forget)
        self.connections.add(client)
        client.attach(transport, proof)
        client.flush_output()  # the peer closes a connection that sends no hello
        self._assign_or_pool(client)

    def has_offers(self, peer: NodeId) -> bool:
        """Return whether a peer that can't be dialled has opened connections for this pool, free or in use."""
        # Since the peer can't be dialled, every connection to it is one that it has opened.
        return bool(self._idle.get(peer)) or any(client.peer == peer for client in self.connections)

    def close_offers(self) -> None:
        """Close the idle connections that peers have opened, so that they reconnect to this process's successor."""
        offered: list[RelayClient] = []
        for clients in self._idle.values():
            offered += [client for client in clients if client.address == NO_ADDRESS]
        for client in offered:
            client.close()

    def expire(self, now: float) -> None:
        """Close connections that have been idle for too long. The owner calls this periodically."""
        for target, clients in list(self._idle.items()):
            # The list is sorted oldest first. `NO_ADDRESS` marks a connection that the peer has opened for this node;
            # the peer closes such a connection itself.
            while clients and clients[0].address != NO_ADDRESS:
                is_warm = target in self._warm_peers
                idle_max_s = sizing.compute_idle_limit_s(len(clients), clients[0].round_trip_s, is_warm=is_warm)
                if now - clients[0].idle_since <= idle_max_s:
                    break
                clients.pop(0).close()
            if not clients:
                del self._idle[target]

        # Drop bookkeeping that is no longer needed.
        self._queues = {key: queue for key, queue in self._queues.items() if queue.waiting or queue.dials}
        self._freed_at = {
            peer: freed_at
            for peer, freed_at in self._freed_at.items()
            if time.monotonic() - freed_at < sizing.TURNOVER_S
        }

    def close(self) -> None:
        """Fail all waiters and abort all connections. Close the task scope first."""
        self._closed = True
        self._idle.clear()
        for queue in self._queues.values():
            for _ in range(len(queue.waiting)):
                # Only a waiter that arrived before `dialled_at` is failed, so the current time covers all of them.
                queue.fail_oldest(PeerUnavailable(queue.target, STOPPING), dialled_at=time.monotonic())
        for client in list(self.connections):
            client.abort()

    def _take_idle(self, target: NodeId, address: Address) -> RelayClient | None:
        """Take the most recently used idle connection that is still usable, closing unusable ones on the way."""
        clients = self._idle.get(target, [])
        while clients:
            client = clients.pop()
            # The peer's address may have changed. A connection that the peer has opened (`NO_ADDRESS`) is unaffected.
            if client.is_open and client.address in (address, NO_ADDRESS):
                return client
            client.close()
        return None

    def _on_connection_freed(self, client: RelayClient) -> None:
        """Make a connection available again after its relay has ended."""
        self._freed_at[client.peer] = time.monotonic()
        self._assign_or_pool(client)

    def _assign_or_pool(self, client: RelayClient) -> None:
        """Give an available connection to the newest waiter, or else pool it, or else close it."""
        client.is_fresh = False
        queue = self._queues.get((client.peer, client.address))
        # The newest waiter goes first, because the oldest may be about to time out.
        if client.is_open and queue is not None and queue.serve_newest(client):
            return

        # No relay is waiting, so the connection goes to the pool if there is room.
        clients = self._idle.setdefault(client.peer, [])
        is_full = len(clients) >= sizing.IDLE_PER_PEER_MAX or sum(map(len, self._idle.values())) >= self._idle_max
        if is_full or not client.is_open:
            client.close()
            return
        client.idle_since = asyncio.get_running_loop().time()
        clients.append(client)

    def _forget(self, client: RelayClient) -> None:
        """Remove a lost connection from the pool."""
        self.connections.discard(client)
        clients = self._idle.get(client.peer)
        if clients and client in clients:
            clients.remove(client)
