"""The messages that Raft servers exchange. Each carries the sender's term, or the term that it refers to.

Differences from the two RPCs in the paper:

- Messages are one-way and may be lost, duplicated or delayed. A response is a separate message.
- Heartbeats are separate from appends. A heartbeat response does not wait for the disk, carries the round number, and
  proves leadership at the start of that round. An append response proves what is on the follower's disk.
- Every election starts with a pre-vote, which changes no server's term (thesis §9.6).
"""

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry, Membership


class PreVoteRequest(Struct, frozen=True):
    """A query whether the receiver would vote for the sender in `term`, which is the sender's term plus one."""

    term: int
    last_index: int
    last_term: int


class PreVoteResponse(Struct, frozen=True):
    """The response to a pre-vote. `term` is the requested term if granted, otherwise the responder's."""

    term: int
    granted: bool


class VoteRequest(Struct, frozen=True):
    """A candidate's request for a vote (Raft's RequestVote)."""

    term: int
    last_index: int
    last_term: int
    by_transfer: bool
    """Whether the leader requested this election, in which case leader stickiness does not apply."""


class VoteResponse(Struct, frozen=True):
    """A voter's decision on a vote request."""

    term: int
    granted: bool


class AppendEntries(Struct, frozen=True):
    """Log entries that follow `prev_index`. Without entries, it probes whether the logs match up to there."""

    term: int
    prev_index: int
    prev_term: int
    commit_index: int
    entries: tuple[Entry, ...]


class AppendAccepted(Struct, frozen=True):
    """A follower's confirmation that its persisted log matches the leader's up to `match_index`."""

    term: int
    match_index: int


class AppendRejected(Struct, frozen=True):
    """A follower's report of a log mismatch at `prev_index`. The logs can match at most up to `hint_index`."""

    term: int
    prev_index: int
    hint_index: int
    hint_term: int


class Heartbeat(Struct, frozen=True):
    """A leader's heartbeat. `commit_index` never exceeds the index that this follower has acknowledged."""

    term: int
    round: int
    commit_index: int


class HeartbeatResponse(Struct, frozen=True):
    """A follower's acknowledgement of a heartbeat round."""

    term: int
    round: int


class CommitAdvanced(Struct, frozen=True):
    """A one-way message that gives an idle follower the new commit index before the next heartbeat."""

    term: int
    commit_index: int


class InstallSnapshot(Struct, frozen=True):
    """One chunk of a snapshot. The last chunk is acknowledged by `AppendAccepted` once it is persisted."""

    term: int
    last_index: int
    last_term: int
    membership: Membership
    offset: int
    data: bytes
    done: bool


class SnapshotChunkAccepted(Struct, frozen=True):
    """A follower's acknowledgement of a snapshot chunk."""

    term: int
    last_index: int
    next_offset: int
    """The byte offset at which the follower expects the next chunk."""


class TimeoutNow(Struct, frozen=True):
    """A leader's instruction to its successor to start an election immediately (thesis §3.10)."""

    term: int


class StaleTerm(Struct, frozen=True):
    """The response that tells the leader of an earlier term about the current term."""

    term: int


FromLeader = AppendEntries | Heartbeat | CommitAdvanced | InstallSnapshot
FromFollower = AppendAccepted | AppendRejected | HeartbeatResponse | SnapshotChunkAccepted
FromVoter = PreVoteResponse | VoteResponse
Message = FromLeader | FromFollower | FromVoter | PreVoteRequest | VoteRequest | TimeoutNow | StaleTerm
