"""The one TCP port for peers: accepts, authenticates, and keeps strangers from costing anything.

Rules:
- A connection counts only after the mutual TLS handshake, which must begin within `FIRST_BYTES_TIMEOUT_S` and
  end within `HANDSHAKE_TIMEOUT_S`.
- Who may begin one is decided by `handshakes`; whoever may not is reset at once.
- The handshake says whether the connection is for relays. The hello must come within `HELLO_TIMEOUT_S`.
- What a connection is for decides which account pays for it, from its hello on: relays carry users' traffic, however
  much there is, and leave the room of peers' own calls alone.
- A peer that the gate bars is cut off after the handshake. A removed node's calls are refused for a moment first, so
  that it learns why.
- Strangers are counted; the log gets one line per `LOG_INTERVAL_S` at most.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial

import structlog
from msgspec import Struct

from swarmlet._util.connection_budget import ConnectionBudget, Grant
from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_gate import Barred
from swarmlet.cluster.pki.peer_tls import CALLS, JOIN, PeerContexts, Proof, UnknownPeer, proof_of
from swarmlet.cluster.transport.accepting import COSTLY_BATCH_MAX, Acceptor, NothingSaid, first_bytes
from swarmlet.cluster.transport.dial import HANDSHAKE_TIMEOUT_S, SHUTDOWN_TIMEOUT_S
from swarmlet.cluster.transport.errors import in_words
from swarmlet.cluster.transport.handshakes import Handshake, Handshakes
from swarmlet.cluster.transport.protocol import PeerProtocol
from swarmlet.cluster.transport.relays.server import RelayAnswerer
from swarmlet.cluster.transport.rpc.handlers import ForTheRemoved, Handlers
from swarmlet.cluster.transport.rpc.server import RpcServer
from swarmlet.cluster.transport.sockets import refuse
from swarmlet.model.ids import Address, NodeId

FIRST_BYTES_TIMEOUT_S = 2.0
HELLO_TIMEOUT_S = 2.0
TELL_REMOVED_S = 1.0
LOG_INTERVAL_S = 10.0
PROVEN_HOSTS_MAX = 4_096
IPV4_MAPPED = "::ffff:"
"""What the kernel puts before an IPv4 address where one socket listens for both families."""
SEGMENT_BYTES_MAX = 1_220
"""In both directions. It fits an MTU of 1,280, so streams pass tunnels that send no ICMP (RFC 2923, section 2.1)."""

log = structlog.get_logger()


class ListenerCounters(Struct):
    accepted: int = 0
    strangers: int = 0
    """Connections that did not prove their membership."""
    knocks: int = 0
    """Connections that ended before a byte was said: port scans, and peers that look whether this host takes any
    (`takes_connections`)."""
    barred: int = 0
    """Connections with a valid certificate that the gate refused."""
    over_limit: int = 0
    ousted: int = 0
    """Connections that did not get on and had to make room for newer ones."""


class InboundConnection(PeerProtocol):
    """What it is for, and who goes on with it."""

    def __init__(self, listener: "PeerListener", accepted: socket.socket, handshake: Handshake) -> None:
        self._listener, self.accepted, self.handshake = listener, accepted, handshake
        self._relays: RelayAnswerer | None = None

    @property
    def is_idle(self) -> bool:
        """It waits for another relay."""
        return self._relays is not None and self._relays.is_idle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        try:
            self.proof = proof_of(transport.get_extra_info("ssl_object"))
        except UnknownPeer:
            self.abort()
            return
        self.peer = self.proof.node
        if (barred := self._listener.bars(self.proof)) is not None:
            self._turn_away(transport, says_why=barred is Barred.REMOVED and self.proof.protocol == CALLS)
            return
        self._listener.on_peer(self.peer)
        self.end_within(HELLO_TIMEOUT_S)
        answering = self.peer, self._listener.handlers, self._listener.scope, self._on_hello, self.connection_lost
        server: RpcServer | RelayAnswerer
        if self.proof.protocol == CALLS:
            server = RpcServer(*answering)
        else:
            server = self._relays = RelayAnswerer(*answering)
        transport.set_protocol(server)
        server.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._listener.forget(self)

    def _turn_away(self, transport: asyncio.BaseTransport, *, says_why: bool) -> None:
        if not says_why:
            self.abort()
            return
        self.timer = asyncio.get_running_loop().call_later(TELL_REMOVED_S, self.abort)
        server = RpcServer(self.peer, ForTheRemoved(), self._listener.scope, lambda: None, self.connection_lost)
        transport.set_protocol(server)
        server.connection_made(transport)

    def _on_hello(self) -> None:
        if self.timer is not None:
            self.end_within(None)
            self._listener.admit(self, is_relay=self._relays is not None)


class PeerListener:
    """Accepts from `open` on."""

    def __init__(
        self,
        credentials: PeerContexts,
        budget: ConnectionBudget,
        handlers: Handlers,
        scope: TaskScope,
        on_peer: Callable[[NodeId], None],
    ) -> None:
        """`on_peer` hears of every peer that dials."""
        self.listener: socket.socket | None = None
        """Whoever owns this binds it, and sets it once."""
        self._credentials, self._budget = credentials, budget
        self.handlers, self.scope, self.on_peer = handlers, scope, on_peer
        self._handshakes = Handshakes(budget.strangers.limit)
        self._under_way: dict[Handshake, InboundConnection] = {}
        self._acceptor: Acceptor | None = None
        self._logged_at = -LOG_INTERVAL_S
        self.on_join: Callable[[socket.socket, str], Awaitable[None]] | None = None
        """Serves a host that asks for a certificate, within a deadline. That host stays a stranger here."""
        self.batch_max = COSTLY_BATCH_MAX
        """Connections that one turn of the loop accepts."""
        self.member_hosts: Collection[str] = ()
        """Where members dial from, as far as is known before they do: they have room of their own, which no stranger
        can take."""
        self._proven_hosts: dict[str, None] = {}
        """Where members did dial from, which need not be the address that they tell; the latest come last."""
        self.connections: dict[InboundConnection, Grant] = {}
        self.counters = ListenerCounters()

    @property
    def address(self) -> Address:
        assert self.listener is not None, "not started"
        host, port, *_ = self.listener.getsockname()
        return Address(host, port)

    def open(self) -> None:
        """Answer peers. Only when all that handlers need runs: until then whoever dials waits in the kernel."""
        assert self.listener is not None, "not started"
        if not self.listener.getsockname()[0].startswith("127."):
            self.listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX)
        self._acceptor = Acceptor(self.listener, self._on_accepted, self.batch_max)

    def move(self, listener: socket.socket) -> None:
        """It is dialled there from now on. Connections that are open stay."""
        if self._acceptor is not None:
            self._acceptor.close()
        self.listener = listener
        self.open()

    def stop_accepting(self) -> None:
        """Relays that are under way go on, and nobody can begin another one: call it again while they do.

        Connections that wait for another relay are ended: for the next one, whoever made them dials anew.
        """
        if self._acceptor is not None:
            self._acceptor.close()
            self._acceptor = None
        if self.listener is not None:
            self.listener.close()
        for connection in [each for each in self.connections if each.is_idle]:
            connection.close()

    def close(self) -> None:
        self.stop_accepting()
        for connection in list(self.connections):
            connection.abort()

    def bars(self, proof: Proof) -> Barred | None:
        barred = self._credentials.bars(proof)
        if barred is not None:
            self.counters.barred += 1
            self._log("peer_barred", peer=proof.node, problem=f"it {barred}")
        return barred

    def admit(self, connection: InboundConnection, *, is_relay: bool) -> None:
        """Called with its hello. It is ended where there is no room for another one of its kind."""
        account = self._budget.relays if is_relay else self._budget.peers
        grant = self.connections.get(connection)
        if grant is None or not grant.pay_from(account, asyncio.get_running_loop().time()):
            self.counters.over_limit += 1
            connection.abort()

    def forget(self, connection: InboundConnection) -> None:
        grant = self.connections.pop(connection, None)
        if grant is not None:
            grant.let_go()

    def _on_accepted(self, accepted: socket.socket, source: tuple[str, int]) -> None:
        now, host = asyncio.get_running_loop().time(), source[0].removeprefix(IPV4_MAPPED)
        is_member = host in self.member_hosts or host in self._proven_hosts
        account = self._budget.peers if is_member else self._budget.strangers
        verdict = self._handshakes.begin(host, is_member, now, has_descriptor=account.used < account.limit)
        if verdict.ousted is not None:
            self._oust(verdict.ousted)
        if verdict.begun is None:
            self._refuse(accepted)
            if is_member:
                account.refuse(now)
            else:
                self._log("too_many_strangers", source=host, refused=self.counters.over_limit)
            return
        grant = account.take(1, now)
        if grant is None:
            self._handshakes.end(verdict.begun)
            self._refuse(accepted)
            return
        connection = InboundConnection(self, accepted, verdict.begun)
        self.connections[connection] = grant
        self._under_way[verdict.begun] = connection
        self.scope.spawn(self._authenticate(connection)).add_done_callback(partial(self._ended, connection))

    def _oust(self, handshake: Handshake) -> None:
        """Its task finds the connection at its end, and closes it."""
        self.counters.ousted += 1
        connection = self._under_way[handshake]
        self.forget(connection)
        with suppress(OSError):  # it has gone itself
            connection.accepted.shutdown(socket.SHUT_RDWR)

    def _refuse(self, accepted: socket.socket) -> None:
        self.counters.over_limit += 1
        refuse(accepted)

    def _ended(self, connection: InboundConnection, task: asyncio.Task[None]) -> None:
        del self._under_way[connection.handshake]
        self._handshakes.end(connection.handshake)
        if task.cancelled() or task.exception() is not None:
            # It may not even have begun: then it has closed nothing itself.
            self._drop(connection)

    async def _authenticate(self, connection: InboundConnection) -> None:
        handshake = connection.handshake
        try:
            hello = await first_bytes(connection.accepted, FIRST_BYTES_TIMEOUT_S)
            self._handshakes.spoke(handshake)
            if self.on_join is not None and JOIN.encode() in hello:
                await self.on_join(connection.accepted, handshake.host)
                self._drop(connection)
                return
            await self._take_over(connection)
        except NothingSaid:
            self.counters.knocks += 1
            self._drop(connection)
        except (OSError, UnknownPeer) as error:
            # Covers TLS errors, time-outs and plain disconnects: whoever it was did not become a peer.
            self.counters.strangers += 1
            self._drop(connection)
            self._log(
                "stranger_refused", source=handshake.host, problem=in_words(error), strangers=self.counters.strangers
            )
        else:
            self.counters.accepted += 1
            if not handshake.is_member:
                self._proven_hosts[handshake.host] = None
            if len(self._proven_hosts) > PROVEN_HOSTS_MAX:
                del self._proven_hosts[next(iter(self._proven_hosts))]

    async def _take_over(self, connection: InboundConnection) -> None:
        """Raises `OSError` and `UnknownPeer` where it is no peer's."""
        loop, accepted = asyncio.get_running_loop(), connection.accepted
        await loop.connect_accepted_socket(
            lambda: connection,
            accepted,
            ssl=self._credentials.server_context,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        )

    def _drop(self, connection: InboundConnection) -> None:
        self.forget(connection)
        connection.abort()  # its handshake may have ended in the very turn in which it was called off
        connection.accepted.close()

    def _log(self, event: str, **fields: object) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = now
            log.warning(event, **fields)
