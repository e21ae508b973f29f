"""The SWIM protocol on a single node: probes, suspicion, refutation, leaving, conflicts and joining."""

from itertools import pairwise

import pytest

from swarmlet.cluster.gossip.core.events import (
    ConflictKind,
    DatagramReceived,
    DuplicateNodeSeen,
    ExchangeFailed,
    GossipTick,
    JoinCluster,
    LeaveCluster,
    NodeIdentityConflict,
    PeerUnresponsive,
    PortUnreachable,
    RecordChanged,
    SendDatagram,
    SendTcpProbe,
    SetRecord,
    StartPushPull,
    TcpProbeFinished,
    TcpProbeOutcome,
)
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Ack, LivenessVerdict, Member, Nack, Ping, PingRequest, Record
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.model.observed import Liveness
from tests.cluster.gossip.core.gossip_builders import (
    START,
    a_core,
    a_core_with,
    address,
    advance_time,
    alive,
    datagram,
    livenesses,
    node,
    receive_messages,
    sent,
)


def suspect(letter: str, accuser: str, incarnation: int = 0) -> LivenessVerdict:
    return LivenessVerdict(node(letter), Liveness.SUSPECT, 1, incarnation, node(accuser))


def dead(letter: str, accuser: str, incarnation: int = 0) -> LivenessVerdict:
    return LivenessVerdict(node(letter), Liveness.DEAD, 1, incarnation, node(accuser))


def test_a_ping_is_acked_to_its_source_address() -> None:
    core = a_core_with("b")

    effects = receive_messages(core, "b", [Ping(7, node("a"))])

    assert sent(effects, Ack, to="b") == [Ack(7)]


def test_a_ping_meant_for_another_node_is_not_answered() -> None:
    core = a_core_with("b")

    assert sent(receive_messages(core, "b", [Ping(7, node("z"))]), Ack) == []


def test_a_silent_peer_is_probed_by_others_then_suspected_then_dead() -> None:
    core = a_core_with("b", "c", "d", "e")
    core.step(GossipTick(), START)

    effects = advance_time(core, START, 20.0)

    first = sent(effects, Ping)[0].target
    assert first in [request.target for request in sent(effects, PingRequest)]
    assert livenesses(effects, "b") == [Liveness.SUSPECT, Liveness.DEAD]


def test_a_successful_indirect_probe_prevents_suspicion() -> None:
    core = a_core_with("b", "c")
    effects = advance_time(core, START, 0.8)
    (ping, *_) = sent(effects, Ping)
    (request, *_) = sent(effects, PingRequest)
    relay = "c" if ping.target == node("b") else "b"
    core = a_core_with("b", "c")
    now = START
    while not sent(core.step(GossipTick(), now), PingRequest):
        now = core.next_deadline(now)

    receive_messages(core, relay, [Ack(request.sequence)], now)

    assert livenesses(advance_time(core, now, 0.3), ping.target.removeprefix("id-")) == []


def test_a_probe_for_another_node_is_answered_with_ack_or_nack() -> None:
    core = a_core_with("b", "c")
    effects = receive_messages(core, "b", [PingRequest(9, node("c"), address("c"))])
    (ping,) = sent(effects, Ping, to="c")

    assert sent(advance_time(core, START, 0.25), Nack, to="b") == [Nack(9)]
    assert sent(receive_messages(core, "c", [Ack(ping.sequence)], START + 0.26), Ack, to="b") == [Ack(9)]


def test_an_ack_from_the_wrong_node_is_ignored() -> None:
    core = a_core_with("b", "c")
    effects = receive_messages(core, "b", [PingRequest(9, node("c"), address("c"))])
    (ping,) = sent(effects, Ping, to="c")

    assert sent(receive_messages(core, "b", [Ack(ping.sequence)]), Ack) == []


def test_a_received_suspicion_is_adopted_forwarded_and_probed_immediately() -> None:
    core = a_core_with("b", "c")
    advance_time(core, START, 0.01)

    effects = receive_messages(core, "c", [suspect("b", "c")], START + 0.01)

    assert livenesses(effects, "b") == [Liveness.SUSPECT]
    assert node("b") in [ping.target for ping in sent(effects, Ping, to="b")]
    assert suspect("b", "a") in sent(effects, LivenessVerdict, to="b"), "a suspect hears of its suspicion first"


