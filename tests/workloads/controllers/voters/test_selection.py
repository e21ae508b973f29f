"""Voter selection: an example for each rule, and a property test that no change breaks the quorum."""

import hypothesis.strategies as st
import pytest
from hypothesis import given, settings
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.voting import AddLearners, ChangeVoters, MembershipChange, RemoveMember
from swarmlet.workloads.controllers.voters import (
    ConsensusStatus,
    GossipView,
    VoterSettings,
    next_membership_change,
    next_membership_check_s,
    target_voter_count,
)
from tests.tiers import scaled

NOW = 1000.0


def ids(names: str) -> frozenset[NodeId]:
    return frozenset(NodeId(name) for name in names)


def voting(names: str, removed: str = "") -> ChangeVoters:
    return ChangeVoters(ids(names), ids(removed))


def scene(
    voters: str,
    learners: str = "",
    dead: str = "",
    left: str = "",
    suspect: str = "",
    outside: str = "",
    behind: str = "",
    gone_for_s: float = 60,
    zones: str = "",
    workers: str = "",
) -> tuple[ConsensusStatus, GossipView]:
    """Build a cluster led by `a`. Named nodes are alive and caught up unless an argument says otherwise.

    `zones` groups nodes by zone: "ab c" puts a and b in one zone and c in another.
    """
    consensus = ConsensusStatus(
        leader=NodeId("a"),
        voters=ids(voters),
        learners=ids(learners),
        commit_index=1000,
        match_index={node: 0 if node in ids(behind) else 1000 for node in ids(voters + learners)},
    )
    of = dict.fromkeys(ids(voters + learners + outside), Liveness.ALIVE)
    of |= dict.fromkeys(ids(dead), Liveness.DEAD) | dict.fromkeys(ids(left), Liveness.LEFT)
    of |= dict.fromkeys(ids(suspect), Liveness.SUSPECT)
    zone_of = {NodeId(node): f"zone-{zone}" for zone in zones.split() for node in zone}
    return consensus, GossipView(of, dict.fromkeys(ids(dead + left), NOW - gone_for_s), zone_of, ids(workers))


def change(voters: str, learners: str = "", listed: str | None = None, **more: object) -> MembershipChange | None:
    consensus, members = scene(voters, learners, **more)  # type: ignore[arg-type]
    return next_membership_change(consensus, members, NOW, None if listed is None else ids(listed))


# Roles


def test_t2_5_a_worker_never_gets_a_vote() -> None:
    assert change("a", "bcdefg", workers="cdefg") is None
    assert change("abc", "d", dead="c", workers="d") is None
    assert change("abc", "d", listed="abd", workers="d") is None
    assert change("abc", "d", zones="abc d", workers="d") is None


def test_demoted_voter_is_replaced_immediately_even_if_it_leads() -> None:
    assert change("abc", "d", workers="c") == voting("abd")
    assert change("abc", "de", listed="abe", behind="e", workers="c") == voting("abd")
    assert change("a", "b", workers="a") == voting("b")
    assert change("a", "b", behind="b", workers="a") is None


# Learners


def test_a_new_live_member_becomes_a_learner_first() -> None:
    assert change("a", outside="cb") == AddLearners(frozenset({NodeId("b"), NodeId("c")}))


def test_dead_non_member_is_not_added() -> None:
    assert change("a", outside="b", dead="b") is None


def test_a_learner_that_left_for_good_is_removed() -> None:
    assert change("abc", learners="de", left="d", gone_for_s=30) == RemoveMember(NodeId("d"))
    assert change("abc", learners="de", left="d", gone_for_s=29) is None
    assert change("abc", learners="de", dead="d", gone_for_s=3600) is None


# Voter count


@pytest.mark.parametrize(
    ("live", "lasting", "staying", "voters", "desired"),
    [
        (1, 1, 1, 1, 1),
        (2, 2, 2, 1, 1),
        (3, 3, 3, 1, 3),
        (6, 6, 6, 3, 3),
        (7, 7, 7, 3, 5),
        (100, 100, 100, 5, 5),
        (6, 6, 7, 5, 5),
        (5, 5, 7, 5, 5),
        (4, 4, 7, 5, 3),
        (2, 2, 3, 3, 3),
        (2, 2, 2, 3, 1),
    ],
)
def test_target_voter_count_grows_with_live_nodes_and_shrinks_late(
    live: int, lasting: int, staying: int, voters: int, desired: int
) -> None:
    assert target_voter_count(live, lasting, staying, voters) == desired


