"""Streams with messages in both directions, between real peers."""

import asyncio
import socket
from collections.abc import AsyncGenerator
from contextlib import aclosing

import pytest

from lab.rpcs import raw_duplex, raw_stream
from swarmlet._util.channel import Channel
from swarmlet.cluster.transport import RemoteError
from swarmlet.cluster.transport.listener import SEGMENT_BYTES_MAX
from swarmlet.cluster.transport.mux import StreamPriority
from swarmlet.cluster.transport.mux.frames import STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES_MAX
from swarmlet.cluster.transport.rpc import handlers, session
from swarmlet.cluster.transport.sockets import borrow_socket
from swarmlet.model.ids import NodeId
from tests.cluster.transport.transport_builders import ALICE, BOB, a_cluster, until

MESSAGE = b"\xff" * 100_000


class EndlessClient:
    def __init__(self) -> None:
        self.accepted, self.sent, self.answers = asyncio.Event(), 0, list[bytes]()

    async def accept(self) -> None:
        self.accepted.set()

    async def send(self, message: bytes) -> None:
        self.answers.append(message)

    async def receive(self) -> bytes:
        await asyncio.sleep(0)
        self.sent += 1
        return MESSAGE


async def echo(_sender: NodeId, body: bytes, channel: Channel) -> None:
    await channel.accept()
    for _ in range(int(body)):
        await channel.send(await channel.receive())


@pytest.mark.parametrize("target", [ALICE, BOB])
async def test_all_answers_arrive_although_the_handler_leaves_input_unread(target: NodeId) -> None:
    async with a_cluster() as cluster:
        alice, bob, client = await cluster.start(ALICE), await cluster.start(BOB), EndlessClient()
        for end in (alice, bob):
            end.serve(raw_duplex("echo"), echo)

        await alice.duplex(target, raw_duplex("echo"), b"50", client)

        assert client.answers == [MESSAGE] * 50 and bob.counters.violations == 0
        assert (client.sent - 50) * len(MESSAGE) < 2 * STREAM_WINDOW_BYTES


async def test_a_peer_without_the_method_is_sent_nothing_but_the_request() -> None:
    async with a_cluster() as cluster:
        alice, _, client = await cluster.start(ALICE), await cluster.start(BOB), EndlessClient()

        with pytest.raises(RemoteError, match="no method"):
            await alice.duplex(BOB, raw_duplex("echo"), b"1", client)

        assert client.sent == 0 and not client.accepted.is_set()


@pytest.mark.parametrize("cause", ["leaves", "is lost", "is demoted"])
async def test_the_handler_is_cancelled_when_the_caller_leaves_or_loses_access(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "RECHECK_EVERY_S", 0.01)
    ended = asyncio.Event()

    async def never_reads(_sender: NodeId, _body: bytes, channel: Channel) -> None:
        try:
            await channel.accept()
            await asyncio.Future()
        finally:
            ended.set()

    async with a_cluster() as cluster, asyncio.timeout(30):
        alice, bob, client = await cluster.start(ALICE), await cluster.start(BOB), EndlessClient()
        bob.serve(raw_duplex("wait"), never_reads)
        asking = asyncio.create_task(alice.duplex(BOB, raw_duplex("wait"), b"", client))
        await client.accepted.wait()

        if cause == "leaves":
            asking.cancel()
        elif cause == "is lost":
            bob.abort_connections(ALICE)
        else:
            cluster.authorizers[BOB] = lambda _peer, _rpc: False

        await ended.wait()
        assert isinstance((await asyncio.gather(asking, return_exceptions=True))[0], BaseException)


@pytest.mark.parametrize(("round_trip_s", "window_bytes"), [(0.0, STREAM_WINDOW_BYTES), (600, STREAM_WINDOW_BYTES_MAX)])
async def test_window_of_a_stream_follows_the_round_trip_time(
    round_trip_s: float, window_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "smoothed_round_trip_s", lambda _socket: round_trip_s)

    async def send_forever(_sender: NodeId, _body: bytes) -> AsyncGenerator[bytes, None]:
        while True:
            yield MESSAGE

    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_stream("bulk"), send_forever)

        async with aclosing(alice.stream(BOB, raw_stream("bulk"), b"")) as messages:
            for _ in range(STREAM_WINDOW_BYTES_MAX // len(MESSAGE)):
                await anext(messages)

            (stream,) = alice._links[BOB].client()._items
            assert stream.read_window.size_bytes == window_bytes


async def test_bulk_data_for_a_slow_link_waits_where_urgent_messages_can_overtake_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session, "smoothed_round_trip_s", lambda _socket: 0.1)
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        assert bob.inbound.listener is not None
        bob.inbound.listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX)
        bob.inbound.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
        bob.serve(raw_duplex("echo"), echo)
        await alice.duplex(BOB, raw_duplex("echo"), b"1", EndlessClient())
        client, (inbound,) = alice._links[BOB].client(), bob.inbound.connections
        assert inbound.wire is not None and client.wire is not None
        with borrow_socket(client.wire.get_extra_info("socket")) as sending:  # as if the link had been faster before
            sending.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, STREAM_WINDOW_BYTES)
        inbound.wire.pause_reading()

        for _ in range(8):
            client.mux.send(client.mux.open(StreamPriority.BULK), bytes(STREAM_WINDOW_BYTES // 2))
        client.flush_output()
        await until(lambda: client._is_full)

        assert 4 * STREAM_WINDOW_BYTES - client.mux.queued_bytes < STREAM_WINDOW_BYTES
