"""Notifications, calls and streams between agents over real TLS connections on loopback."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from lab.certificates import CA
from lab.ports import a_free_address
from lab.rpcs import raw_call, raw_notification, raw_stream
from swarmlet.cluster.pki.peer_tls import ALPN_RELAY, ALPN_RPC
from swarmlet.cluster.transport import listener
from swarmlet.cluster.transport.errors import CannotListen, FrameTooLarge, PeerTimeout, PeerUnavailable, RemoteError
from swarmlet.cluster.transport.mux.frames import DATA, ENDS_MESSAGE, HEADER, OPENS_STREAM, encode_hello
from swarmlet.cluster.transport.peers import PeerNetwork
from swarmlet.cluster.transport.rpc import session
from swarmlet.cluster.transport.rpc.requests import MESSAGE_BYTES_MAX, RequestKind, encode_request
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address
from tests.cluster.transport.transport_builders import ALICE, ANY_PORT, BOB, CAROL, FOREIGN_CA, a_cluster, until

HELLO = encode_hello(frozenset())


def a_request(message: bytes) -> bytes:
    return HEADER.pack(DATA, OPENS_STREAM | ENDS_MESSAGE, len(message), 1) + message


class NotLeader(SwarmletError):
    """Some error of some handler."""


async def echo(sender: NodeId, body: bytes) -> bytes:
    return sender.encode() + b":" + body


async def test_a_call_reaches_the_peer_with_the_callers_verified_id() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_call("echo"), echo)

        assert await alice.call(BOB, raw_call("echo"), b"hi", timeout_s=5) == ALICE.encode() + b":hi"
        assert (
            await alice.call(bob.address, raw_call("echo"), b"by address", timeout_s=5)
            == ALICE.encode() + b":by address"
        )


async def test_notifications_arrive_in_order_and_before_a_later_call() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        seen: list[bytes] = []
        bob.serve(raw_notification("log"), lambda sender, body: seen.append(body))
        bob.serve(raw_call("echo"), echo)

        sent = [b"%d" % number for number in range(1000)]
        assert all(alice.notify(BOB, raw_notification("log"), body) for body in sent)
        await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)

        assert seen == sent


async def test_a_large_body_passes_and_one_over_the_limit_is_refused_without_harm() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_call("echo"), echo)
        large = bytes(range(256)) * (7 << 12)

        assert await alice.call(BOB, raw_call("echo"), large, timeout_s=10) == ALICE.encode() + b":" + large
        with pytest.raises(FrameTooLarge):
            await alice.call(BOB, raw_call("echo"), bytes(MESSAGE_BYTES_MAX + 1), timeout_s=5)
        assert not alice.notify(BOB, raw_notification("log"), bytes(MESSAGE_BYTES_MAX + 1))
        with pytest.raises(RemoteError) as refused:
            # The request fits but its response does not, because the handler prepends the sender's id.
            await alice.call(BOB, raw_call("echo"), bytes(MESSAGE_BYTES_MAX), timeout_s=10)

        assert refused.value.code == "FrameTooLarge"
        assert await alice.call(BOB, raw_call("echo"), b"still here", timeout_s=5)


async def test_a_handlers_error_arrives_as_code_and_message() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)

        async def refuse(sender: NodeId, body: bytes) -> bytes:
            raise NotLeader("ask carol")

        async def crash(sender: NodeId, body: bytes) -> bytes:
            raise KeyError("a secret detail")

        for network in (alice, bob):
            network.serve(raw_call("refuse"), refuse)
            network.serve(raw_call("crash"), crash)
        for target in (BOB, ALICE):
            with pytest.raises(RemoteError, match="ask carol") as refused:
                await alice.call(target, raw_call("refuse"), b"", timeout_s=5)
            assert refused.value.code == "NotLeader"
            with pytest.raises(RemoteError) as crashed:
                await alice.call(target, raw_call("crash"), b"", timeout_s=5)
            assert crashed.value.code == "InternalError"
            assert "secret" not in str(crashed.value)
            with pytest.raises(RemoteError) as unknown:
                await alice.call(target, raw_call("absent"), b"", timeout_s=5)
            assert unknown.value.code == "UnknownMethod"


async def test_a_call_to_oneself_and_a_notification_need_no_connection() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        seen: list[tuple[NodeId, bytes]] = []
        alice.serve(raw_call("echo"), echo)
        alice.serve(raw_notification("log"), lambda sender, body: seen.append((sender, body)))

        assert await alice.call(ALICE, raw_call("echo"), b"me", timeout_s=5) == ALICE.encode() + b":me"
        assert alice.notify(ALICE, raw_notification("log"), b"me")
        await until(lambda: seen == [(ALICE, b"me")])
        assert alice.counters.links == 0


async def test_a_call_that_takes_too_long_times_out_and_is_cancelled_at_the_peer() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        started, cancelled = asyncio.Event(), asyncio.Event()

        async def hang(sender: NodeId, body: bytes) -> bytes:
            started.set()
            try:
                return await asyncio.Future()
            finally:
                cancelled.set()

        bob.serve(raw_call("hang"), hang)
        bob.serve(raw_call("echo"), echo)
        await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)

        with pytest.raises(PeerTimeout):
            await alice.call(BOB, raw_call("hang"), b"", timeout_s=0.3)

        async with asyncio.timeout(5):
            await started.wait()
            await cancelled.wait()
        assert await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)


async def test_an_unreachable_peer_is_reported_and_blocks_nobody() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_call("echo"), echo)
        cluster.addresses[CAROL] = a_free_address()

        with pytest.raises(PeerUnavailable, match="refused"):
            await alice.call(CAROL, raw_call("echo"), b"", timeout_s=5)
        assert not alice.notify(CAROL, raw_notification("log"), b"while waiting after a failed dial")
        with pytest.raises(PeerUnavailable, match="not known"):
            await alice.call(NodeId("d" * 16), raw_call("echo"), b"", timeout_s=5)
        assert await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)


async def test_a_silent_address_times_out_while_others_are_served() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_call("echo"), echo)
        silent = socket.create_server(ANY_PORT)
        cluster.addresses[CAROL] = Address(*silent.getsockname())

        waiting = asyncio.create_task(alice.call(CAROL, raw_call("echo"), b"", timeout_s=0.5))
        assert await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)
        with pytest.raises(PeerTimeout):
            await waiting
        silent.close()


async def test_a_stream_yields_items_and_ends() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)

        async def count(sender: NodeId, body: bytes) -> AsyncIterator[bytes]:
            for number in range(int(body)):
                yield b"%d" % number

        async def fail_later(sender: NodeId, body: bytes) -> AsyncIterator[bytes]:
            yield b"one"
            raise NotLeader("no more")

        for network in (alice, bob):
            network.serve(raw_stream("count"), count)
            network.serve(raw_stream("fail"), fail_later)
        for target in (BOB, ALICE):
            assert [item async for item in alice.stream(target, raw_stream("count"), b"100")] == [
                b"%d" % n for n in range(100)
            ]
            seen: list[bytes] = []
            with pytest.raises(RemoteError, match="no more"):
                async for item in alice.stream(target, raw_stream("fail"), b""):
                    seen.append(item)
            assert seen == [b"one"]


async def test_closing_a_stream_ends_the_remote_side() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        ended = asyncio.Event()

        async def forever(sender: NodeId, body: bytes) -> AsyncIterator[bytes]:
            try:
                yield b"first"
                await asyncio.Future()
            finally:
                ended.set()

        bob.serve(raw_stream("forever"), forever)
        stream = alice.stream(BOB, raw_stream("forever"), b"")

        assert await anext(stream) == b"first"
        await stream.aclose()

        async with asyncio.timeout(5):
            await ended.wait()


async def test_a_stream_waits_for_a_reader_that_does_not_read() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        produced = 0

        async def flood(sender: NodeId, body: bytes) -> AsyncIterator[bytes]:
            nonlocal produced
            while True:
                produced += 1
                yield bytes(64 << 10)

        bob.serve(raw_stream("flood"), flood)
        bob.serve(raw_call("echo"), echo)
        stream = alice.stream(BOB, raw_stream("flood"), b"")
        await anext(stream)
        await until(lambda: produced >= 16)
        for _ in range(20):
            await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)

        assert produced <= 20  # a window of 1 MiB holds 16 of them
        for _ in range(100):
            await anext(stream)
        assert produced > 100
        await stream.aclose()


async def test_a_peer_that_restarts_is_reached_again_and_open_calls_fail_at_once() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        listen = a_free_address()
        bob = cluster.make(BOB, listen=listen)
        cluster.addresses[BOB] = listen

        async def hang(sender: NodeId, body: bytes) -> bytes:
            return await asyncio.Future()

        bob.serve(raw_call("hang"), hang)
        async with bob:
            open_call = asyncio.create_task(alice.call(BOB, raw_call("hang"), b"", timeout_s=30))
            await until(lambda: bob.counters.inbound.accepted == 1)
            await until(lambda: alice.counters.connected == 1)
        with pytest.raises(PeerUnavailable):
            await open_call

        again = cluster.make(BOB, listen=listen)
        again.serve(raw_call("echo"), echo)
        async with again:
            assert await alice.call(BOB, raw_call("echo"), b"back", timeout_s=5) == ALICE.encode() + b":back"


async def test_a_peer_crash_is_detected_without_a_pending_call() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        gone: list[str] = []
        alice.on_refused(gone.append)
        bob = cluster.make(BOB, listen=a_free_address())
        bob.serve(raw_call("echo"), echo)
        async with bob:
            cluster.addresses[BOB] = bob.address
            await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)
            assert gone == []

        await until(lambda: gone == [BOB])


async def test_a_call_whose_answer_is_a_future_is_answered_and_cancelled_like_any_other() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        begun: list[asyncio.Future[bytes]] = []

        def begin(sender: NodeId, body: bytes) -> asyncio.Future[bytes]:
            if body == b"refuse":
                raise NotLeader("at once")
            begun.append(asyncio.get_running_loop().create_future())
            return begun[-1]

        bob.serve(raw_call("begin"), begin)
        first, second = (asyncio.create_task(alice.call(BOB, raw_call("begin"), b"", timeout_s=5)) for _ in range(2))
        await until(lambda: len(begun) == 2)
        begun[0].set_result(b"done")
        begun[1].set_exception(NotLeader("later"))

        assert await first == b"done"
        with pytest.raises(RemoteError, match="later") as raised:
            await second
        assert raised.value.code == "NotLeader"
        with pytest.raises(RemoteError, match="at once"):
            await alice.call(BOB, raw_call("begin"), b"refuse", timeout_s=5)
        with pytest.raises(PeerTimeout):
            await alice.call(BOB, raw_call("begin"), b"", timeout_s=0.05)
        await until(lambda: len(begun) == 3 and begun[2].cancelled())


async def test_a_changed_address_is_followed_at_once() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_call("echo"), echo)
        await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)

        moved = await cluster.start(BOB)
        moved.serve(raw_call("echo"), echo)

        assert moved.address != bob.address
        assert await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)
        await until(lambda: moved.counters.inbound.accepted == 1 and not bob.inbound.connections)


async def test_an_address_served_by_another_node_is_rejected() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        cluster.addresses[CAROL] = bob.address

        with pytest.raises(PeerUnavailable, match=f"belongs to node {BOB}"):
            await alice.call(CAROL, raw_call("echo"), b"", timeout_s=5)


async def test_a_foreign_certificate_is_refused_in_both_directions() -> None:
    async with a_cluster() as cluster:
        alice, foreign = await cluster.start(ALICE), await cluster.start(BOB, ca=FOREIGN_CA)
        foreign.serve(raw_call("echo"), echo)

        with pytest.raises(PeerUnavailable, match="not part of this cluster"):
            await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)
        with pytest.raises(PeerUnavailable, match="not part of this cluster"):
            await foreign.call(ALICE, raw_call("echo"), b"", timeout_s=5)

        careless = FOREIGN_CA.credentials(CAROL).context_for(ALPN_RPC)
        careless.verify_mode = ssl.CERT_NONE
        strangers = alice.counters.inbound.unauthenticated
        with pytest.raises(OSError):
            reader, writer = await asyncio.open_connection(*alice.address, ssl=careless)
            try:
                await reader.readexactly(1)
            except asyncio.IncompleteReadError as error:
                raise ConnectionResetError from error
            finally:
                writer.transport.abort()
        await until(lambda: alice.counters.inbound.unauthenticated > strangers)
        assert alice.counters.inbound.accepted == 0


async def test_clients_without_tls_are_counted_and_dropped() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        alice.serve(raw_call("echo"), echo)

        reader, writer = await asyncio.open_connection(*alice.address)
        writer.write(b"GET / HTTP/1.1\r\n\r\n" * 10)
        async with asyncio.timeout(5):
            while await reader.read(1000):
                pass
        writer.transport.abort()

        await until(lambda: alice.counters.inbound.unauthenticated == 1)
        assert await bob.call(ALICE, raw_call("echo"), b"", timeout_s=5)


async def test_a_rejected_handshake_logs_a_reason_even_if_the_error_message_is_empty() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        with capture_logs() as logged:
            with socket.create_connection(alice.address) as stranger:
                stranger.sendall(b"\x16\x03\x01")  # the start of a TLS record
            await until(lambda: alice.counters.inbound.unauthenticated == 1)

    (refused,) = (line for line in logged if line["event"] == "unauthenticated_client_refused")
    assert refused["problem"]


async def send_until_closed(network: PeerNetwork, protocol: str | None, bytes_sent: bytes) -> None:
    """Returns when the other side has closed the connection."""
    context = CA.credentials(CAROL).context_for(ALPN_RPC)
    context.set_alpn_protocols([protocol] if protocol else [])
    reader, writer = await asyncio.open_connection(*network.address, ssl=context)
    writer.write(bytes_sent)
    async with asyncio.timeout(5):
        with suppress(ConnectionError):
            while await reader.read(1000):
                pass
    writer.transport.abort()


@pytest.mark.parametrize(
    ("protocol", "bytes_sent"),
    [
        (ALPN_RPC, b"\xff" * 14),
        (ALPN_RPC, HELLO + HELLO),
        (ALPN_RPC, HELLO + a_request(b"no request")),
        (ALPN_RPC, HELLO + a_request(encode_request(RequestKind.RELAY, "", b"task"))),
        (ALPN_RELAY, HELLO + a_request(encode_request(RequestKind.CALL, "echo"))),
        (
            ALPN_RELAY,
            HELLO + a_request(encode_request(RequestKind.RELAY, "", b"task")) + HEADER.pack(DATA, 0, 1, 1) + b"x",
        ),
    ],
)
async def test_a_protocol_violation_closes_the_connection(protocol: str, bytes_sent: bytes) -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)

        await send_until_closed(alice, protocol, bytes_sent)

        await until(lambda: not alice.inbound.connections)
        assert alice.counters.violations == 1


async def test_a_peer_without_a_known_alpn_protocol_is_rejected_with_a_reason() -> None:
    async with a_cluster() as cluster:
        alice, old = await cluster.start(ALICE), await cluster.start_old(BOB)

        with pytest.raises(PeerUnavailable, match="supports none of this release's protocols"):
            await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)
        with pytest.raises(PeerUnavailable):
            await old.call(ALICE, raw_call("echo"), b"", timeout_s=5)

        await until(lambda: not alice.inbound.connections)


@pytest.mark.parametrize("protocol", [ALPN_RPC, ALPN_RELAY])
async def test_a_connection_without_a_hello_times_out(protocol: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HELLO_TIMEOUT_S", 0.1)
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)

        await send_until_closed(alice, protocol, b"\0")

        await until(lambda: not alice.inbound.connections)
        assert alice.counters.violations == 0


async def test_a_failing_notification_handler_is_counted_and_keeps_the_connection() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        numbers: list[int] = []
        alice.serve(raw_notification("number"), lambda _, body: numbers.append(int(body)))

        for body in (b"1", b"not a number", b"2"):
            assert bob.notify(ALICE, raw_notification("number"), body)
        await until(lambda: numbers == [1, 2])

        assert alice.counters.notifies_failed == 1


async def test_notifications_to_a_peer_that_reads_nothing_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "BACKLOG_BYTES_MAX", 1 << 20)
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(raw_call("echo"), echo)
        await alice.call(BOB, raw_call("echo"), b"", timeout_s=5)
        for connection in bob.inbound.connections:
            assert connection.wire is not None
            connection.wire.pause_reading()

        body = bytes(64 << 10)
        taken = 0
        while alice.notify(BOB, raw_notification("log"), body):
            taken += 1
            await asyncio.sleep(0)
            assert taken < 1000, "nothing was ever dropped"

        assert alice.counters.notifies_dropped == 1


async def test_a_port_in_use_is_reported_with_the_os_error() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)

        with pytest.raises(CannotListen, match="already in use"):
            await cluster.start(BOB, listen=alice.address)
