"""Calls that only the leader can answer, made from any peer: find it, ask it, try again until the deadline.

A call is given up as soon as another peer leads, since the old leader may never answer.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any

from swarmlet._util.waiting import Signal, listening, wait_at_most
from swarmlet.cluster.raft.core.events import Refusal
from swarmlet.cluster.transport import BUSY, NOT_PERMITTED, PeerNetwork, PeerUnavailable, RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.transaction import RequestId

SESSIONS_MAX = 1_024
"""Writes one agent has under way at once; more are refused rather than queued without limit."""


class TooManyWrites(SwarmletError):
    def __init__(self) -> None:
        super().__init__("too many writes are under way on this peer already: try again in a moment")


class Sessions:
    """Request ids for this agent's writes, so that a retry through another leader is applied once.

    The store remembers the last sequence number of each client, so one client id must not have two requests under way.
    Each request borrows a session (a client id) and gives it back; the number of sessions is the largest number of
    writes that were ever under way at once, not the number of writes.
    """

    def __init__(self, prefix: str) -> None:
        """`prefix` must differ for each start of each agent."""
        self._prefix = prefix
        self._idle: list[str] = []
        self._made = 0
        self._sequence: dict[str, int] = {}

    def take(self) -> RequestId:
        """The next request of a session that has none under way. Has to be given back when its outcome is known."""
        client = self._idle.pop() if self._idle else self._make()
        self._sequence[client] += 1
        return RequestId(client, self._sequence[client])

    def give_back(self, request: RequestId) -> None:
        self._idle.append(request.client)

    def _make(self) -> str:
        if self._made >= SESSIONS_MAX:
            raise TooManyWrites
        self._made += 1
        client = f"{self._prefix}-{self._made}"
        self._sequence[client] = 0
        return client


RETRY_PAUSE_S = 0.05
SWEEP_S = 0.05
"""Between two looks for calls whose time is over."""


class NotTaken(SwarmletError):
    """This node's Raft did not take a proposal or a read, mostly because it does not lead. Others may."""

    def __init__(self, reason: Refusal, leader: NodeId | None) -> None:
        super().__init__(f"not taken: {reason}; the leader is {leader or 'not known'}")


class NoLeader(SwarmletError):
    """A write or a linearizable read found no leader, or no answer from it, in its time."""

    def __init__(self, waited_s: float, last: str) -> None:
        """`last`: what came of asking a leader; empty where none was there to be asked."""
        super().__init__(f"no leader answered within {waited_s:.1f} s ({last or 'none is elected'})")
        self.asked = bool(last)
        """A leader may have done, or may still do, what it was asked for."""


class _Interrupted(SwarmletError):
    """The leader changed while it was asked."""


def interruptible(answering: Coroutine[Any, Any, bytes]) -> asyncio.Future[bytes]:
    """An answer that takes several steps as a future that can be given up, which ends the work.

    A task itself can't be told that its result is no longer waited for.
    """
    answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    work = asyncio.ensure_future(answering)

    def pass_on(work: asyncio.Task[bytes]) -> None:
        if work.cancelled():
            answer.cancel()
            return
        error = work.exception()
        if answer.done():
            return
        if error is None:
            answer.set_result(work.result())
        else:
            answer.set_exception(error)

    work.add_done_callback(pass_on)
    answer.add_done_callback(lambda _: work.cancel())
    return answer


class LeaderCalls:
    """`leader` names the present leader. The owner calls `leader_changed` whenever it may be another one, and keeps
    `run` going as long as calls are made."""

    def __init__(self, node_id: NodeId, network: PeerNetwork, leader: Callable[[], NodeId | None]) -> None:
        self._node_id, self._network, self._leader = node_id, network, leader
        self._changed = Signal()
        self._asked: dict[asyncio.Future[bytes], float] = {}
        """What is under way, and until when."""
        self._begun = asyncio.Event()
        """Something is, or was at the last look."""

    def leader_changed(self) -> None:
        for answer in self._asked:
            if not answer.done():
                answer.set_exception(_Interrupted("the leader changed"))
        self._changed.set()

    async def run(self) -> None:
        """Ends, until cancelled, what nobody waits for any longer. A timer a call would cost a tenth of a write."""
        while True:
            if not self._asked:
                self._begun.clear()
                await self._begun.wait()
            await asyncio.sleep(SWEEP_S)
            self._expire(time.monotonic())

    def _expire(self, now: float) -> None:
        for answer, deadline in self._asked.items():
            if now >= deadline and not answer.done():
                answer.set_exception(_Interrupted("it did not answer in time"))

    async def call(
        self, method: str, body: bytes, locally: Callable[[], asyncio.Future[bytes]], timeout_s: float
    ) -> bytes:
        """The leader's answer, from `locally` where this peer leads. Raises `NoLeader`, and what the leader raised."""
        deadline = time.monotonic() + timeout_s
        last = ""
        while (left_s := deadline - time.monotonic()) > 0:
            leader = self._leader()
            if leader is None:
                await self._wait_for_change(left_s)
                continue
            try:
                answer = locally() if leader == self._node_id else self._network.begin_call(leader, method, body)
                return await self._answer(answer, deadline)
            except (NotTaken, PeerUnavailable, _Interrupted) as error:
                last = str(error)
            except (TooManyWrites, RemoteError) as error:
                if not _may_pass(error, is_first=not last):
                    raise
                last = str(error)
            if self._leader() == leader:
                # Nobody else leads yet: the next attempt would meet the same.
                await self._wait_for_change(min(RETRY_PAUSE_S, deadline - time.monotonic()))
        raise NoLeader(timeout_s, last)

    async def _answer(self, answer: asyncio.Future[bytes], deadline: float) -> bytes:
        self._asked[answer] = deadline
        self._begun.set()
        try:
            return await answer
        finally:
            del self._asked[answer]

    async def _wait_for_change(self, timeout_s: float) -> None:
        with listening(self._changed) as changed:
            await wait_at_most(changed, timeout_s)


def _may_pass(error: TooManyWrites | RemoteError, is_first: bool) -> bool:
    """Whether to ask again. Of a leader too busy for a first attempt it is certain, and told, that nothing was done.

    A leader that does not know this node yet will hear of it in a moment.
    """
    code = error.code if isinstance(error, RemoteError) else type(error).__name__
    return code in (NotTaken.__name__, NoLeader.__name__, NOT_PERMITTED) or (
        code in (TooManyWrites.__name__, BUSY) and not is_first
    )
