"""Relays between agents: raw bytes with half-close, refusal and reuse."""

import asyncio
import socket
from typing import Any, cast

import pytest

from lab.ports import a_free_address
from swarmlet.cluster.transport import dial, listener
from swarmlet.cluster.transport.errors import PeerTimeout, PeerUnavailable, RemoteError
from swarmlet.cluster.transport.peers import PeerNetwork
from swarmlet.cluster.transport.relays import client, sizing
from swarmlet.cluster.transport.relays.sizing import DIALS_PER_PEER_MIN
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from tests.cluster.transport.transport_builders import ALICE, BOB, DEADLINE_S, Cluster, a_cluster, until

LARGE_BYTES = 20 << 20
"""More than the kernel takes at once."""


class NoSuchTask(SwarmletError):
    """The handler's refusal."""


class Recorder(asyncio.Protocol):
    """A protocol that records its events and closes once both directions have ended, as relay users must."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.ended = False
        self.wrote_end = False
        self.lost: list[Exception | None] = []
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.received += data

    def eof_received(self) -> bool:
        self.ended = True
        self._close_when_done()
        return True

    def end(self) -> None:
        assert self.transport is not None
        self.wrote_end = True
        self.transport.write_eof()
        self._close_when_done()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.append(exc)

    def _close_when_done(self) -> None:
        if self.ended and self.wrote_end and self.transport is not None:
            self.transport.close()


class Answerer(Recorder):
    """A protocol that echoes all data after the client has half-closed."""

    def eof_received(self) -> bool:
        self.ended = True
        assert self.transport is not None
        self.transport.write(bytes(self.received))
        self.end()
        return True


async def two_agents(cluster: Cluster, answerers: list[Recorder]) -> tuple[PeerNetwork, PeerNetwork]:
    async def accept(sender: NodeId, header: bytes) -> asyncio.Protocol:
        if header == b"refuse":
            raise NoSuchTask("not here")
        if header == b"hang":
            await asyncio.Future[Any]()
        if header == b"crash":
            raise KeyError(header)
        answerers.append(Answerer())
        return answerers[-1]

    alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
    bob.on_relay(accept)
    return alice, bob


async def open_recorder(network: PeerNetwork, header: bytes = b"task", timeout_s: float = 5) -> Recorder:
    recorder = Recorder()
    await network.open_relay(BOB, header, lambda: recorder, timeout_s)
    return recorder


async def test_bytes_and_half_close_pass_in_both_directions() -> None:
    async with a_cluster() as cluster:
        alice, _ = await two_agents(cluster, [])
        recorder = await open_recorder(alice)
        assert recorder.transport is not None
        body = bytes(range(256)) * (20 << 10)

        recorder.transport.write(body)
        recorder.transport.write(b"tail")
        recorder.end()
        await until(lambda: recorder.lost != [])

        assert bytes(recorder.received) == body + b"tail"
        assert recorder.ended
        assert recorder.lost == [None]


async def test_a_cleanly_ended_relays_connection_serves_the_next() -> None:
    async with a_cluster() as cluster:
        answerers: list[Recorder] = []
        alice, bob = await two_agents(cluster, answerers)

        for number in range(20):
            recorder = await open_recorder(alice)
            assert recorder.transport is not None
            recorder.transport.write(b"%d" % number)
            recorder.end()
            await until(lambda recorder=recorder: recorder.lost == [None])
            assert recorder.received == b"%d" % number

        assert (alice.counters.relays.opened, alice.counters.relays.reused) == (20, 19)
        assert bob.counters.inbound.accepted == 1
        await until(lambda: all(answerer.lost == [None] for answerer in answerers))


async def test_a_burst_reuses_the_connections_of_the_last_one_and_a_reserve_stays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sizing, "SURPLUS_IDLE_S", 3_600)
    monkeypatch.setattr(sizing, "IDLE_S", 7_200)
    size = 2 * sizing.RESERVE_PER_PEER
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])

        for _ in range(2):
            burst = [await open_recorder(alice) for _ in range(size)]
            for recorder in burst:
                recorder.end()
            await until(lambda burst=burst: all(recorder.lost for recorder in burst))
        assert bob.counters.inbound.accepted == size

        alice._relays.expire(asyncio.get_running_loop().time() + 3_601)
        await until(lambda: len(alice._relays.connections) == sizing.RESERVE_PER_PEER)


@pytest.mark.parametrize("idle_max", [0, 1])
async def test_the_last_bytes_arrive_even_if_the_connection_is_not_pooled(
    idle_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizing, "IDLE_PER_PEER_MAX", idle_max)
    monkeypatch.setattr(dial, "SHUTDOWN_TIMEOUT_S", DEADLINE_S)  # this machine may be busy
    async with a_cluster() as cluster:
        alice, bob = await cluster.start(ALICE), await cluster.start(BOB)
        task = Recorder()

        async def accept(_sender: NodeId, _header: bytes) -> asyncio.Protocol:
            return task

        bob.on_relay(accept)
        recorder = await open_recorder(alice)
        task.end()
        await until(lambda: recorder.ended)
        assert recorder.transport is not None

        recorder.transport.write(bytes(LARGE_BYTES))
        recorder.end()
        alice._relays.expire(asyncio.get_running_loop().time() + 3600)

        await until(lambda: task.lost != [])
        assert (len(task.received), task.lost) == (LARGE_BYTES, [None])


async def test_a_rejected_relay_carries_the_error_code_and_keeps_the_connection() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])

        for header, code in ((b"refuse", "NoSuchTask"), (b"crash", "InternalError")):
            with pytest.raises(RemoteError) as refused:
                await open_recorder(alice, header)
            assert refused.value.code == code
        await open_recorder(alice)

        assert bob.counters.inbound.accepted == 1


async def test_a_relay_to_a_hanging_or_unreachable_peer_fails() -> None:
    async with a_cluster() as cluster:
        alice, _ = await two_agents(cluster, [])

        with pytest.raises(PeerTimeout):
            await open_recorder(alice, b"hang", timeout_s=0.2)
        cluster.addresses[BOB] = a_free_address()
        with pytest.raises(PeerUnavailable, match="refused"):
            await open_recorder(alice)
        del cluster.addresses[BOB]
        with pytest.raises(PeerUnavailable, match="not known"):
            await open_recorder(alice)


async def test_slow_relays_do_not_delay_other_relays_to_the_same_node() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        slow = [asyncio.create_task(open_recorder(alice, b"hang", timeout_s=60)) for _ in range(DIALS_PER_PEER_MIN)]
        await until(lambda: bob.counters.inbound.accepted == DIALS_PER_PEER_MIN)

        await open_recorder(alice)

        assert not any(other_connection.done() for other_connection in slow)
        for connection in slow:
            connection.cancel()
        await asyncio.gather(*slow, return_exceptions=True)


@pytest.fixture
def handshakes_go_on(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Return an event that blocks all inbound handshakes while it is clear."""
    go_on, take_over = asyncio.Event(), listener.PeerListener._take_over

    async def later(*given: Any, **options: Any) -> None:
        await go_on.wait()
        await take_over(*given, **options)

    monkeypatch.setattr(listener.PeerListener, "_take_over", later)
    for module, name in (dial, "CONNECT_TIMEOUT_S"), (listener, "HANDSHAKE_TIMEOUT_S"), (listener, "HELLO_TIMEOUT_S"):
        monkeypatch.setattr(module, name, 3 * DEADLINE_S)
    return go_on