def test_a_refutation_needs_a_higher_incarnation() -> None:
    core = a_core_with("b", "c")
    receive_messages(core, "c", [suspect("b", "c")])

    assert livenesses(receive_messages(core, "b", [alive("b", incarnation=0)]), "b") == []
    assert livenesses(receive_messages(core, "b", [alive("b", incarnation=1)]), "b") == [Liveness.ALIVE]
    assert livenesses(receive_messages(core, "c", [suspect("b", "c", incarnation=0)]), "b") == []


def test_a_node_refutes_its_own_suspicion_immediately() -> None:
    core = a_core_with("b", "c")
    advance_time(core, START, 0.1)

    effects = receive_messages(core, "b", [suspect("a", "c")], START + 0.2)

    assert Member(node("a"), "a", address("a"), 1, 1) in sent(effects, Member)
    assert core.members()[node("a")].incarnation == 1
    assert core._local_health.score == 1


def test_an_answer_to_a_peer_that_suspects_us_carries_the_refutation() -> None:
    core = a_core_with("b", "c")

    effects = receive_messages(core, "b", [Ping(5, node("a")), suspect("a", "b")], START + 0.2)

    answers = [e for e in effects if sent([e], Ack)]
    assert Member(node("a"), "a", address("a"), 1, 1) in sent(answers, Member)


def test_a_dead_verdict_is_downgraded_to_suspect_after_recent_contact() -> None:
    core = a_core_with("b", "c", "d")
    receive_messages(core, "b", [], START + 1.0)

    effects = receive_messages(core, "d", [dead("b", "d"), dead("c", "d")], START + 1.1)

    assert livenesses(effects, "b") == [Liveness.SUSPECT]
    assert livenesses(effects, "c") == [Liveness.DEAD]


def test_a_restarted_dead_node_becomes_alive_and_triggers_an_exchange() -> None:
    core = a_core_with("b", "c")
    receive_messages(core, "c", [dead("b", "c")], START + 5.0)

    effects = receive_messages(core, "c", [alive("b", generation=2)], START + 6.0)

    assert livenesses(effects, "b") == [Liveness.ALIVE]
    assert address("b") in [e.address for e in effects if isinstance(e, StartPushPull)]


@pytest.mark.parametrize(("generation", "is_dropped"), [(1, False), (2, True)], ids=["paused", "restarted"])
def test_a_returning_node_keeps_its_records_unless_it_has_restarted(generation: int, is_dropped: bool) -> None:
    core = a_core_with("b", "c")
    receive_messages(core, "b", [Record(node("b"), 1, 1, "task", b"ready")])
    receive_messages(core, "c", [dead("b", "c")], START + 5.0)

    effects = receive_messages(core, "c", [alive("b", generation, incarnation=1)], START + 6.0)

    assert (RecordChanged(node("b"), "task", None) in effects) is is_dropped


def test_a_leaving_node_notifies_several_peers_and_then_stays_silent() -> None:
    core = a_core_with("b", "c", "d")

    effects = core.step(LeaveCluster(), START)

    goodbyes = [verdict for verdict in sent(effects, LivenessVerdict) if verdict.liveness is Liveness.LEFT]
    assert len(goodbyes) >= 3
    assert receive_messages(core, "b", [Ping(1, node("a"))]) == []
    assert advance_time(core, START, 5.0) == []


def test_a_node_that_left_is_not_declared_dead() -> None:
    core = a_core_with("b", "c")
    receive_messages(core, "b", [LivenessVerdict(node("b"), Liveness.LEFT, 1, 0, node("b"))])

    effects = receive_messages(core, "c", [dead("b", "c")], START + 2.0)

    assert livenesses(effects, "b") == []
    assert core.members()[node("b")].liveness is Liveness.LEFT


