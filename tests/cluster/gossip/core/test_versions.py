"""Gossip protocol version negotiation during rolling upgrades, and rejection of incompatible peers."""

from random import Random

import msgpack

from swarmlet.cluster.gossip.core.codec import encode_exchange
from swarmlet.cluster.gossip.core.events import (
    DatagramReceived,
    Effect,
    ExchangeReply,
    ExchangeRequested,
    IncompatiblePeer,
    SendDatagram,
)
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import ExchangeState, Member, MemberClaim, VersionRange
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.model.observed import Liveness
from tests.cluster.gossip.core.gossip_builders import CLUSTER, START, address, advance_time, datagram, node


def a_core_speaking(lowest: int, highest: int) -> Gossip:
    return Gossip(announced("a", lowest, highest), CLUSTER, GossipSettings(), Random(1), START, signers=None)


def announced(letter: str, lowest: int, highest: int) -> Member:
    return Member(node(letter), letter, address(letter), 1, 0, VersionRange(lowest, highest))


def spoken(effects: list[Effect]) -> set[int]:
    return {msgpack.unpackb(effect.payload)[0] for effect in effects if isinstance(effect, SendDatagram)}


def refusals(effects: list[Effect]) -> list[IncompatiblePeer]:
    return [effect for effect in effects if isinstance(effect, IncompatiblePeer)]


def test_a_node_without_a_common_version_is_refused_counted_and_reported_once() -> None:
    core = a_core_speaking(1, 1)

    effects = core.step(DatagramReceived(address("b"), datagram("b", [announced("c", 2, 3)])), START)
    effects += core.step(DatagramReceived(address("b"), datagram("b", [announced("c", 2, 3)])), START)

    assert node("c") not in core.members()
    assert core.counters.incompatible_members == 2
    (refused,) = refusals(effects)
    assert str(refused) == (
        f"node id-c at {address('c')} speaks gossip protocol 2 to 3, this agent 1: upgrade the older of the two, "
        "via a version compatible with both"
    )


def test_a_datagram_with_an_unknown_version_reports_its_sender() -> None:
    core = a_core_speaking(1, 1)

    effects = core.step(DatagramReceived(address("b"), msgpack.packb([7, CLUSTER, "id-b", "whatever"])), START)

    assert core.counters.foreign_version == 1
    (refused,) = refusals(effects)
    assert (refused.node_id, refused.address, refused.theirs) == (node("b"), address("b"), VersionRange(7, 7))


def test_an_exchange_with_an_unknown_version_gets_an_empty_reply() -> None:
    core = a_core_speaking(1, 1)

    effects = core.step(ExchangeRequested(encode_exchange(ExchangeState(node("b"), True), CLUSTER, 2)), START)

    assert ExchangeReply(b"") in effects
    assert [refused.address for refused in refusals(effects)] == [None]


def test_version_mismatches_of_other_clusters_are_not_reported() -> None:
    core = a_core_speaking(1, 1)

    effects = core.step(DatagramReceived(address("b"), msgpack.packb([7, "other", "id-b"])), START)

    assert refusals(effects) == []
    assert core.counters.foreign_cluster == 1


def test_dead_members_without_a_common_version_are_ignored() -> None:
    core = a_core_speaking(1, 1)
    claim = MemberClaim(Member(node("c"), "c", address("c"), 1, 0, VersionRange(2, 2), Liveness.DEAD), 1.0)

    core.step(ExchangeRequested(encode_exchange(ExchangeState(node("b"), True, (claim,)), CLUSTER)), START)

    assert node("c") not in core.members()


def test_a_node_falls_back_to_its_lowest_protocol_version_for_an_old_peer() -> None:
    core = a_core_speaking(1, 3)
    core.step(DatagramReceived(address("b"), datagram("b", [announced("b", 1, 1)])), START)

    assert spoken(advance_time(core, START, 2.0)) == {1}


def test_a_node_uses_the_highest_protocol_version_that_all_members_support() -> None:
    core = a_core_speaking(1, 3)
    core.step(DatagramReceived(address("b"), datagram("b", [announced("b", 1, 4)])), START)
    assert spoken(advance_time(core, START, 2.0)) == {3}

    core.step(DatagramReceived(address("c"), datagram("c", [announced("c", 1, 2)])), START + 2.0)

    assert spoken(advance_time(core, START + 2.0, 2.0)) == {2}
    assert core.members()[node("b")].versions == VersionRange(1, 4)