async def give_up_during_the_dial(alice: PeerNetwork, bob: PeerNetwork) -> None:
    given_up = asyncio.create_task(open_recorder(alice))
    await until(lambda: bool(bob.inbound.connections))
    given_up.cancel()
    await asyncio.wait([given_up])


async def test_a_dial_for_a_cancelled_relay_is_reused_by_the_next(handshakes_go_on: asyncio.Event) -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        await give_up_during_the_dial(alice, bob)

        handshakes_go_on.set()
        await until(lambda: bool(alice._relays._idle.get(BOB)))
        await open_recorder(alice)

        assert (bob.counters.inbound.accepted, bob.counters.inbound.unauthenticated) == (1, 0)


async def test_a_connection_that_becomes_idle_goes_to_the_newest_relay(handshakes_go_on: asyncio.Event) -> None:
    """The oldest relay could time out mid-request, which would also close the connection."""
    served: list[int] = []
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        handshakes_go_on.set()
        first = await open_recorder(alice)
        handshakes_go_on.clear()

        async def relay(number: int) -> None:
            (await open_recorder(alice, timeout_s=DEADLINE_S)).end()
            served.append(number)

        waiting = asyncio.gather(*map(relay, range(2 * DIALS_PER_PEER_MIN)))
        await until(lambda: len(alice._relays.connections) > DIALS_PER_PEER_MIN)
        first.end()
        await waiting

        assert served == [*reversed(range(2 * DIALS_PER_PEER_MIN))]
        assert bob.counters.inbound.accepted == 1


