"""Raft membership changes, the membership history of a log, and quorum calculations.

Rules:

- A membership takes effect when its entry is appended, even if uncommitted. Truncating the entry undoes it.
- A removal takes away at most one voter, so the old and new majorities overlap (thesis §4.1).
- Changing several voters uses joint consensus, which needs majorities of both the old and the new voters (§6, thesis
  §4.3). Once the joint entry is committed, the leader appends the entry that ends it. No other change starts before
  that.
- A node joins as a learner and is promoted once it has the log, so adding it never stalls commits (§4.2.1).
- A membership without voters commits everything and wins every vote.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from enum import StrEnum
from operator import itemgetter

from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership, Snapshot, decode_membership
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import AddLearners, ChangeVoters, MembershipChange, RemoveMember, majority


def apply_membership_change(membership: Membership, change: MembershipChange) -> Membership:
    """Return the membership that results from applying a change to a non-joint membership."""
    assert not membership.is_joint, "one change at a time"
    voters = membership.voters
    learners = membership.learners
    outgoing = membership.outgoing
    match change:
        case AddLearners(nodes):
            learners |= nodes - voters
        case RemoveMember(node):
            voters = voters - {node}
            learners = learners - {node}
        case ChangeVoters(desired, removed):
            # Enter joint consensus. A demoted voter is already listed as a learner, but still votes as outgoing.
            learners = (learners | voters) - desired - removed
            if desired != voters:
                voters, outgoing = desired, voters
    return Membership(voters, learners, outgoing)


class MembershipLog:
    """The history of memberships in the retained part of a Raft log."""

    def __init__(self, snapshot: Snapshot | None) -> None:
        self.reset(snapshot)

    def reset(self, snapshot: Snapshot | None) -> None:
        """Discard the history and restart it from a snapshot's membership, or from an empty one."""
        start = (snapshot.last_index, snapshot.membership) if snapshot else (0, Membership())
        self._history: list[tuple[int, Membership]] = [start]
        """Pairs of (index of the membership entry, membership), in log order."""

    @property
    def latest(self) -> Membership:
        """The newest membership in the log, whether or not it is committed."""
        return self._history[-1][1]

    @property
    def latest_index(self) -> int:
        """The index of the entry that holds the newest membership."""
        return self._history[-1][0]

    def membership_at(self, index: int) -> Membership:
        """Return the membership in effect after the entry at `index`, which must not precede the snapshot."""
        return self._history[self._position(index)][1]

    def is_possible_voter(self, node: NodeId, commit_index: int) -> bool:
        """Return whether a node is a voter in the committed membership or any later one.

        A server that its latest membership excludes may still be the only one whose log can win an election and commit
        that membership (thesis §4.2.2).
        """
        return any(membership.is_voter(node) for _, membership in self._history[self._position(commit_index) :])

    def record_entries(self, entries: Iterable[Entry]) -> None:
        """Record the memberships contained in newly appended log entries."""
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._history.append((entry.index, decode_membership(entry.data)))

    def truncate(self, from_index: int) -> None:
        """Discard the memberships from entries at or after `from_index`."""
        while self.latest_index >= from_index:
            self._history.pop()

    def forget_before(self, index: int) -> None:
        """Discard the memberships that were no longer in effect at `index`."""
        del self._history[: self._position(index)]

    def _position(self, index: int) -> int:
        position = bisect_right(self._history, index, key=itemgetter(0)) - 1
        assert position >= 0, f"the membership at {index} is forgotten"
        return position


INFINITE_INDEX = 2**64 - 1
"""The commit index of a membership without voters, which exceeds every log index."""


class VoteResult(StrEnum):
    """The state of an election or pre-vote."""

    PENDING = "pending"
    """Not enough votes have arrived to decide."""
    WON = "won"
    LOST = "lost"


def committed_index(membership: Membership, acked: Mapping[NodeId, int]) -> int:
    """Return the highest index that a quorum has acknowledged. Voters missing from `acked` count as 0."""
    index = INFINITE_INDEX
    for voters in (membership.voters, membership.outgoing):
        if voters:
            # If a majority is n voters, then the n-th highest acknowledged index is on the disks of a majority.
            ascending_indices = sorted([acked.get(voter, 0) for voter in voters])
            index = min(index, ascending_indices[-majority(len(voters))])
    return index


def vote_result(membership: Membership, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Tally an election. Votes from non-voters are ignored, and voters missing from `votes` are undecided."""
    if _has_quorum(membership, votes, missing=False):
        return VoteResult.WON
    return VoteResult.PENDING if _has_quorum(membership, votes, missing=True) else VoteResult.LOST


def _has_quorum(membership: Membership, votes: Mapping[NodeId, bool], missing: bool) -> bool:
    """Return whether a quorum votes yes, counting each absent vote as `missing`."""
    for voters in (membership.voters, membership.outgoing):
        yes_votes = sum(votes.get(voter, missing) for voter in voters)
        if voters and yes_votes < majority(len(voters)):
            return False
    return True