def test_two_nodes_keep_one_voter() -> None:
    assert change("a", learners="b") is None


def test_three_nodes_get_three_voters_in_one_change() -> None:
    assert change("a", learners="bc") == voting("abc")
    assert change("abc") is None


def test_single_voter_waits_until_two_learners_have_caught_up() -> None:
    assert change("a", learners="bc", behind="c") is None


def test_seven_nodes_get_five_voters() -> None:
    assert change("abc", learners="defg") == voting("abcde")
    assert change("abc", learners="defg", behind="defg") is None
    assert change("abcde", learners="fg") is None


def test_three_voters_stay_three_when_some_of_them_die() -> None:
    assert change("abc", dead="c") is None
    assert change("abc", dead="c", gone_for_s=3600) is None


def test_five_voters_become_three_when_fewer_than_five_nodes_remain() -> None:
    assert change("abcde", dead="e", gone_for_s=9) is None
    assert change("abcde", dead="e") == voting("acd")
    assert change("abcde", learners="fg", dead="fg") is None


def test_three_voters_become_one_when_one_leaves_permanently() -> None:
    assert change("abc", left="c", gone_for_s=29) is None
    assert change("abc", left="c", gone_for_s=30) == voting("a", removed="c")


def test_a_pair_that_can_not_become_three_becomes_one() -> None:
    assert change("ab", learners="c", dead="c") == voting("a")
    assert change("ab", learners="c", behind="c") is None
    assert change("ab", learners="c") == voting("abc")


def test_four_voters_become_three_dropping_a_dead_one_first() -> None:
    assert change("abcd", dead="b") == voting("acd")
    assert change("abcd") == voting("acd")


# Failed voters


def test_dead_voter_is_replaced_by_a_caught_up_learner_in_one_change() -> None:
    assert change("abc", learners="d", dead="c") == voting("abd")
    assert change("abcde", learners="fgh", dead="e") == voting("abcdf")


def test_dead_voter_stays_while_no_learner_can_replace_it() -> None:
    assert change("abc", learners="d", dead="c", behind="d") is None
    assert change("abc", learners="d", dead="cd") is None


def test_recently_dead_or_suspect_voter_is_not_replaced() -> None:
    assert change("abc", learners="d", dead="c", gone_for_s=9.9) is None
    assert change("abc", learners="d", suspect="c") is None


def test_dead_voter_timeout_is_configurable() -> None:
    consensus, members = scene("abc", learners="d", dead="c", gone_for_s=60)

    assert next_membership_change(consensus, members, NOW, settings=VoterSettings(dead_after_s=61)) is None
    assert next_membership_check_s(consensus, members, NOW, VoterSettings(dead_after_s=61)) == 1.0
    assert next_membership_check_s(consensus, members, NOW) is None


def test_a_voter_that_left_is_replaced_and_removed_once_it_is_not_expected_back() -> None:
    assert change("abc", learners="d", left="c", gone_for_s=9) is None
    assert change("abc", learners="d", left="c", gone_for_s=10) == voting("abd")
    assert change("abc", learners="d", left="c", gone_for_s=30) == voting("abd", removed="c")


def test_nothing_is_tried_without_a_quorum() -> None:
    assert change("abc", learners="de", dead="bc") is None


def test_no_membership_change_while_another_is_in_flight() -> None:
    consensus = ConsensusStatus(NodeId("a"), ids("a"), frozenset(), 0, {}, change_in_flight=True)

    assert next_membership_change(consensus, GossipView({NodeId("b"): Liveness.ALIVE}), NOW) is None


# Zones


def test_new_voters_come_from_the_zones_with_the_fewest_voters() -> None:
    assert change("a", learners="bcde", zones="abc d e") == voting("ade")
    assert change("a", learners="bcd", zones="abc d") == voting("abd")
    assert change("abc", learners="def", dead="c", zones="a b cf de") == voting("abd")


def test_a_node_without_a_zone_is_a_zone_of_its_own() -> None:
    assert change("a", learners="bcd", zones="ab") == voting("acd")