@pytest.mark.parametrize(
    ("near_s", "turnover_s", "dials"),
    [(1, 600, 1), (0, 600, DIALS_PER_PEER_MIN), (1, 0, DIALS_PER_PEER_MIN)],
    ids=["near", "far", "none freed lately"],
)
async def test_a_burst_of_short_relays_to_a_nearby_peer_needs_few_handshakes(
    handshakes_go_on: asyncio.Event, monkeypatch: pytest.MonkeyPatch, near_s: float, turnover_s: float, dials: int
) -> None:
    monkeypatch.setattr(sizing, "NEAR_S", near_s)
    monkeypatch.setattr(sizing, "TURNOVER_S", turnover_s)
    async with a_cluster() as cluster:
        alice, _ = await two_agents(cluster, [])

        async def relay() -> None:
            (await open_recorder(alice, timeout_s=DEADLINE_S)).end()

        handshakes_go_on.set()
        await relay()
        await until(lambda: bool(alice._relays._idle.get(BOB)))
        handshakes_go_on.clear()

        await asyncio.gather(*(relay() for _ in range(2 * DIALS_PER_PEER_MIN)))

        assert len(alice._relays.connections) == 1 + dials


async def test_a_burst_to_a_distant_peer_is_dialled_at_once(
    handshakes_go_on: asyncio.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "min_round_trip_s", lambda _socket: 0.25)
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        handshakes_go_on.set()
        await open_recorder(alice)
        handshakes_go_on.clear()

        burst = asyncio.gather(*(open_recorder(alice, timeout_s=3 * DEADLINE_S) for _ in range(50)))

        await until(lambda: len(bob.inbound.connections) == 51)
        handshakes_go_on.set()
        await burst


async def test_relays_to_a_warm_peer_need_no_handshake_even_after_idling() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        cluster.warm_peers[ALICE] = [BOB]
        now = asyncio.get_running_loop().time()

        alice._clean_up(now)
        await until(lambda: sum(inbound.is_idle for inbound in bob.inbound.connections) == sizing.WARM_PER_PEER)
        assert all(inbound.timer is None for inbound in bob.inbound.connections), "no hello is awaited"
        alice._clean_up(now + 2 * sizing.IDLE_S)
        for _ in range(sizing.WARM_PER_PEER):
            await open_recorder(alice)

        assert alice.counters.relays.reused == sizing.WARM_PER_PEER
        await until(lambda: len(alice._relays._idle[BOB]) == sizing.WARM_PER_PEER)


async def test_connections_expire_once_a_peer_is_no_longer_warm() -> None:
    async with a_cluster() as cluster:
        alice, _ = await two_agents(cluster, [])
        alice._relays.keep_warm({BOB: cluster.addresses[BOB]})
        await until(lambda: len(alice._relays._idle.get(BOB, ())) == sizing.WARM_PER_PEER)

        alice._relays.keep_warm({})
        alice._relays.expire(asyncio.get_running_loop().time() + 2 * sizing.IDLE_S)

        await until(lambda: not alice._relays.connections)


