"""Work that late answers cause must not make more answers late; and what is different in a large cluster."""

from collections.abc import Callable
from typing import TypeVar

import pytest
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.events import (
    Effect,
    Exchange,
    GossipTick,
    PeerUnresponsive,
    PortUnreachable,
    ProbeStream,
    SendDatagram,
    SetRecord,
    StreamOutcome,
    StreamProbed,
)
from swarmlet.cluster.gossip.core.exchange import PARTNERS
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Ack, Digest, DigestEntry, LivenessVerdict, Ping, PingRequest, Record
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.model.observed import Liveness
from tests.cluster.gossip.core.gossip_builders import START, a_core, a_core_with, alive, hear, node, sent, wait

SETTINGS = GossipSettings()
QUIET = GossipSettings(probe_interval_s=1e6, exchange_min_s=1e6, exchange_max_s=1e6)
"""It does nothing unless it is told something."""
MANY = [chr(code) for code in range(ord("b"), ord("b") + 99)]
T = TypeVar("T")


def of_kind(effects: list[Effect], kind: type[T]) -> list[T]:
    return [effect for effect in effects if isinstance(effect, kind)]


def a_quiet_core(peers: list[str], seed: int = 1) -> tuple[Gossip, float]:
    """With nothing left to tell, and what time it is then."""
    core = a_core(seed, settings=QUIET)
    for peer in peers:
        hear(core, peer, [alive(peer)])
    for _ in range(200):
        hear(core, "b", [Ping(1, core.node_id)])
    wait(core, START, 5.0)
    return core, START + 5.0


def until(core: Gossip, now: float, found: Callable[[list[Effect]], list[T]]) -> tuple[T, float]:
    for _ in range(1_000):
        now = core.next_deadline(now)
        if results := found(core.step(GossipTick(), now)):
            return results[0], now
    raise AssertionError("it never came")


def stream_probes(effects: list[Effect]) -> list[ProbeStream]:
    return of_kind(effects, ProbeStream)


def time_to_ask_others_s(core: Gossip, now: float) -> float:
    core.step(PeerUnresponsive(node("b")), now)
    return until(core, now, stream_probes)[1] - now


@pytest.mark.parametrize(("peers", "stretches"), [(MANY, True), (["b", "c"], False)], ids=["large", "small"])
def test_a_late_answer_stretches_the_next_wait_in_a_large_cluster_and_a_lost_one_does_not(
    peers: list[str], stretches: bool
) -> None:
    waits_s = {}
    for answered in ("first", "second"):
        core, now = a_quiet_core(peers)
        (first,) = sent(core.step(PeerUnresponsive(node("b")), now), Ping)
        second, now = until(core, now, lambda effects: sent(effects, Ping, to="b"))

        hear(core, "b", [Ack((first if answered == "first" else second).sequence)], now)

        assert core.counters.late_answers == (answered == "first")
        waits_s[answered] = time_to_ask_others_s(core, now)
    assert (waits_s["first"] > 2 * waits_s["second"]) == stretches


def test_a_peer_whose_host_is_there_is_asked_over_a_stream_before_it_is_accused_however_long_probes_take() -> None:
    core = a_core(settings=replace(QUIET, stall_patience_s=0.01))
    hear(core, "b", [alive("b")])
    core.step(PeerUnresponsive(node("b")), START)
    first, now = until(core, START, stream_probes)

    core.step(StreamProbed(first.probe, StreamOutcome.ACCEPTED), now)

    assert until(core, now, stream_probes)[0].ping_agent
    assert core.counters.suspicions == 0


def test_only_a_peer_that_has_missed_a_whole_probe_is_asked_over_a_stream_and_from_then_on_at_once() -> None:
    core, now = a_quiet_core(["b"])
    core.step(PeerUnresponsive(node("b")), now)

    first, now = until(core, now, stream_probes)
    core.step(StreamProbed(first.probe, StreamOutcome.ACCEPTED), now)
    repeated, now = until(core, now, stream_probes)
    core.step(StreamProbed(repeated.probe, StreamOutcome.ANSWERED), now)
    core.step(PeerUnresponsive(node("b")), now)
    later, _ = until(core, now, stream_probes)

    assert [probe.ping_agent for probe in (first, repeated, later)] == [False, True, True]


def test_a_refutation_does_not_wait_behind_records() -> None:
    core = a_core_with("b", "c")
    hear(core, "b", [LivenessVerdict(core.node_id, Liveness.SUSPECT, 1, 0, node("b"))])
    for number in range(100):
        core.step(SetRecord(f"task/{number}", bytes(200)), START)

    answer = hear(core, "c", [Ping(1, core.node_id)])

    assert alive("a", incarnation=1) in sent(answer, type(alive("a")), to="c")


def rounds_of_news(late_s: float) -> int:
    """In five seconds in which there is always some."""
    core, began_at = a_quiet_core(["b", "c", "d"])
    now, datagrams = began_at, 0
    for number in range(200):
        hear(core, "b", [Record(node("b"), 1, number + 1, f"task/{number}", bytes(1_000))], now)
    while now < began_at + 5.0:
        now = core.next_deadline(now) + late_s
        datagrams += len(of_kind(core.step(GossipTick(), now), SendDatagram))
    return datagrams // SETTINGS.gossip_fanout


def test_a_node_that_is_always_woken_late_tells_news_less_often() -> None:
    assert rounds_of_news(late_s=0.002) >= 45
    assert rounds_of_news(late_s=0.04) <= 12


def test_in_a_large_cluster_a_record_gets_one_round_of_its_own_and_then_rides_on_probes() -> None:
    core, now = a_quiet_core(MANY)

    effects = core.step(SetRecord("task/t", b"running"), now) + wait(core, now, 2.0)

    assert len(sent(effects, Record)) == SETTINGS.gossip_fanout
    assert sent(hear(core, "b", [Ping(1, core.node_id)], now + 2.0), Record)


def test_a_flood_of_records_is_left_to_exchanges_in_a_large_cluster_and_not_in_a_small_one() -> None:
    for peers, is_left in ((MANY, True), (["b", "c"], False)):
        core, now = a_quiet_core(peers)

        for number in range(1_000):
            hear(core, "b", [Record(node("b"), 1, number + 1, f"task/{number}", b"running")], now)

        assert (core.counters.news_dropped > 0) == is_left


def test_in_a_large_cluster_differences_are_settled_with_a_few_partners() -> None:
    core, now = a_quiet_core(MANY)
    exchanges: list[Exchange] = []

    for first in range(0, 90, 9):
        for peer in MANY[first : first + 9]:
            hear(core, peer, [Digest((DigestEntry(node(peer), 1, 5, 5, 5, 1),))], now)
        exchanges += of_kind(wait(core, now, 5.0), Exchange)
        now += 5.0

    assert 10 <= len(exchanges) <= 20, "one for all differences of a moment, or two"
    assert len({exchange.address for exchange in exchanges}) == PARTNERS


def test_few_of_a_large_cluster_turn_to_a_node_that_is_back_or_refuses_them() -> None:
    exchanges = probes = 0
    for seed in range(40):
        core, now = a_quiet_core(MANY, seed)
        hear(core, "c", [LivenessVerdict(node("b"), Liveness.DEAD, 1, 0, node("c"))], now)

        exchanges += len(of_kind(hear(core, "c", [alive("b", incarnation=1)], now), Exchange))
        probes += bool(sent(core.step(PortUnreachable(alive("d").address), now), PingRequest))

    assert exchanges <= 6 and 1 <= probes <= 12
