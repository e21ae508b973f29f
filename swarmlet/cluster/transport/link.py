"""The rpc connection to one peer: dialled on demand, kept, and dialled again when it is lost.

Rules:
- `redial` says when. Notifications in a pause are dropped (their senders repeat themselves), calls wait for the dial.
- What is asked while a dial is under way waits in the client's multiplexer, in its order and within its bounds. It
  leaves when it is certain who has answered, or fails with the dial.
- When the peer's address changes, the connection to the old one and a dial of it are given up at once.
"""

import asyncio
from collections.abc import Callable
from random import Random

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.pki.peer_tls import PeerContexts
from swarmlet.cluster.transport.dial import DialTurns, dial
from swarmlet.cluster.transport.errors import STOPPING, PeerRefused, PeerUnavailable, Target
from swarmlet.cluster.transport.mux import Urgency
from swarmlet.cluster.transport.redial import Redial
from swarmlet.cluster.transport.rpc.client import RpcClient
from swarmlet.model.ids import Address

log = structlog.get_logger()


class PeerLink:
    def __init__(
        self,
        target: Target,
        resolve: Callable[[], Address | None],
        credentials: PeerContexts,
        scope: TaskScope,
        rng: Random,
        turns: DialTurns,
        on_failed: Callable[[PeerUnavailable], None],
    ) -> None:
        """`on_failed` hears of every dial that failed."""
        self._target, self._resolve, self._credentials, self._scope = target, resolve, credentials, scope
        self._turns, self._report_failed = turns, on_failed
        self._redial = Redial(rng)
        self._closed = False
        self._loop = asyncio.get_running_loop()
        self._client: RpcClient | None = None
        """Connected, or being dialled for."""
        self._dial: asyncio.Task[None] | None = None
        self._address: Address | None = None
        """Of the connection, or of the dial under way."""
        self.used_at = self._loop.time()

    @property
    def connection(self) -> RpcClient | None:
        return self._client if self._dial is None else None

    @property
    def is_busy(self) -> bool:
        return self._dial is not None or (self._client is not None and not self._client.is_idle)

    def notify(self, method: str, body: bytes, urgency: Urgency) -> bool:
        """Never blocks. False: dropped."""
        if self.connection is None and self._redial.pause_s(self._loop.time()):
            return False
        return self.client().notify(method, body, urgency)

    def client(self) -> RpcClient:
        """To be asked at once, whether there is a connection yet or not. Raises `PeerUnavailable`."""
        self.used_at = self._loop.time()
        if not self._follow_address():
            raise PeerUnavailable(self._target, "its address is not known")
        return self._client or self._start_dial()

    def reset_backoff(self) -> None:
        """The peer was heard of: no need to wait any longer before the next dial."""
        if self._redial.reset_backoff(self._loop.time()):
            self._restart_dial()

    def close(self) -> None:
        self._closed = True
        if self._dial is not None:
            self._dial.cancel()
        if self._client is not None:
            self._client.end(PeerUnavailable(self._target, STOPPING))

    def _follow_address(self) -> bool:
        """Give up what leads to an address that is no longer the peer's. False: it has none."""
        address = self._resolve()
        if address == self._address or self._address is None:
            return address is not None
        self._address = None
        self._redial.forget()
        if self._client is not None:
            self._client.abort()
        if self._dial is None:
            self._client = None
        self._restart_dial()
        return address is not None

    def _start_dial(self) -> RpcClient:
        client = self._client = RpcClient(self._target, self._on_lost)
        self._dial = self._scope.spawn(self._dial_once(client))
        return client

    def _restart_dial(self) -> None:
        if self._dial is not None and self._client is not None:
            self._dial.cancel()
            self._dial = self._scope.spawn(self._dial_once(self._client))

    async def _dial_once(self, client: RpcClient) -> None:
        await asyncio.sleep(self._redial.pause_s(self._loop.time()))
        address = self._address = self._resolve()
        try:
            if address is None:
                raise PeerUnavailable(self._target, "its address is not known")
            async with self._turns.taken():
                await dial(
                    self._target, address, self._credentials.client_context, client, self._credentials.bars_calls
                )
        except PeerUnavailable as error:
            self._on_failed(client, error)
            return
        except Exception as error:
            # A fault of ours, not of the network; whoever waits must still get an answer.
            log.exception("dial_failed_unexpectedly", target=str(self._target))
            self._on_failed(client, PeerUnavailable(self._target, f"{type(error).__name__} while connecting"))
            return
        self._dial = None
        self._redial.connected(self._loop.time())

    def _on_failed(self, client: RpcClient, error: PeerUnavailable) -> None:
        self._client = self._dial = self._address = None
        client.end(error)
        if self._redial.failed(self._loop.time(), refused=isinstance(error, PeerRefused)):
            self._start_dial()
        self._report_failed(error)

    def _on_lost(self, client: RpcClient) -> None:
        if self.connection is client:
            self._client = self._address = None
            if not self._closed and self._redial.lost(self._loop.time(), answered=client.has_answered):
                self._start_dial()
