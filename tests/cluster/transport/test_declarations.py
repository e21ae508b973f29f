"""Typed RPCs between real peers: encoding, other releases' messages, malformed messages and deadlines."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec import Struct, msgpack
from msgspec.structs import replace
from structlog.testing import capture_logs

from lab.rpcs import raw_call, raw_notification, raw_stream
from swarmlet.cluster.transport import (
    EMPTY,
    NOT_PERMITTED,
    CallFailed,
    MalformedMessage,
    Notification,
    PeerTimeout,
    RemoteError,
    Rpc,
    StreamRpc,
    TrustLevel,
    decode_message,
    encode_message,
)
from swarmlet.cluster.transport.peers import INLINE_DECODE_BYTES_MAX
from swarmlet.cluster.transport.rpc import handlers
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId
from tests.cluster.transport.transport_builders import ALICE, BOB, CAROL, a_cluster, until


class Part(FrozenModel):
    name: str


class Toy(FrozenModel):
    parts: tuple[Part, ...] = ()


class Order(Struct, frozen=True):
    count: int
    toy: Toy | None = None


BUILD = Rpc("toy.build", Order, Toy, TrustLevel.MEMBER, timeout_s=30.0)
WATCH = StreamRpc("toy.watch", Order, Part, TrustLevel.MEMBER, stall_timeout_s=30.0)
MALFORMED = [
    pytest.param(b"", id="empty"),
    pytest.param(b"\xc1", id="junk"),
    pytest.param(b"\x81\xa1x" + b"\x91" * 100_000, id="deep"),
    pytest.param(b"\x82\xa5count\x01\xa3toy\x81\xa1\xff\x80", id="not UTF-8"),
    pytest.param(msgpack.encode({"count": "1"}), id="wrong type"),
    pytest.param(msgpack.encode({"count": 1, "toy": {"parts": [1] * 1_000}}), id="invalid model"),
]


async def build(sender: NodeId, order: Order) -> Toy:
    return Toy(parts=(Part(name=sender),) * order.count)


async def send_then_hang(_sender: NodeId, order: Order) -> AsyncIterator[Part]:
    for number in range(order.count):
        yield Part(name=str(number))
    await asyncio.Future()


@pytest.mark.parametrize("target", [ALICE, BOB])
@pytest.mark.parametrize("count", [1, INLINE_DECODE_BYTES_MAX // len(ALICE)])
async def test_a_call_takes_and_returns_typed_values(target: NodeId, count: int) -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        for network in (alice, bob):
            network.serve(BUILD, build)

        assert await alice.call(target, BUILD, Order(count)) == Toy(parts=(Part(name=ALICE),) * count)


def test_unknown_fields_of_a_newer_release_are_ignored_at_every_depth() -> None:
    newer = msgpack.encode({"count": 1, "new": 1, "toy": {"new": 1, "parts": [{"name": "wheel", "new": 1}]}})

    assert decode_message(Order, newer, "toy") == Order(1, Toy(parts=(Part(name="wheel"),)))


def test_an_empty_message_can_gain_fields_in_a_later_release() -> None:
    assert decode_message(Toy, encode_message(EMPTY, None), "toy") == Toy()
    assert decode_message(EMPTY, encode_message(Order, Order(1)), "toy") is None


def test_bytes_are_not_copied() -> None:
    data = bytes(1_000)

    assert decode_message(bytes, encode_message(bytes, data), "bulk") is data


@pytest.mark.parametrize("body", MALFORMED)
def test_a_malformed_message_gets_one_short_line(body: bytes) -> None:
    with pytest.raises(MalformedMessage, match=r"^a message of toy is malformed \(.{1,100}\): check that .*$"):
        decode_message(Order, body, "toy")


async def test_a_malformed_request_fails_only_itself_and_is_logged_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "_error_log", handlers.RateLimitedErrorLog())
    monkeypatch.setattr(handlers, "FAULTS_LOGGED_EVERY_S", 3_600)
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(BUILD, build)
        bob.serve(WATCH, send_then_hang)
        bob.serve(Notification("toy.note", Order, TrustLevel.MEMBER), lambda *_: None)
        alice.notify(BOB, raw_notification("toy.note"), b"\xc1")
        await until(lambda: bob.counters.notifies_failed == 1)
        bad_calls = [alice.call(BOB, raw_call(BUILD.name), b"\xc1") for _ in range(3)]
        bad_stream = anext(alice.stream(BOB, raw_stream(WATCH.name), b"\xc1"))

        with capture_logs() as logged:
            good_call = alice.call(BOB, BUILD, Order(0))
            *errors, toy = await asyncio.gather(*bad_calls, bad_stream, good_call, return_exceptions=True)

    assert [error.code for error in errors] == [MalformedMessage.__name__] * 4 and toy == Toy()
    assert [line["method"] for line in logged if line["event"] == "message_malformed"] == [BUILD.name, WATCH.name]


async def test_a_denied_request_is_not_decoded() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(BUILD, build)
        cluster.authorizers[BOB] = lambda _peer, rpc: rpc.trust < TrustLevel.MEMBER

        with pytest.raises(RemoteError) as refused:
            await alice.call(BOB, raw_call(BUILD.name), b"\xc1")  # the caller's own declaration says CERTIFIED

    assert refused.value.code == NOT_PERMITTED


def test_a_response_over_the_declared_limit_is_malformed() -> None:
    body = encode_message(Toy, Toy(parts=(Part(name="wheel"),)))

    assert replace(BUILD, response_bytes_max=len(body)).decode_response(body)
    with pytest.raises(MalformedMessage, match="larger than"):
        replace(BUILD, response_bytes_max=len(body) - 1).decode_response(body)


@pytest.mark.parametrize("target", [ALICE, BOB])
async def test_a_call_ends_at_its_declared_timeout(target: NodeId) -> None:
    hasty = replace(BUILD, timeout_s=0.05)
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        for network in (alice, bob):
            network.serve(hasty, lambda *_: asyncio.Future())

        with pytest.raises(PeerTimeout, match=BUILD.name):
            await alice.call(target, hasty, Order(0))


@pytest.mark.parametrize("target", [ALICE, BOB])
async def test_a_stream_times_out_on_a_silent_handler_but_not_on_a_slow_reader(target: NodeId) -> None:
    hasty = replace(WATCH, stall_timeout_s=0.5)
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        for network in (alice, bob):
            network.serve(BUILD, build)
            network.serve(hasty, send_then_hang)
        await alice.call(target, BUILD, Order(0))
        parts = alice.stream(target, hasty, Order(2))

        assert await anext(parts) == Part(name="0")
        await asyncio.sleep(0.6)
        assert await anext(parts) == Part(name="1")
        with pytest.raises(PeerTimeout, match=WATCH.name):
            await anext(parts)


async def test_call_any_returns_the_first_response_or_the_last_error() -> None:
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        bob.serve(BUILD, build)

        assert await alice.call_any([CAROL, ALICE, BOB], BUILD, Order(0)) == Toy()
        with pytest.raises(RemoteError, match="no method"):
            await alice.call_any([CAROL, ALICE], BUILD, Order(0))
        with pytest.raises(CallFailed, match="no node"):
            await alice.call_any([], BUILD, Order(0))


async def test_a_second_rpc_cannot_take_a_served_name() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        alice.serve(BUILD, build)

        with pytest.raises(ValueError, match=BUILD.name):
            alice.serve(replace(BUILD, trust=TrustLevel.CERTIFIED), build)
