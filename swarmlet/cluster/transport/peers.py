"""The network of agents as one agent sees it: ask any peer by its node id, answer any peer.

Rules:
- One TCP port, TLS in both directions of trust (`security.peer_tls`); a peer is the node its certificate names.
- Each agent dials its own rpc connection to a peer and answers on those that peers dialled: two agents never have
  to agree on whose connection to keep.
- `notify` never blocks and may drop; `call`, `stream` and `open_relay` fail within a stated time. One slow or absent
  peer has its own link, queue and back-off, and holds up nobody else.
- What an agent asks of itself goes straight to its handlers, with the same errors.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from random import SystemRandom
from typing import Self

import structlog
from msgspec import Struct

from swarmlet._util.channel import Channel
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_gate import PeerGate
from swarmlet.cluster.pki.peer_tls import CALLS, PeerContexts
from swarmlet.cluster.transport.dial import DialTurns
from swarmlet.cluster.transport.errors import (
    STOPPING,
    ForeignPeer,
    FrameTooLarge,
    PeerRefused,
    PeerTimeout,
    PeerUnavailable,
    Target,
)
from swarmlet.cluster.transport.link import PeerLink
from swarmlet.cluster.transport.listener import LOG_INTERVAL_S, ListenerCounters, PeerListener
from swarmlet.cluster.transport.mux import Urgency
from swarmlet.cluster.transport.protocol import PeerProtocol
from swarmlet.cluster.transport.relays.client import ProtocolFactory, RelayCounters, RelayPool
from swarmlet.cluster.transport.rpc import handlers
from swarmlet.cluster.transport.rpc.handlers import Handlers, as_remote_error
from swarmlet.cluster.transport.rpc.requests import checked
from swarmlet.cluster.transport.sockets import end_lost, open_listener
from swarmlet.model.ids import Address, NodeId

LINKS_MAX = 4096
"""Peers and addresses that this agent talks to; over it, the longest unused idle link is dropped."""
LINK_IDLE_S = 60.0
"""A link unused for so long is closed: a peer that left, or an address that was only needed to join."""
HOUSEKEEPING_INTERVAL_S = 5.0
DESCRIPTORS_USUAL = 1_024
IDLE_RELAYS_PART = 4
"""Of the relays that peers may have open here, this agent keeps a quarter at most open to them for later use."""
FOREIGN_SHOWN_S = 30.0
"""Longer than a node waits between two attempts to join."""
SILENT_UNANSWERED_MAX_S = 1.0
CLOSE_TURNS_MAX = 100
"""Turns of the event loop that `close` gives aborted connections to tell their owners."""

log = structlog.get_logger()


class PeerCounters(Struct):
    inbound: ListenerCounters
    relays: RelayCounters
    notifies_sent: int = 0
    notifies_dropped: int = 0
    dials_failed: int = 0
    dials_foreign: int = 0
    """Of those that failed: the other side's certificate was signed by another CA."""
    notifies_failed: int = 0
    """That peers sent and a handler here did not take."""
    violations: int = 0
    """Connections that peers made and that were closed since they broke the protocol."""
    links: int = 0
    connected: int = 0


