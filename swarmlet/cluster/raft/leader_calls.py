"""Forwarding of requests to the Raft leader, with retries until a deadline.

An attempt is abandoned as soon as the leader changes, since the old leader may never respond.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.cluster.raft.core.events import RejectionReason
from swarmlet.cluster.transport import BUSY, NOT_PERMITTED, PeerNetwork, PeerTimeout, PeerUnavailable, RemoteError, Rpc
from swarmlet.cluster.transport.rpc.declarations import RequestT, ResponseT
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.transaction import RequestId

SESSIONS_MAX = 1_024
"""Maximum number of concurrent writes per agent. Further writes are rejected rather than queued."""


class TooManyWrites(SwarmletError):
    """A write was rejected because too many are already in progress on this node."""

    def __init__(self) -> None:
        super().__init__("too many writes are in progress on this peer: try again in a moment")


class ClientSessionPool:
    """A pool of client sessions that gives each write a request ID, so that retries are applied only once.

    The store remembers only the last sequence number per client, so a client ID can have one request in flight. Each
    request borrows a session, and the pool grows only to the peak number of concurrent writes.
    """

    def __init__(self, prefix: str) -> None:
        """Create an empty pool. `prefix` must be unique to this run of this agent."""
        self._prefix = prefix
        self._idle: list[str] = []
        self._session_count = 0
        self._last_sequence_by_client: dict[str, int] = {}

    def acquire(self) -> RequestId:
        """Borrow an idle session and return its next request ID. Release it once the outcome is known."""
        client = self._idle.pop() if self._idle else self._create_session()
        self._last_sequence_by_client[client] += 1
        return RequestId(client, self._last_sequence_by_client[client])

    def release(self, request: RequestId) -> None:
        """Return a finished request's session to the pool."""
        self._idle.append(request.client)

    def _create_session(self) -> str:
        """Create a new client ID and return it. Raises `TooManyWrites` at the limit."""
        if self._session_count >= SESSIONS_MAX:
            raise TooManyWrites
        self._session_count += 1
        client = f"{self._prefix}-{self._session_count}"
        self._last_sequence_by_client[client] = 0
        return client


Fence = Callable[[], None]
"""Called before each attempt of a request. It raises if the request must no longer be sent."""
RETRY_PAUSE_S = 0.05
SWEEP_S = 0.05
"""Interval between checks for expired calls."""


class RaftRequestRejected(SwarmletError):
    """The local Raft rejected a proposal or read, usually because this node is not the leader."""

    def __init__(self, reason: RejectionReason, leader: NodeId | None) -> None:
        super().__init__(f"not accepted: {reason}; the leader is {leader or 'not known'}")


class NoLeader(SwarmletError):
    """A write or linearizable read got no response from a leader in time."""

    def __init__(self, waited_s: float, last: str) -> None:
        """Create the error. `last` is the last attempt's error message, or empty if there was no leader to try."""
        super().__init__(f"no leader responded within {waited_s:.1f} s ({last or 'none is elected'})")
        self.asked = bool(last)
        """Whether the request was sent to a leader, and so may have been or may still be executed."""


class _Interrupted(SwarmletError):
    """An attempt was abandoned because the leader changed or the deadline passed."""


def _run_with_early_completion(coroutine: Coroutine[Any, Any, ResponseT]) -> asyncio.Future[ResponseT]:
    """Run a coroutine and return a future for its result. Completing the future early cancels the coroutine.

    A task would not do, since its result can't be set from outside.
    """
    result: asyncio.Future[ResponseT] = asyncio.get_running_loop().create_future()
    work = asyncio.ensure_future(coroutine)

    def copy_outcome(work: asyncio.Task[ResponseT]) -> None:
        if work.cancelled():
            result.cancel()
            return
        error = work.exception()  # retrieved even if unused, or asyncio would log it
        if result.done():
            return
        if error is None:
            result.set_result(work.result())
        else:
            result.set_exception(error)

    work.add_done_callback(copy_outcome)
    result.add_done_callback(lambda _: work.cancel())
    return result


