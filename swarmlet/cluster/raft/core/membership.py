"""Who takes part: changes, the memberships along a log, and what their majorities have decided.

Rules:
- A membership holds from the moment its entry is appended, committed or not; cutting the entry off undoes it.
- A removal takes away at most one voter, so the majorities before and after share a server (thesis §4.1).
- A change of several voters goes through a joint membership, in which the majorities of the old and of the new
  voters both have to agree (§6, thesis §4.3). Once its entry is committed, whoever leads then appends the one that
  leaves it; no other change begins before.
- A node becomes a learner first and a voter when it has the log, so that adding it never stalls commits (§4.2.1).
- A membership without voters commits everything and wins every vote.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from enum import StrEnum
from operator import itemgetter

from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership, Snapshot, decode_membership
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import AddLearners, ChangeVoters, MembershipChange, Remove, majority


def changed(membership: Membership, change: MembershipChange) -> Membership:
    """The membership after a change of one that is not joint; the same one when there is nothing to change."""
    assert not membership.is_joint, "one change at a time"
    voters, learners, outgoing = membership.voters, membership.learners, membership.outgoing
    match change:
        case AddLearners(nodes):
            learners |= nodes - voters
        case Remove(node):
            voters, learners = voters - {node}, learners - {node}
        case ChangeVoters(wanted, removed):
            # C_old,new. Who is to stay without a vote is a learner already, and still votes among the outgoing.
            learners = (learners | voters) - wanted - removed
            if wanted != voters:
                voters, outgoing = wanted, voters
    return Membership(voters, learners, outgoing)


class MembershipLog:
    """The memberships along one log, from the start of what is kept of it."""

    def __init__(self, snapshot: Snapshot | None) -> None:
        self.reset(snapshot)

    def reset(self, snapshot: Snapshot | None) -> None:
        start = (snapshot.last_index, snapshot.membership) if snapshot else (0, Membership())
        self._made: list[tuple[int, Membership]] = [start]
        """Each after the index of the entry that made it."""

    @property
    def latest(self) -> Membership:
        return self._made[-1][1]

    @property
    def latest_index(self) -> int:
        """Index of the entry that made the latest membership."""
        return self._made[-1][0]

    def at(self, index: int) -> Membership:
        """The membership that held after the entry at `index`, which must not be before the log's snapshot."""
        return self._made[self._position(index)][1]

    def may_have_voter(self, node: NodeId, commit_index: int) -> bool:
        """Whether the node votes in a membership that may be in force when this much is known to be committed.

        A server that its latest membership leaves out may still be the only one with the log to be elected, and so
        to commit that membership (thesis §4.2.2).
        """
        return any(membership.is_voter(node) for _, membership in self._made[self._position(commit_index) :])

    def take(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._made.append((entry.index, decode_membership(entry.data)))

    def truncate(self, from_index: int) -> None:
        while self.latest_index >= from_index:
            self._made.pop()

    def forget_before(self, index: int) -> None:
        """Keep what is needed to know the membership from `index` on."""
        del self._made[: self._position(index)]

    def _position(self, index: int) -> int:
        position = bisect_right(self._made, index, key=itemgetter(0)) - 1
        assert position >= 0, f"the membership at {index} is forgotten"
        return position


EVERYTHING = 2**64 - 1
"""Index up to which a membership without voters has committed: beyond every index of a log."""


class VoteResult(StrEnum):
    PENDING = "pending"
    """Can still be won or lost."""
    WON = "won"
    LOST = "lost"


def committed_index(membership: Membership, acked: Mapping[NodeId, int]) -> int:
    """The highest index that the majorities have acknowledged; who is missing from `acked` has acknowledged 0."""
    index = EVERYTHING
    for voters in (membership.voters, membership.outgoing):
        if voters:
            index = min(index, sorted([acked.get(voter, 0) for voter in voters])[-majority(len(voters))])
    return index


def vote_result(membership: Membership, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Votes of others than the voters don't count; a voter who is missing from `votes` has not voted yet."""
    if _agree(membership, votes, missing=False):
        return VoteResult.WON
    return VoteResult.PENDING if _agree(membership, votes, missing=True) else VoteResult.LOST


def _agree(membership: Membership, votes: Mapping[NodeId, bool], missing: bool) -> bool:
    """`missing`: how those vote who have not."""
    return all(
        sum(votes.get(voter, missing) for voter in voters) >= majority(len(voters))
        for voters in (membership.voters, membership.outgoing)
        if voters
    )
