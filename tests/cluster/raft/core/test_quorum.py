from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.raft.core.durable import Membership
from swarmlet.cluster.raft.core.membership import INFINITE_INDEX, VoteResult, committed_index, vote_result

VOTERS = st.sets(st.integers(1, 9), max_size=7)
ACKED = st.dictionaries(st.integers(1, 9), st.integers(0, 20))
VOTES = st.dictionaries(st.integers(1, 9), st.booleans())


def of(voters: set[int], outgoing: set[int] = frozenset()) -> Membership:
    return Membership(frozenset(voters), frozenset({8, 9}), frozenset(outgoing))


def test_a_majority_of_three_commits_what_two_have():
    assert committed_index(of({1, 2, 3}), {1: 7, 2: 5, 3: 3}) == 5
    assert committed_index(of({1, 2, 3}), {1: 7, 2: 5}) == 5
    assert committed_index(of({1, 2, 3}), {1: 7}) == 0


def test_a_membership_without_voters_commits_everything_and_wins():
    assert committed_index(of(set()), {}) == INFINITE_INDEX
    assert vote_result(of(set()), {}) is VoteResult.WON


def test_non_voters_do_not_count_towards_a_quorum():
    assert committed_index(of({1, 2, 3}), {1: 4, 8: 9, 9: 9}) == 0
    assert vote_result(of({1, 2, 3}), {1: True, 8: True, 9: True}) is VoteResult.PENDING


def test_a_joint_membership_needs_both_majorities():
    joint = of({1, 2, 3}, {3, 4, 5})

    assert committed_index(joint, {1: 9, 2: 9, 3: 9}) == 0
    assert committed_index(joint, {1: 9, 2: 8, 4: 7, 5: 6}) == 6
    assert vote_result(joint, {1: True, 2: True}) is VoteResult.PENDING
    assert vote_result(joint, {1: True, 2: True, 4: False, 5: False}) is VoteResult.LOST
    assert vote_result(joint, {1: True, 3: True, 4: True}) is VoteResult.WON


@given(VOTERS, VOTERS, VOTES)
def test_a_vote_is_decided_once_the_missing_votes_cannot_change_it(voters, outgoing, votes):
    def won(missing_vote: bool) -> bool:
        halves = (half for half in (voters, outgoing) if half)
        return all(sum(votes.get(voter, missing_vote) for voter in half) > len(half) / 2 for half in halves)

    expected = {(True, True): VoteResult.WON, (True, False): VoteResult.PENDING, (False, False): VoteResult.LOST}
    assert vote_result(of(voters, outgoing), votes) is expected[won(True), won(False)]


@given(VOTERS, VOTERS, ACKED)
def test_the_committed_index_is_the_highest_that_each_majority_has(voters, outgoing, acked):
    def each_has(index: int) -> bool:
        halves = [half for half in (voters, outgoing) if half]
        return all(sum(acked.get(voter, 0) >= index for voter in half) > len(half) / 2 for half in halves)

    if voters or outgoing:
        assert committed_index(of(voters, outgoing), acked) == max(index for index in range(21) if each_has(index))
