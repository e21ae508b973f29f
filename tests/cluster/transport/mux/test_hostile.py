"""A malicious peer cannot exhaust memory, and protocol violations end its connection."""

import tracemalloc
from collections.abc import Callable

import pytest

from swarmlet.cluster.transport.mux import Connection, ProtocolViolation
from swarmlet.cluster.transport.mux.connection import CONTROL_FRAMES_MAX
from swarmlet.cluster.transport.mux.frames import (
    CONNECTION_WINDOW_BYTES,
    CREDIT,
    ENDS_STREAM,
    FRAME_COST_BYTES,
    HEADER,
    OPENS_STREAM,
    STREAM_WINDOW_BYTES,
    FrameKind,
    encode,
    encode_hello,
)
from tests.cluster.transport.mux.mux_builders import ALL, MuxEnd, a_pair, exchange_until_idle

HELLO = encode_hello(frozenset())


def data(number: int, payload: bytes = b"", flags: int = 0) -> bytes:
    return HEADER.pack(FrameKind.DATA, flags, len(payload), number) + payload


@pytest.mark.parametrize(
    ("sent", "problem"),
    [
        (data(1, flags=OPENS_STREAM), "not a hello"),
        (encode(FrameKind.HELLO, 0, b"\x01"), "without versions"),
        (HELLO + HELLO, "second hello"),
        (HELLO + HEADER.pack(200, 0, (64 << 10) + 1, 0), "a frame of 65537 bytes"),
        (HELLO + data(1), "never opened"),
        (HELLO + data(0, b"to the connection itself"), "never opened"),
        (HELLO + data(2, b"an answer to nothing"), "never opened"),
        (HELLO + data(2, flags=OPENS_STREAM), "can't be opened"),
        (HELLO + data(3, flags=OPENS_STREAM) + data(1, flags=OPENS_STREAM), "can't be opened"),
        (HELLO + data(1, flags=OPENS_STREAM) * 2, "can't be opened"),
        (HELLO + data(1, flags=OPENS_STREAM | ENDS_STREAM) + data(1, b"more"), "after the end"),
        (HELLO + encode(FrameKind.RESET, 5), "never opened"),
        (HELLO + encode(FrameKind.WINDOW, 0, b"123"), "credit"),
        (HELLO + encode(FrameKind.WINDOW, 2, CREDIT.pack(1)), "never opened"),
        (HELLO + data(1, flags=OPENS_STREAM) + data(1, bytes(60_000)) * 18, "window of stream 1"),
    ],
)
def test_a_protocol_violation_ends_the_connection(sent: bytes, problem: str) -> None:
    with pytest.raises(ProtocolViolation, match=problem):
        Connection(has_dialled=False).receive(sent)


def test_all_streams_together_may_not_exceed_the_connection_window() -> None:
    victim = Connection(has_dialled=False)
    victim.receive(HELLO)
    chunk = bytes(60_000)

    sent = 0
    with pytest.raises(ProtocolViolation, match="connection's flow control window"):
        for number in range(1, 1000, 2):
            victim.receive(data(number, flags=OPENS_STREAM))
            for _ in range(17):
                victim.receive(data(number, chunk))
                sent += len(chunk)
    assert sent <= CONNECTION_WINDOW_BYTES


def flood_of_opened(victim: Connection, number: int) -> None:
    victim.receive(data(2 * number + 1, flags=OPENS_STREAM))


def flood_of_pings(victim: Connection, number: int) -> None:
    victim.receive(encode(FrameKind.PING, 0))


def flood_of_opened_and_reset(victim: Connection, number: int) -> None:
    victim.receive(data(2 * number + 1, b"?", OPENS_STREAM) + encode(FrameKind.RESET, 2 * number + 1, b"\0"))


@pytest.mark.parametrize("flood", [flood_of_opened, flood_of_pings, flood_of_opened_and_reset])
def test_memory_stays_bounded_when_a_peer_floods_without_reading(flood: Callable[[Connection, int], None]) -> None:
    victim = Connection(has_dialled=False)
    victim.receive(HELLO)

    tracemalloc.start()
    try:
        for number in range(3 * CONTROL_FRAMES_MAX):
            flood(victim, number)
    except ProtocolViolation as error:
        assert "is not reading responses" in str(error)
    held_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()

    assert held_bytes < 4 << 20


@pytest.mark.parametrize("message", [b"", b"x"])
def test_memory_stays_bounded_for_tiny_unread_messages(message: bytes) -> None:
    victim = MuxEnd(has_dialled=False, is_slow=True)
    victim.hear(HELLO + data(1, flags=OPENS_STREAM))
    frame, count = data(1, message, flags=2), STREAM_WINDOW_BYTES // (FRAME_COST_BYTES + len(message)) - 1

    tracemalloc.start()
    for _ in range(count):
        victim.hear(frame)
    held_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()

    assert held_bytes < 8 * STREAM_WINDOW_BYTES
    with pytest.raises(ProtocolViolation, match="flow control window"):
        victim.hear(frame * 2)


def test_bytes_that_arrive_one_at_a_time_are_coalesced() -> None:
    victim = MuxEnd(has_dialled=False, is_slow=True)
    victim.hear(HELLO)
    sent = data(1, bytes(60_000), OPENS_STREAM)

    for position in range(len(sent)):
        victim.hear(sent[position : position + 1])

    assert len(victim.unread) < 20
    assert len(victim.data[victim.opened[0]]) == 60_000


@pytest.mark.parametrize("is_slow", [False, True])
def test_resetting_a_stream_returns_its_flow_control_credit(is_slow: bool) -> None:
    """This holds both for unread data and for data still in flight."""
    alice, bob = a_pair(is_slow=is_slow)
    for _ in range(100):
        stream = alice.mux.open()
        alice.mux.send(stream, bytes(900_000))
        bob.hear(alice.take_output(ALL if is_slow else 1))
        bob.mux.reset(bob.opened[-1])
        exchange_until_idle(alice, bob)
        assert stream.is_closed and not alice.mux.queued_bytes

    alice.mux.send(alice.mux.open(), bytes(900_000))
    exchange_until_idle(alice, bob)
    assert len(bob.data[bob.opened[-1]]) == 900_000