async def test_a_warm_peer_that_refuses_is_not_redialled_in_a_loop() -> None:
    async with a_cluster() as cluster:
        alice, _ = await two_agents(cluster, [])

        alice._relays.keep_warm({BOB: a_free_address()})

        await until(lambda: not any(queue.dials for queue in alice._relays._queues.values()))


async def test_a_failed_dial_does_not_fail_a_later_relay(handshakes_go_on: asyncio.Event) -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        await give_up_during_the_dial(alice, bob)
        later = asyncio.create_task(open_recorder(alice))

        next(iter(bob.inbound.connections)).accepted.shutdown(socket.SHUT_RDWR)
        handshakes_go_on.set()

        assert (await later).transport is not None


async def test_a_relay_opening_on_a_pooled_connection_fails_when_the_agent_stops() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        (await open_recorder(alice)).end()
        await until(lambda: bool(alice._relays._idle.get(BOB)))
        undecided = asyncio.create_task(open_recorder(alice, b"hang"))
        await until(lambda: not alice._relays._idle[BOB])

        await alice.close()

        with pytest.raises(PeerUnavailable, match="this agent is stopping"):
            await undecided
        assert bob.counters.inbound.accepted == 1


@pytest.mark.usefixtures("handshakes_go_on")
async def test_relays_waiting_for_dials_fail_when_the_agent_stops() -> None:
    async with a_cluster() as cluster:
        alice, _ = await two_agents(cluster, [])
        opening = (open_recorder(alice, timeout_s=DEADLINE_S) for _ in range(2 * DIALS_PER_PEER_MIN))
        waiting = asyncio.gather(*opening, return_exceptions=True)
        await until(lambda: len(alice._relays.connections) == DIALS_PER_PEER_MIN)

        await alice.close()

        assert {str(connection) for connection in await waiting} == {
            f"peer {BOB} is unavailable: this agent is stopping"
        }


async def test_an_abort_is_seen_as_a_reset_by_the_other_side() -> None:
    async with a_cluster() as cluster:
        answerers: list[Recorder] = []
        alice, _ = await two_agents(cluster, answerers)

        recorder = await open_recorder(alice)
        assert recorder.transport is not None
        recorder.transport.abort()

        await until(lambda: bool(answerers and answerers[0].lost))
        assert isinstance(answerers[0].lost[0], ConnectionError)
        assert not answerers[0].ended


async def test_a_dead_idle_connection_is_replaced_transparently() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        listen = a_free_address()
        cluster.addresses[BOB] = listen

        async def accept(sender: NodeId, header: bytes) -> asyncio.Protocol:
            return Answerer()

        for _ in range(2):
            bob = cluster.make(BOB, listen=listen)
            bob.on_relay(accept)
            async with bob:
                recorder = await open_recorder(alice)
                recorder.end()
                await until(lambda recorder=recorder: recorder.lost == [None])

        assert alice.counters.relays.opened == 2
        assert alice.counters.relays.reused == 0


async def test_a_reader_that_does_not_read_stops_the_writer() -> None:
    async with a_cluster() as cluster:
        answerers: list[Recorder] = []
        alice, _ = await two_agents(cluster, answerers)
        paused = asyncio.Event()

        class Writer(Recorder):
            def pause_writing(self) -> None:
                paused.set()

        writer = Writer()
        transport = await alice.open_relay(BOB, b"task", lambda: writer, timeout_s=5)
        await until(lambda: bool(answerers))
        reader = answerers[0].transport
        assert reader is not None
        reader.pause_reading()

        written = 0
        while not paused.is_set():
            transport.write(bytes(64 << 10))
            written += 64 << 10
            assert written < 64 << 20
            await asyncio.sleep(0)
        assert len(answerers[0].received) < written

        reader.resume_reading()
        await until(lambda: len(answerers[0].received) == written)