def test_an_unresponsive_peer_is_probed_immediately_but_not_suspected() -> None:
    core = a_core_with("b", "c")

    (ping,) = sent(core.step(PeerUnresponsive(node("b")), START), Ping, to="b")
    assert not sent(core.step(PeerUnresponsive(node("b")), START), Ping), "one probe at a time"
    assert not sent(core.step(PeerUnresponsive(node("z")), START), Ping)
    receive_messages(core, "b", [Ack(ping.sequence)], START + 0.01)

    assert livenesses(advance_time(core, START + 0.01, 0.3), "b") == []


def test_port_unreachable_triggers_indirect_probes_immediately() -> None:
    core = a_core_with("b", "c")

    effects = core.step(PortUnreachable(address("b")), START)

    assert [request.target for request in sent(effects, PingRequest, to="c")] == [node("b")]
    assert Liveness.DEAD in livenesses(advance_time(core, START, 1.2), "b")


def test_port_unreachable_is_ignored_if_an_indirect_probe_succeeds() -> None:
    core = a_core_with("b", "c")
    effects = core.step(PortUnreachable(address("b")), START)
    (request,) = sent(effects, PingRequest, to="c")

    receive_messages(core, "c", [Ack(request.sequence)], START + 0.01)

    assert livenesses(advance_time(core, START + 0.01, 0.3), "b") == []


def until_stream_probe(core: Gossip) -> tuple[SendTcpProbe, float]:
    """Tick without acking pings until the core requests a stream probe. Return the probe and the time."""
    now = START
    while True:
        for effect in core.step(GossipTick(), now):
            if isinstance(effect, SendTcpProbe):
                return effect, now
        now = core.next_deadline(now)
        assert now < START + 5.0


def test_a_stream_probe_is_tried_before_suspecting_a_peer() -> None:
    core = a_core_with("b", "c")

    probe, now = until_stream_probe(core)

    letter = probe.node_id.removeprefix("id-")
    assert probe.address == address(letter)
    assert 0.0 < probe.timeout_s < 0.5
    assert livenesses(advance_time(core, now, probe.timeout_s), letter) == [], "its outcome comes before the verdict"


def test_a_peer_that_answers_over_a_stream_is_not_suspected() -> None:
    core = a_core_with("b", "c")
    probe, now = until_stream_probe(core)

    effects = core.step(TcpProbeFinished(probe.probe, TcpProbeOutcome.ANSWERED), now + 0.01)
    effects += advance_time(core, now + 0.01, 0.2)

    assert livenesses(effects, probe.node_id.removeprefix("id-")) == []
    assert core.counters.stream_rescues == 1


def test_a_peer_is_suspected_when_the_stream_probe_also_times_out() -> None:
    core = a_core_with("b", "c")
    probe, now = until_stream_probe(core)

    effects = core.step(TcpProbeFinished(probe.probe, TcpProbeOutcome.SILENT), now + probe.timeout_s)
    effects += advance_time(core, now + probe.timeout_s, 0.2)

    assert livenesses(effects, probe.node_id.removeprefix("id-")) == [Liveness.SUSPECT]


def test_a_refused_stream_probe_counts_as_port_unreachable() -> None:
    core = a_core_with("b", "c")
    probe, now = until_stream_probe(core)

    effects = core.step(TcpProbeFinished(probe.probe, TcpProbeOutcome.REFUSED), now + 0.01)
    effects += advance_time(core, now + 0.01, 1.1)

    assert Liveness.DEAD in livenesses(effects, probe.node_id.removeprefix("id-"))


def test_a_stalled_peer_on_a_live_host_is_suspected_only_after_the_grace_period() -> None:
    core = a_core_with("b", "c")
    probe, now = until_stream_probe(core)
    began_at, effects = now, [probe]

    while not (seen := livenesses(effects, probe.node_id.removeprefix("id-"))) and now < began_at + 10.0:
        for effect in effects:
            if isinstance(effect, SendTcpProbe) and effect.node_id == probe.node_id:
                core.step(TcpProbeFinished(effect.probe, TcpProbeOutcome.ACCEPTED), now)
        now = core.next_deadline(now)
        effects = core.step(GossipTick(), now)

    patience_s = GossipSettings().stall_patience_s
    assert seen == [Liveness.SUSPECT]
    assert patience_s - 0.5 <= now - began_at <= patience_s + 3.0


