"""The RPC connection to one peer: dialled on demand, kept open and redialled when lost.

- `redial` controls the backoff. During it, notifications are dropped (their senders repeat them) and calls wait.
- Requests made during a dial are queued in order in the client's bounded multiplexer. They are sent once the peer is
  authenticated, or fail with the dial.
- When the peer's address changes, the connection or dial to the old address is aborted.
- A peer without an address is dialled through a tunnel. A connection that the peer offers replaces any other.
- After a direct dial has found no host, the next one tries a detour, since only this one path may be broken.
"""

import asyncio
from collections.abc import Callable
from random import Random

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_tls import ALPN_RPC, AuthenticatedPeer, PeerTlsContexts
from swarmlet.cluster.transport.dial import DialLimiter, dial
from swarmlet.cluster.transport.errors import STOPPING, NoConnection, PeerRefused, PeerUnavailable, Target
from swarmlet.cluster.transport.mux import StreamPriority
from swarmlet.cluster.transport.redial import RedialPolicy
from swarmlet.cluster.transport.rpc.client import RpcClient
from swarmlet.cluster.transport.tunnels import Tunnels
from swarmlet.model.ids import NO_ADDRESS, Address

log = structlog.get_logger()


class PeerLink:
    """A self-reconnecting RPC connection to one peer."""

    def __init__(
        self,
        target: Target,
        resolve: Callable[[], Address | None],
        credentials: PeerTlsContexts,
        scope: TaskScope,
        rng: Random,
        dial_limiter: DialLimiter,
        on_failed: Callable[[PeerUnavailable], None],
        tunnels: Tunnels,
    ) -> None:
        """Create an unconnected link. `on_failed` is called for every failed dial."""
        self._target = target
        self._resolve = resolve
        self._credentials = credentials
        self._scope = scope
        self._dial_limiter = dial_limiter
        self._report_failed = on_failed
        self._tunnels = tunnels
        self._redial = RedialPolicy(rng)
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self._client: RpcClient | None = None
        """The client that is connected or being dialled."""
        self._dial_task: asyncio.Task[None] | None = None
        self._address: Address | None = None
        """The address of the current connection or dial."""
        self._needs_detour = False
        """Whether the last dial could not reach the host, so that the next should try a tunnel through another node."""
        self.is_detour = False
        """Whether the connection or dial leads through a tunnel, although the peer has an address."""
        self.used_at = self._loop.time()

    @property
    def connection(self) -> RpcClient | None:
        """The connected RPC client, or None while disconnected or dialling."""
        return self._client if self._dial_task is None else None

    @property
    def is_offered(self) -> bool:
        """Whether the link uses a connection that the peer has opened for this node, rather than one dialled here."""
        return self.connection is not None and self.connection.proof is not None and self.connection.proof.is_offered

    @property
    def is_busy(self) -> bool:
        """Whether a dial or a request is in progress."""
        return self._dial_task is not None or (self._client is not None and not self._client.is_idle)

    def notify(self, method: str, body: bytes, urgency: StreamPriority) -> bool:
        """Send a one-way message without blocking. Return False if it was dropped."""
        if self.connection is None and self._redial.remaining_backoff_s(self._loop.time()) > 0:
            return False
        return self.client().notify(method, body, urgency)

    def client(self) -> RpcClient:
        """Return an RPC client for immediate use, dialling if necessary. Raises `PeerUnavailable`."""
        self.used_at = self._loop.time()
        has_address = self._handle_address_change()
        if not has_address:
            raise PeerUnavailable(self._target, "its address is not known")
        return self._client or self._start_dial()

    def adopt(self, transport: asyncio.BaseTransport, proof: AuthenticatedPeer) -> None:
        """Switch to a connection that the peer has opened for this node's requests.

        The peer opens such a connection only after it has lost the previous one, so any existing connection is dead.
        """
        if self._dial_task is not None:
            self._dial_task.cancel()  # the client is kept, so that its queued requests go over the new connection
        elif self._client is not None:
            self._client.abort()
            self._client = None
        self._client = self._client or RpcClient(self._target, self._on_lost)
        self._dial_task = None
        self._address = None
        self.is_detour = False
        self._client.attach(transport, proof)
        self._redial.reset()
        self._redial.on_connected(self._loop.time())

    def reset_backoff(self) -> None:
        """End the redial backoff because the peer has shown that it is up."""
        if self._redial.reset_backoff(self._loop.time()):
            self._restart_dial()

    def close(self) -> None:
        """Close the link and fail its pending requests."""
        self._closed = True
        if self._dial_task is not None:
            self._dial_task.cancel()
        if self._client is not None:
            self._client.end(PeerUnavailable(self._target, STOPPING))

    def _handle_address_change(self) -> bool:
        """Abort any connection or dial to an outdated address. Return False if the peer has no address."""
        address = self._resolve()
        is_outdated = self._address is not None and address != self._address
        if not is_outdated:
            return address is not None

        # The address has changed. `abort` closes an established connection, and does nothing during a dial. A running
        # dial restarts and keeps its client, which holds the queued requests.
        self._address = None
        self._redial.reset()
        if self._client is not None:
            self._client.abort()
        if self._dial_task is None:
            self._client = None
        self._restart_dial()
        return address is not None

    def _start_dial(self) -> RpcClient:
        """Create a client that queues requests, and connect it in the background."""
        client = RpcClient(self._target, self._on_lost)
        self._client = client
        self._dial_task = self._scope.spawn(self._dial_once(client))
        return client

    def _restart_dial(self) -> None:
        """Replace a running dial, if any, so that a new address or a shorter backoff takes effect."""
        if self._dial_task is not None and self._client is not None:
            self._dial_task.cancel()
            self._dial_task = self._scope.spawn(self._dial_once(self._client))

    async def _dial_once(self, client: RpcClient) -> None:
        """Wait for the backoff to pass, then make one attempt to connect the client."""
        await asyncio.sleep(self._redial.remaining_backoff_s(self._loop.time()))
        address = self._resolve()
        self._address = address
        try:
            if address is None:
                raise PeerUnavailable(self._target, "its address is not known")
            address = await self._select_path(address)
            async with self._dial_limiter.acquire_slot():
                context = self._credentials.context_for(ALPN_RPC)
                await dial(self._target, address, context, client, self._credentials.check_rpc_peer)
        except PeerUnavailable as error:
            self._on_dial_failed(client, error)
            return
        except Exception as error:
            # A bug rather than a network failure, but waiting callers must still get a result.
            log.exception("dial_failed_unexpectedly", target=str(self._target))
            self._on_dial_failed(client, PeerUnavailable(self._target, f"{type(error).__name__} while connecting"))
            return
        self._dial_task = None
        self._redial.on_connected(self._loop.time())

    async def _select_path(self, address: Address) -> Address:
        """Return the address to dial: the peer's own, or the local end of a tunnel. Raises `NoConnection`."""
        needs_detour = self._needs_detour  # set if the last dial could not reach the host; applies only once
        self._needs_detour = False
        self.is_detour = False
        if isinstance(self._target, Address):
            return address  # a tunnel needs the peer's node ID, which is unknown here
        if address == NO_ADDRESS:
            return await self._tunnels.open(self._target)
        tunnel_address = await self._tunnels.open_detour(self._target) if needs_detour else None
        self.is_detour = tunnel_address is not None
        return tunnel_address or address

    def _on_dial_failed(self, client: RpcClient, error: PeerUnavailable) -> None:
        """Fail the requests that waited for a failed dial, and dial again if the redial policy says so."""
        # A refused connection shows that the network path works, so a tunnel would not help.
        self._needs_detour = isinstance(error, NoConnection) and not isinstance(error, PeerRefused)
        self._client = None
        self._dial_task = None
        self._address = None
        self.is_detour = False
        client.end(error)
        if self._redial.on_dial_failed(self._loop.time(), refused=isinstance(error, PeerRefused)):
            self._start_dial()
        self._report_failed(error)

    def _on_lost(self, client: RpcClient) -> None:
        """Handle the loss of the current connection, and dial again if the redial policy says so."""
        # Ignore a client that was already replaced, since an aborted connection reports its loss only later.
        if self.connection is client:
            self._client = None
            self._address = None
            self.is_detour = False
            if not self._closed and self._redial.on_connection_lost(self._loop.time(), answered=client.has_responded):
                self._start_dial()