def test_voter_in_a_crowded_zone_is_swapped_for_a_learner_in_an_emptier_one() -> None:
    assert change("abc", learners="d", zones="abc d") == voting("acd")
    assert change("abc", learners="d", zones="ab c d") == voting("acd")
    assert change("abc", learners="d", zones="ab cd") is None
    assert change("abc", learners="d", zones="abc d", behind="d") is None


def test_no_zone_rebalancing_while_a_voter_is_suspect() -> None:
    assert change("abc", learners="d", zones="abc d", suspect="c") is None


# Pinned voter lists


def test_pinned_list_is_applied_in_one_change_once_all_are_caught_up() -> None:
    assert change("abc", learners="de", listed="ade") == voting("ade")
    assert change("abc", learners="de", listed="ade", behind="e") is None
    assert change("abc", listed="ade", outside="de") == AddLearners(frozenset({NodeId("d"), NodeId("e")}))


def test_pinned_list_may_exclude_the_leader_and_have_even_size() -> None:
    assert change("abc", learners="de", listed="bcde") == voting("bcde")


def test_pinned_list_is_kept_despite_dead_and_departed_nodes() -> None:
    assert change("abc", learners="defgh", listed="abc", dead="c") is None
    assert change("abc", learners="defgh", listed="abc", left="c") is None
    assert change("abc", learners="d", listed="abc", zones="abc d") is None


def test_pinned_list_with_a_dead_majority_is_not_applied() -> None:
    assert change("abcd", listed="bcd", dead="bc") is None


def test_automatic_selection_resumes_without_a_pinned_list() -> None:
    assert change("abcd", listed="abcd") is None
    assert change("abcd") == voting("acd")


nodes = st.sampled_from([NodeId(name) for name in "bcdefghij"])


@settings(max_examples=scaled(300))
@given(
    voters=st.frozensets(nodes, max_size=6),
    learners=st.frozensets(nodes),
    liveness=st.dictionaries(nodes, st.sampled_from(Liveness)),
    behind=st.frozensets(nodes),
    gone_for_s=st.sampled_from([0.0, 15.0, 100.0]),
    zones=st.dictionaries(nodes, st.sampled_from(["", "x", "y", "z"])),
    listed=st.none() | st.frozensets(nodes, min_size=1, max_size=5),
)
def test_membership_changes_keep_the_quorum_and_converge(
    voters: frozenset[NodeId],
    learners: frozenset[NodeId],
    liveness: dict[NodeId, Liveness],
    behind: frozenset[NodeId],
    gone_for_s: float,
    zones: dict[NodeId, str],
    listed: frozenset[NodeId] | None,
) -> None:
    leader = NodeId("a")
    everyone = {leader, *voters, *learners, *liveness}
    match = {node: 0 if node in behind else 1000 for node in everyone}
    consensus = ConsensusStatus(leader, voters | {leader}, learners - voters, 1000, match)
    gone_since = dict.fromkeys(everyone, NOW - gone_for_s)
    members = GossipView({leader: Liveness.ALIVE, **liveness}, gone_since, zones)
    live = {node for node, member in members.liveness.items() if member is Liveness.ALIVE}

    for _ in range(40):
        found = next_membership_change(consensus, members, NOW, listed)
        if found is None:
            break
        before, consensus = consensus, carried_out(consensus, found)
        if isinstance(found, ChangeVoters):
            assert found.voters <= before.voters | before.learners
            assert len(consensus.voters & live) > len(consensus.voters) / 2
            assert len(before.voters & live) > len(before.voters) / 2
            assert listed is not None or leader in consensus.voters
            assert listed is not None or len(consensus.voters) % 2 == 1 or len(before.voters) % 2 == 0
    else:
        raise AssertionError("the changes do not end")


def carried_out(consensus: ConsensusStatus, found: MembershipChange) -> ConsensusStatus:
    match found:
        case AddLearners(nodes):
            return replace(consensus, learners=consensus.learners | nodes)
        case RemoveMember(node):
            return replace(consensus, learners=consensus.learners - {node})
        case ChangeVoters(voters, removed):
            learners = (consensus.learners | consensus.voters) - voters - removed
            return replace(consensus, voters=voters, learners=learners)