class LeaderClient:
    """A client that sends requests to the current Raft leader and retries when it changes.

    `leader` returns the current leader. The owner calls `leader_changed` on every possible change and keeps `run`
    running.
    """

    def __init__(self, node_id: NodeId, network: PeerNetwork, leader: Callable[[], NodeId | None]) -> None:
        self._node_id = node_id
        self._network = network
        self._leader = leader
        self._changed = ChangeSignal()
        self._pending: dict[asyncio.Future[Any], float] = {}
        """The attempts in progress and their deadlines."""
        self._has_pending = asyncio.Event()
        """Set when an attempt starts, so that `run` can sleep while there are none."""

    def leader_changed(self) -> None:
        """Abandon all attempts in progress, so that they are retried on the new leader."""
        for response in self._pending:
            if not response.done():
                response.set_exception(_Interrupted("the leader changed"))
        self._changed.notify()

    async def run(self) -> None:
        """Fail the attempts that are past their deadline, until cancelled.

        One periodic sweep is used because a timer for each call would make a write about 10% more expensive.
        """
        while True:
            if not self._pending:
                self._has_pending.clear()
                await self._has_pending.wait()
            await asyncio.sleep(SWEEP_S)
            self._fail_overdue_attempts(time.monotonic())

    def _fail_overdue_attempts(self, now: float) -> None:
        for response, deadline in self._pending.items():
            if now >= deadline and not response.done():
                response.set_exception(_Interrupted("it did not respond in time"))

    async def call(
        self,
        rpc: Rpc[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float | None = None,
        locally: Callable[[], asyncio.Future[ResponseT]] | None = None,
        fence: Fence = lambda: None,
    ) -> ResponseT:
        """Call the leader, which may be this node, and return the response. Raises `NoLeader` or the leader's error.

        Args:
            timeout_s: The limit for all attempts together, instead of the declared timeout.
            locally: Called instead of the RPC when this node is the leader itself.
            fence: Called before each attempt. It raises an exception if the request must no longer be sent.
        """
        timeout_s = rpc.timeout_s if timeout_s is None else timeout_s
        deadline = time.monotonic() + timeout_s
        last_error = ""
        while (left_s := deadline - time.monotonic()) > 0:
            fence()
            leader = self._leader()
            if leader is None:
                await self._wait_for_change(left_s)
                continue

            try:
                if leader != self._node_id:
                    body = await self._await_response(self._network.start_call(leader, rpc, request), deadline)
                    return rpc.decode_response(body)
                if locally:
                    return await self._await_response(locally(), deadline)
                # This node leads and has no shortcut, so call the RPC's own handler in a way that can be interrupted.
                response = _run_with_early_completion(self._network.call(leader, rpc, request, timeout_s))
                return await self._await_response(response, deadline)
            except (RaftRequestRejected, PeerUnavailable, PeerTimeout, _Interrupted) as error:
                last_error = str(error)
            except (TooManyWrites, RemoteError) as error:
                is_first_attempt = not last_error
                if not _is_retryable(error, is_first=is_first_attempt):
                    raise
                last_error = str(error)

            if self._leader() == leader:
                # The leader is unchanged, so an immediate retry would fail the same way.
                await self._wait_for_change(min(RETRY_PAUSE_S, deadline - time.monotonic()))
        raise NoLeader(timeout_s, last_error)

    async def _await_response(self, response: asyncio.Future[ResponseT], deadline: float) -> ResponseT:
        """Wait for one attempt's response. Raises `_Interrupted` at the deadline or when the leader changes."""
        self._pending[response] = deadline  # `leader_changed` and `run` fail the futures in this table
        self._has_pending.set()
        try:
            return await response
        finally:
            del self._pending[response]

    async def _wait_for_change(self, timeout_s: float) -> None:
        with subscribe_to_signals(self._changed) as changed:
            await wait_for_event(changed, timeout_s)


def _is_retryable(error: TooManyWrites | RemoteError, is_first: bool) -> bool:
    """Return whether an error is transient and the request should be retried.

    Overload on the first attempt is passed to the caller, who can then be sure that nothing was executed. A permission
    error is retried, because a leader that does not know this node yet will soon learn of it.
    """
    code = error.code if isinstance(error, RemoteError) else type(error).__name__
    if code in (TooManyWrites.__name__, BUSY):
        return not is_first
    return code in (RaftRequestRejected.__name__, NoLeader.__name__, NOT_PERMITTED)