def test_an_ack_from_a_stalled_peer_resets_its_grace_period() -> None:
    core = a_core_with("b", "c")
    probe, now = until_stream_probe(core)
    core.step(TcpProbeFinished(probe.probe, TcpProbeOutcome.ACCEPTED), now)

    receive_messages(core, probe.node_id.removeprefix("id-"), [Ack(probe.probe)], now + 0.01)

    assert core.counters.stalled_probes == 0
    assert livenesses(advance_time(core, now + 0.01, 0.2), probe.node_id.removeprefix("id-")) == []


def test_an_outcome_for_an_unknown_stream_probe_is_ignored() -> None:
    core = a_core_with("b", "c")

    effects = core.step(TcpProbeFinished(12345, TcpProbeOutcome.REFUSED), START)

    assert livenesses(effects, "b") == []


def test_a_local_stall_extends_suspicion_deadlines() -> None:
    core = a_core_with("b", "c")
    receive_messages(core, "c", [suspect("b", "c")])

    effects = core.step(GossipTick(), START + 30.0)

    assert livenesses(effects, "b") == []
    assert core.counters.stalls == 1
    assert livenesses(receive_messages(core, "b", [alive("b", incarnation=1)], START + 30.01), "b") == [Liveness.ALIVE]


def test_two_live_nodes_with_one_name_are_reported_once() -> None:
    core = a_core_with("b")

    effects = receive_messages(core, "c", [alive("c", name="b")]) + receive_messages(
        core, "c", [alive("c", incarnation=1, name="b")]
    )

    conflicts = [effect for effect in effects if isinstance(effect, NodeIdentityConflict)]
    assert [(c.kind, c.name) for c in conflicts] == [(ConflictKind.NAME, "b")]
    assert "id-b" in str(conflicts[0])
    assert "id-c" in str(conflicts[0])


def test_a_new_node_may_have_the_name_of_a_dead_one() -> None:
    core = a_core_with("b", "d")
    receive_messages(core, "d", [dead("b", "d")], START + 2.0)

    effects = receive_messages(core, "c", [alive("c", name="b")], START + 2.0)

    assert not [effect for effect in effects if isinstance(effect, NodeIdentityConflict)]


def test_a_copy_of_this_node_elsewhere_is_reported() -> None:
    core = a_core_with("b")

    effects = receive_messages(core, "b", [Member(node("a"), "a", address("z"), 5, 0)])

    (conflict,) = [effect for effect in effects if isinstance(effect, NodeIdentityConflict)]
    assert conflict.kind is ConflictKind.NODE_ID
    assert core.members()[node("a")].generation == 6


def test_a_duplicate_node_is_refuted_at_a_limited_rate() -> None:
    core = a_core_with("b")
    generations = []

    for number in range(20):
        now = START + 0.1 * number
        core.step(GossipTick(), now)
        claimed = core.members()[node("a")].generation + 1
        receive_messages(core, "b", [Member(node("a"), "a", address("z"), claimed, 0)], now)
        generations.append(core.members()[node("a")].generation)

    assert len(set(generations)) == 1, "one answer in two seconds"


def test_a_duplicate_node_is_reported_periodically_while_it_is_active() -> None:
    core = a_core_with("b")
    seen = []

    for now in (START, START + 1.0, START + 6.0, START + 600.0):
        claimed = core.members()[node("a")].generation + 1
        effects = receive_messages(core, "b", [Member(node("a"), "a", address("z"), claimed, 0)], now)
        seen.append([effect.address for effect in effects if isinstance(effect, DuplicateNodeSeen)])

    assert seen == [[address("z")], [], [address("z")], [address("z")]]


def test_an_earlier_generation_of_this_node_is_superseded_without_a_conflict() -> None:
    core = a_core_with("b")

    effects = receive_messages(core, "b", [Member(node("a"), "a", address("a"), 5, 0)])

    assert not [effect for effect in effects if isinstance(effect, NodeIdentityConflict)]
    assert core.members()[node("a")].generation == 6


