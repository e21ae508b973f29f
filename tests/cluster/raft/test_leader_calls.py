"""Calls to the current leader: retried when the leader changes, and failed with a reason on timeout."""

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.rpcs import raw_call
from swarmlet.cluster.raft.core.events import RejectionReason
from swarmlet.cluster.raft.leader_calls import (
    LeaderClient,
    NoLeader,
    RaftRequestRejected,
    TooManyWrites,
)
from swarmlet.cluster.transport import PeerNetwork, RemoteError
from swarmlet.cluster.transport.dial import CONNECT_TIMEOUT_S
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

OWN = NodeId("own")
NOBODY = NodeId("nobody")
METHOD = raw_call("method")


@dataclass
class CallingPeer:
    """A calling peer and its view of the current leader."""

    calls: LeaderClient
    network: PeerNetwork
    leader: list[NodeId | None]
    begun: list[asyncio.Future[bytes]] = field(default_factory=list)

    def ask(self, timeout_s: float = 5.0) -> asyncio.Task[bytes]:
        return asyncio.create_task(self.calls.call(METHOD, b"", timeout_s, self._locally))

    async def begun_calls(self, count: int) -> None:
        async with asyncio.timeout(5.0):
            while len(self.begun) < count:  # noqa: ASYNC110 - there is no event to wait on
                await asyncio.sleep(0)

    def lead(self, leader: NodeId | None) -> None:
        self.leader[0] = leader
        self.calls.leader_changed()

    def _locally(self) -> asyncio.Future[bytes]:
        self.begun.append(asyncio.get_running_loop().create_future())
        return self.begun[-1]


@pytest.fixture
async def calling() -> AsyncIterator[CallingPeer]:
    credentials = CA.credentials(OWN)
    leader: list[NodeId | None] = [OWN]
    async with PeerNetwork(
        OWN, credentials, Address("127.0.0.1", 0), lambda _: None, a_connection_budget(), hooks=TRUSTING_HOOKS
    ) as network:
        calls = LeaderClient(OWN, network, lambda: leader[0])
        running = asyncio.create_task(calls.run())
        yield CallingPeer(calls, network, leader)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_call_begun_before_there_is_a_leader_waits_for_one(calling: CallingPeer) -> None:
    calling.leader[0] = None
    call = calling.ask()
    await asyncio.sleep(0)

    calling.lead(OWN)
    await calling.begun_calls(1)
    calling.begun[0].set_result(b"done")

    assert await call == b"done"


async def test_a_call_is_retried_when_the_leader_changes(calling: CallingPeer) -> None:
    call = calling.ask()
    await calling.begun_calls(1)

    calling.lead(OWN)
    await calling.begun_calls(2)
    calling.begun[1].set_result(b"from the new leader")

    assert await call == b"from the new leader"
    assert calling.begun[0].done()


async def test_a_call_rejected_as_overloaded_is_retried(calling: CallingPeer) -> None:
    call = calling.ask()
    await calling.begun_calls(1)

    calling.begun[0].set_exception(RaftRequestRejected(RejectionReason.OVERLOADED, OWN))
    await calling.begun_calls(2)
    calling.begun[1].set_result(b"taken")

    assert await call == b"taken"


async def test_a_call_to_an_unresponsive_leader_times_out(calling: CallingPeer) -> None:
    call = calling.ask(timeout_s=0.02)
    await calling.begun_calls(1)

    async with asyncio.timeout(5.0):
        with pytest.raises(NoLeader, match="in time"):
            await call


async def test_an_unknown_leader_address_is_reported_on_timeout(calling: CallingPeer) -> None:
    calling.leader[0] = NOBODY

    with pytest.raises(NoLeader, match="address is not known"):
        await calling.ask(timeout_s=0.05)


async def test_a_leader_that_is_still_being_dialled_is_given_up_for_the_next() -> None:
    credentials = CA.credentials(OWN)
    leader: list[NodeId | None] = [NOBODY]
    with socket.create_server(("127.0.0.1", 0)) as silent:
        lost = Address(*silent.getsockname())
        async with PeerNetwork(
            OWN, credentials, Address("127.0.0.1", 0), lambda _: lost, a_connection_budget(), hooks=TRUSTING_HOOKS
        ) as network:
            calls = LeaderClient(OWN, network, lambda: leader[0])
            network.serve(METHOD, lambda *_: _answer_with(b"done"))
            call = asyncio.create_task(calls.call(METHOD, b""))
            await asyncio.sleep(0.05)

            leader[0] = OWN
            calls.leader_changed()

            async with asyncio.timeout(CONNECT_TIMEOUT_S / 2):
                assert await call == b"done"


async def test_a_timeout_reports_whether_any_leader_received_the_call(calling: CallingPeer) -> None:
    with pytest.raises(NoLeader) as unanswered:
        await calling.ask(timeout_s=0.02)
    calling.leader[0] = None
    with pytest.raises(NoLeader) as unasked:
        await calling.ask(timeout_s=0.02)

    assert (unanswered.value.asked, unasked.value.asked) == (True, False)


async def test_a_local_call_is_cancelled_and_retried_when_the_leader_changes(calling: CallingPeer) -> None:
    started, given_up = asyncio.Event(), asyncio.Event()

    async def steps() -> bytes:
        started.set()
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            given_up.set()
        raise AssertionError("nothing ends the wait")

    answers = iter([steps(), _answer_with(b"anew")])
    calling.network.serve(METHOD, lambda *_: next(answers))
    call = asyncio.create_task(calling.calls.call(METHOD, b""))
    await started.wait()

    calling.lead(OWN)

    async with asyncio.timeout(5.0):
        assert await call == b"anew"
        await given_up.wait()


async def test_the_local_handler_fails_like_a_remote_one(calling: CallingPeer) -> None:
    async def fail(_sender: NodeId, _request: bytes) -> bytes:
        raise TooManyWrites

    calling.network.serve(METHOD, fail)

    with pytest.raises(RemoteError) as refused:
        await calling.calls.call(METHOD, b"")
    assert refused.value.code == TooManyWrites.__name__


async def test_a_hanging_local_handler_counts_as_no_leader(calling: CallingPeer) -> None:
    calling.network.serve(METHOD, lambda *_: asyncio.Future())

    with pytest.raises(NoLeader):
        await calling.calls.call(METHOD, b"", timeout_s=0.02)


async def _answer_with(answer: bytes) -> bytes:
    return answer


async def test_too_many_writes_is_final_only_on_the_first_attempt(calling: CallingPeer) -> None:
    first = calling.ask()
    await calling.begun_calls(1)
    calling.begun[0].set_exception(TooManyWrites())
    with pytest.raises(TooManyWrites):
        await first

    second = calling.ask(timeout_s=2.0)
    await calling.begun_calls(2)
    calling.lead(OWN)  # the previous leader may already have appended it
    await calling.begun_calls(3)
    calling.begun[2].set_exception(TooManyWrites())
    await calling.begun_calls(4)

    with pytest.raises(NoLeader) as raised:
        await second
    assert raised.value.asked, "it may have been done"
