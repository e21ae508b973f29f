"""What is different with many learners (decision 153)."""

from collections import Counter

import pytest

from swarmlet.cluster.raft.core.durable import Membership
from swarmlet.cluster.raft.core.events import Effect, FollowerUnresponsive, ReadRequest, Role, SendMessage
from swarmlet.cluster.raft.core.membership import apply_membership_change
from swarmlet.cluster.raft.core.messages import AppendAccepted, Heartbeat, HeartbeatResponse
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import AddLearners
from tests.cluster.raft.core.raft_builders import A, B, C, Driven, a_leader, a_log, of_kind, sent

LEARNERS = "".join(chr(code) for code in range(0x100, 0x100 + 97))
ONE = NodeId(LEARNERS[0])


def beats(effects: list[Effect]) -> list[tuple[NodeId, Heartbeat]]:
    return [(send.to, send.message) for send in of_kind(effects, SendMessage) if isinstance(send.message, Heartbeat)]


def lead(leader: Driven, rounds: int, silent: str = "") -> list[list[Effect]]:
    """What each round brings. All answer but one."""
    found = []
    for _ in range(rounds):
        found.append(leader.tick(leader.settings.heartbeat_interval_s + 1e-6))
        for to, beat in beats(found[-1]):
            if to != silent:
                leader.receive(to, HeartbeatResponse(beat.term, beat.round))
    return found


def test_many_learners_are_added_by_one_entry_and_voters_among_them_stay_so() -> None:
    before = Membership(frozenset({A}))

    assert apply_membership_change(before, AddLearners(frozenset({A, B, C}))) == Membership(
        frozenset({A}), frozenset({B, C})
    )


@pytest.mark.parametrize(("learners", "heard"), [(LEARNERS, 4), ("de", 12)], ids=["many", "few"])
def test_many_learners_take_turns_at_heartbeats_and_voters_get_every_one(learners: str, heard: int) -> None:
    leader = a_leader(learners=learners)

    counts = Counter(to for effects in lead(leader, 12) for to, _ in beats(effects))

    assert counts == {B: 12, C: 12} | dict.fromkeys(learners, heard)


def test_a_learner_gets_its_turn_before_one_of_an_earlier_release_would_miss_its_leader() -> None:
    settings = a_leader().settings

    assert (
        settings.learner_heartbeat_groups_max + 1
    ) * settings.heartbeat_interval_s <= settings.election_timeout_min_s


def test_a_silent_learner_is_told_once_and_one_that_waits_for_its_turn_is_not() -> None:
    leader = a_leader(learners=LEARNERS)
    lead(leader, 6)

    told = [each for effects in lead(leader, 12, silent=ONE) for each in of_kind(effects, FollowerUnresponsive)]

    assert told == [FollowerUnresponsive(ONE)]


def test_a_read_asks_voters_only() -> None:
    leader = a_leader(learners="de")
    leader.receive(B, AppendAccepted(leader.raft.term, leader.raft.last_index))

    assert {to for to, _ in beats(leader.step(ReadRequest(1)))} == {B, C}


@pytest.mark.parametrize(("learners", "is_patient"), [(LEARNERS, True), ("de", False)], ids=["many", "few"])
def test_leader_and_voters_of_a_large_cluster_bear_a_longer_silence(learners: str, is_patient: bool) -> None:
    leader, follower = a_leader(learners=learners), Driven(B, a_log(voters="abc", learners=learners))
    follower.receive(A, Heartbeat(1, 1, 1))

    for server in (leader, follower):
        server.tick(1.1)

    assert (leader.raft.role is Role.LEADER) == (follower.raft.leader_id == A) == is_patient
    for server in (leader, follower):
        server.tick(2.0)
    assert leader.raft.role is not Role.LEADER and follower.raft.role is Role.PRE_CANDIDATE


def test_a_learner_sleeps_between_heartbeats_and_forgets_a_silent_leader_late() -> None:
    learner = Driven(NodeId("d"), a_log(voters="abc", learners="d"))

    assert sent(learner.receive(A, Heartbeat(1, 1, 1)), HeartbeatResponse)
    assert learner.raft.next_tick_in_s >= learner.settings.election_timeout_min_s - 1e-6
    learner.tick(1.5)
    assert learner.raft.leader_id == A
    learner.tick(1.6)
    assert learner.raft.leader_id is None


def test_the_election_timeouts_of_any_cluster_grow_no_further_than_the_settings_allow() -> None:
    learners = "".join(chr(code) for code in range(0x100, 0x100 + 1_000))

    assert a_leader(learners=learners).raft.election_timeout_scale == RaftSettings().election_scale_max
    assert a_leader(learners=learners, settings=RaftSettings(election_scale_max=1.0)).raft.election_timeout_scale == 1.0