class PeerNetwork:
    def __init__(
        self,
        node_id: NodeId,
        credentials: PeerContexts,
        listen: Address,
        resolve: Callable[[NodeId], Address | None],
        budget: ConnectionBudget | None = None,
    ) -> None:
        """`budget`: what the process may spend; without one, what every Linux process may."""
        self.node_id = node_id
        self._credentials, self._listen, self._resolve = credentials, listen, resolve
        self._budget = budget or ConnectionBudget.of(DESCRIPTORS_USUAL)
        self._rng = SystemRandom()
        self._handlers, self._dial_turns = Handlers(), DialTurns()
        self._scope = TaskScope("peers")
        self._links: dict[Target, PeerLink] = {}
        self._relays = RelayPool(credentials, self._scope, self._budget.relays.limit // IDLE_RELAYS_PART)
        self.inbound = PeerListener(credentials, self._budget, self._handlers, self._scope, self._on_inbound_peer)
        self._on_refused: Callable[[NodeId], None] | None = None
        self._closed = False
        self._counters = PeerCounters(self.inbound.counters, self._relays.counters)
        self._foreign: tuple[float, ForeignPeer] | None = None
        self._foreign_logged_at = -LOG_INTERVAL_S

    # Life.

    async def start(self, listener: socket.socket | None = None) -> None:
        """Binds the port, unless it is given bound, and can ask peers from now on. Raises `CannotListen`."""
        self.inbound.listener = listener or open_listener(self._listen)
        self._scope.spawn(self._keep_house())

    async def close(self) -> None:
        self._closed = True
        await self._scope.close()
        self.inbound.close()
        for link in self._links.values():
            link.close()
        self._relays.close()
        for _ in range(CLOSE_TURNS_MAX):
            await asyncio.sleep(0)
            if not self._connections():
                break

    async def __aenter__(self) -> Self:
        """Started and open, for those whose handlers need nothing else."""
        await self.start()
        self.inbound.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def address(self) -> Address:
        """Where it really listens."""
        return self.inbound.address

    @property
    def counters(self) -> PeerCounters:
        counters, handlers, links = self._counters, self._handlers, self._links.values()
        counters.notifies_failed, counters.violations = handlers.notifies_failed, handlers.violations
        counters.links, counters.connected = len(links), sum(link.connection is not None for link in links)
        return counters

    # Answering.

    def permit(self, may_ask: Callable[[NodeId, str], bool]) -> None:
        """Who may ask what, by method; without it all may ask everything."""
        self._handlers.may_ask = may_ask

    def on_notify(self, method: str, handler: handlers.NotifyHandler) -> None:
        self._handlers.notify[method] = handler

    def on_call(self, method: str, handler: handlers.CallHandler) -> None:
        self._handlers.call[method] = handler

    def on_stream(self, method: str, handler: handlers.StreamHandler) -> None:
        self._handlers.stream[method] = handler

    def on_duplex(self, method: str, handler: handlers.DuplexHandler) -> None:
        self._handlers.duplex[method] = handler

    def on_relay(self, handler: handlers.RelayHandler) -> None:
        self._handlers.relay = handler

    def on_refused(self, handler: Callable[[NodeId], None]) -> None:
        """Called with a peer whose host answered that nobody listens there (any more). Must not block."""
        self._on_refused = handler

    # Asking.

    def notify(self, target: NodeId, method: str, body: bytes, urgency: Urgency = Urgency.NORMAL) -> bool:
        """Send and forget. False: certainly not delivered (no address, full queue, waiting after a failed dial).

        Notifications of one method and urgency keep their order.
        """
        taken = self._notify(target, method, body, urgency)
        if taken:
            self._counters.notifies_sent += 1
        else:
            self._counters.notifies_dropped += 1
        return taken

    async def call(self, target: Target, method: str, body: bytes, timeout_s: float) -> bytes:
        """Raises `PeerUnavailable`, `PeerTimeout`, `RemoteError` or `FrameTooLarge`."""
        try:
            async with asyncio.timeout(timeout_s):
                if target != self.node_id:
                    return await self._link(target).client().call(method, body)
                try:
                    return await self._handlers.of_call(self.node_id, method)(self.node_id, body)
                except Exception as error:
                    raise as_remote_error(error, method, self.node_id) from error
        except TimeoutError as error:
            raise PeerTimeout(target, method, timeout_s) from error

    def begin_call(self, target: Target, method: str, body: bytes) -> asyncio.Future[bytes]:
        """As `call` of another peer, for what is asked thousands of times a second and answered in a few bytes.

        It has no deadline of its own: whoever loses interest cancels the future. Calls of one method that are begun in
        one turn of the event loop may be answered together (`rpc.bundles`).
        """
        return self._link(target).client().call_bundled(method, body)

    async def stream(self, target: Target, method: str, body: bytes) -> AsyncGenerator[bytes, None]:
        """Items as the peer sends them, however long it takes; `aclose()` ends its handler too.

        Raises what `call` raises, but `PeerTimeout`: a lost connection ends it, silence does not.
        """
        if target == self.node_id:
            source = self._handlers.run_stream(self.node_id, method, body)
        else:
            source = self._link(target).client().stream(method, body)
        async with aclosing(source) as items:
            async for item in items:
                yield item

    async def duplex(self, target: Target, method: str, body: bytes, near: Channel) -> None:
        """Has the peer's handler serve this channel, until it returns. Raises what `stream` raises."""
        if target == self.node_id:
            await self._handlers.run_duplex(self.node_id, method, body, near)
        else:
            await self._link(target).client().duplex(method, body, near)

    async def open_relay(
        self, target: NodeId, header: bytes, protocol_factory: ProtocolFactory, timeout_s: float
    ) -> asyncio.Transport:
        """Raw bytes to and from what the peer's relay handler connects; half-close works.

        Raises `RemoteError` when the peer refused, `PeerUnavailable` or `PeerTimeout`. Where the time was up just as
        the peer accepted, the protocol sees a connection come and go; else it was not used.
        """
        self._check_open(target)
        address = self.address if target == self.node_id else self._resolve(target)
        if address is None:
            raise PeerUnavailable(target, "its address is not known")
        try:
            async with asyncio.timeout(timeout_s):
                return await self._relays.open(target, address, header, protocol_factory)
        except TimeoutError as error:
            raise PeerTimeout(target, "a relay", timeout_s) from error

    def foreign_peer(self) -> ForeignPeer | None:
        """Where a dial found an agent of another cluster, if that was not long ago."""
        found_at, error = self._foreign or (-FOREIGN_SHOWN_S, None)
        return error if asyncio.get_running_loop().time() - found_at < FOREIGN_SHOWN_S else None

    def drop(self, peer: NodeId) -> None:
        """Its host is lost: end what is relayed to and from it, for which TCP would wait a quarter of an hour."""
        for connection in self._connections():
            if connection.peer == peer:
                connection.abort()

    def end_unanswered(self, peer: NodeId) -> None:
        """It is silent, and may be lost: end those connections on which its kernel doesn't answer either."""
        for connection in self._connections():
            if connection.peer == peer:
                connection.end_if_lost(SILENT_UNANSWERED_MAX_S)

    def set_gate(self, gate: PeerGate) -> None:
        """Ends the connections that it bars, with all calls and relays on them, and refuses such from now on."""
        self._credentials.gate = gate
        for connection in self._connections():
            if connection.proof is not None and self._credentials.bars(connection.proof):
                connection.abort()

    def certified_roles(self, peer: NodeId) -> set[str]:
        """What its certificates say, on the connections that it has made for calls."""
        proofs = (each.proof for each in self.inbound.connections if each.peer == peer and each.is_open)
        return {each.role for each in proofs if each and each.protocol == CALLS}

    async def call_at(self, address: Address, method: str, body: bytes, timeout_s: float) -> tuple[NodeId, bytes]:
        """As `call`, and who has answered, by its certificate."""
        client = self._link(address).client()
        try:
            async with asyncio.timeout(timeout_s):
                answer = await client.call(method, body)
        except TimeoutError as error:
            raise PeerTimeout(address, method, timeout_s) from error
        assert client.proof is not None, "nothing is asked before the handshake"
        return client.proof.node, answer

    # Inside.

    def _connections(self) -> list[PeerProtocol]:
        """To peers, and from them."""
        calls = [link.connection for link in self._links.values() if link.connection is not None]
        return [*calls, *self._relays.connections, *self.inbound.connections]

    def _notify(self, target: NodeId, method: str, body: bytes, urgency: Urgency) -> bool:
        if self._closed:
            return False
        if target == self.node_id:
            asyncio.get_running_loop().call_soon(self._handlers.run_notify, self.node_id, method, body)
            return True
        try:
            return self._link(target).notify(method, checked(body), urgency)
        except (FrameTooLarge, PeerUnavailable):
            return False

    def _check_open(self, target: Target) -> None:
        if self._closed:
            raise PeerUnavailable(target, STOPPING)

    def _link(self, target: Target) -> PeerLink:
        link = self._links.get(target)
        if link is not None and not self._closed:
            return link
        self._check_open(target)
        if len(self._links) >= LINKS_MAX:
            self._drop_unused_link(target)
        link = PeerLink(
            target,
            lambda: target if isinstance(target, Address) else self._resolve(target),
            self._credentials,
            self._scope,
            self._rng,
            self._dial_turns,
            lambda error: self._on_dial_failed(target, error),
        )
        self._links[target] = link
        return link

    def _on_dial_failed(self, target: Target, error: PeerUnavailable) -> None:
        self._counters.dials_failed += 1
        if isinstance(error, PeerRefused) and self._on_refused is not None and not isinstance(target, Address):
            self._on_refused(target)
        elif isinstance(error, ForeignPeer):
            self._counters.dials_foreign += 1
            now = asyncio.get_running_loop().time()
            self._foreign = now, error
            if now - self._foreign_logged_at >= LOG_INTERVAL_S:
                log.warning("foreign_peer", problem=str(error))
                self._foreign_logged_at = now

    def _drop_unused_link(self, wanted: Target) -> None:
        unused = [(link.used_at, target) for target, link in self._links.items() if not link.is_busy]
        if not unused:
            raise PeerUnavailable(wanted, f"{LINKS_MAX} links are in use already")
        self._drop_link(min(unused, key=lambda entry: entry[0])[1])

    def _drop_link(self, target: Target) -> None:
        self._links.pop(target).close()

    def _on_inbound_peer(self, sender: NodeId) -> None:
        link = self._links.get(sender)
        if link is not None:
            link.reset_backoff()

    async def _keep_house(self) -> None:
        while True:
            await asyncio.sleep(HOUSEKEEPING_INTERVAL_S)
            try:
                self._clean_up(asyncio.get_running_loop().time())
            except Exception:
                # What can't be cleaned up now may be the next time; without any, connections would pile up.
                log.exception("housekeeping_failed")
            await end_lost(self._connections())

    def _clean_up(self, now: float) -> None:
        self._relays.expire(now)
        for target, link in list(self._links.items()):
            if link.connection is not None:
                link.connection.look_after(now)
            if not link.is_busy and now - link.used_at > LINK_IDLE_S:
                self._drop_link(target)