def test_repeated_claims_from_the_nodes_own_address_are_reported_as_a_conflict() -> None:
    core = a_core_with("b")

    effects = []
    for number in range(6):
        claimed = core.members()[node("a")].generation + 1
        effects += receive_messages(core, "b", [Member(node("a"), "a", address("a"), claimed, 0)], START + number)

    assert [e.kind for e in effects if isinstance(e, NodeIdentityConflict)] == [ConflictKind.NODE_ID]


def test_a_node_flapping_between_two_addresses_is_reported_as_a_conflict() -> None:
    core = a_core_with("b", "c")
    effects = []

    for generation, where in ((2, "y"), (3, "b"), (4, "y")):
        effects += receive_messages(
            core, "c", [Member(node("b"), "b", address(where), generation, 0)], START + generation
        )

    conflicts = [effect for effect in effects if isinstance(effect, NodeIdentityConflict)]
    assert [conflict.kind for conflict in conflicts] == [ConflictKind.NODE_ID]
    assert str(address("y")) in str(conflicts[0])


def test_a_single_address_change_is_not_a_conflict() -> None:
    core = a_core_with("b", "c")

    effects = receive_messages(core, "c", [Member(node("b"), "b", address("y"), 2, 0)], START + 1.0)

    assert not [effect for effect in effects if isinstance(effect, NodeIdentityConflict)]


def test_records_of_an_unknown_node_are_reported_once_the_node_is_known() -> None:
    core = a_core_with("b")
    early = receive_messages(core, "b", [Record(node("c"), 1, 1, "k", b"v")])

    effects = receive_messages(core, "b", [alive("c")])

    assert RecordChanged(node("c"), "k", b"v") not in early
    kinds = [type(e).__name__ for e in effects if not isinstance(e, SendDatagram)]
    assert kinds.index("LivenessChanged") < kinds.index("RecordChanged")


def test_a_local_record_is_broadcast_in_the_same_step() -> None:
    core = a_core_with("b", "c")
    advance_time(core, START, 1.0)

    effects = core.step(SetRecord("task/t", b"up"), START + 1.01)

    assert {record.key for record in sent(effects, Record, to="b")} == {"task/t"}
    assert {record.key for record in sent(effects, Record, to="c")} == {"task/t"}


def test_a_burst_of_records_is_batched_into_datagrams() -> None:
    core = a_core_with("b", "c")
    advance_time(core, START, 1.0)

    effects = [e for number in range(50) for e in core.step(SetRecord(f"task/{number}", b"up"), START + 1.01)]
    effects += advance_time(core, START + 1.01, 0.3)

    assert {record.key for record in sent(effects, Record, to="b")} == {f"task/{number}" for number in range(50)}
    assert len([e for e in effects if isinstance(e, SendDatagram)]) < 60


def test_joining_is_retried_with_backoff_until_a_peer_is_known() -> None:
    core = a_core()
    requests: list[float] = []
    now = START
    effects = core.step(JoinCluster((address("b"), address("a"))), now)
    while now < START + 60.0:
        for effect in effects:
            if isinstance(effect, StartPushPull):
                assert effect.address == address("b")
                requests.append(now)
                core.step(ExchangeFailed(effect.address), now)
        now = core.next_deadline(now)
        effects = core.step(GossipTick(), now)

    pauses = [after - before for before, after in pairwise(requests)]
    assert pauses[0] < 0.7
    assert 7.0 < pauses[-1] < 13.0
    receive_messages(core, "b", [alive("b")], now)
    quiet = advance_time(core, now, 0.4)
    assert not [e for e in quiet if isinstance(e, StartPushPull)]


def test_a_node_without_peers_schedules_few_ticks() -> None:
    core = a_core()
    core.step(GossipTick(), START)

    assert core.next_deadline(START) >= START + 5.0


def test_a_flood_of_members_is_stored_and_the_broadcast_queue_stays_bounded() -> None:
    core = a_core(settings=GossipSettings(queue_max=16))
    for number in range(300):
        letters = [Member(node(f"{number}-{i}"), f"n{number}-{i}", address("b"), 1, 0) for i in range(10)]
        core.step(DatagramReceived(address("b"), datagram("b", letters)), START)

    assert len(core.members()) == 3001
    assert core.counters.broadcasts_dropped > 0
