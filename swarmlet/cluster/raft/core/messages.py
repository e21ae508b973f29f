"""What servers say to each other. Every message carries its sender's term, or the term that it is about.

Where this differs from the paper's two RPCs:
- There are no calls: every message stands alone, may be lost, repeated or late, and its answer is another one.
- Heartbeats are apart from appends. Their answers wait for no disk, carry the number of the heartbeat's round, and
  prove that the leader led when the round began; answers to appends prove what is on the follower's disk.
- Elections are asked for twice: a pre-vote first, which changes nobody's term (thesis §9.6).
"""

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry, Membership


class PreVoteRequest(Struct, frozen=True):
    """Would you vote for me in `term`? (The sender's own term is one less.)"""

    term: int
    last_index: int
    last_term: int


class PreVoteResponse(Struct, frozen=True):
    """`term` is the one asked about where granted, the answering server's own where not."""

    term: int
    granted: bool


class VoteRequest(Struct, frozen=True):
    term: int
    last_index: int
    last_term: int
    by_transfer: bool
    """The leader itself asked for this election: sticking to it would be against its will."""


class VoteResponse(Struct, frozen=True):
    term: int
    granted: bool


class AppendEntries(Struct, frozen=True):
    """Entries that follow `prev_index`; without entries it asks whether the logs agree up to there."""

    term: int
    prev_index: int
    prev_term: int
    commit_index: int
    entries: tuple[Entry, ...]


class AppendAccepted(Struct, frozen=True):
    """The follower's log agrees with the leader's up to `match_index`, on its disk."""

    term: int
    match_index: int


class AppendRejected(Struct, frozen=True):
    """There is no entry of the asked term at `prev_index`. The logs can only agree up to `hint_index`."""

    term: int
    prev_index: int
    hint_index: int
    hint_term: int


class Heartbeat(Struct, frozen=True):
    """`commit_index` is never beyond what this follower has acknowledged."""

    term: int
    round: int
    commit_index: int


class HeartbeatAnswer(Struct, frozen=True):
    term: int
    round: int


class CommitAdvanced(Struct, frozen=True):
    """Tells an idle follower what is committed, so that it need not wait for the next heartbeat. No answer."""

    term: int
    commit_index: int


class InstallSnapshot(Struct, frozen=True):
    """One chunk of a snapshot. The end of the last one is answered by `AppendAccepted` when it is on disk."""

    term: int
    last_index: int
    last_term: int
    membership: Membership
    offset: int
    data: bytes
    done: bool


class ChunkAccepted(Struct, frozen=True):
    term: int
    last_index: int
    next_offset: int
    """Where the follower wants the next chunk to begin."""


class TimeoutNow(Struct, frozen=True):
    """Campaign at once: I hand leadership over to you (thesis §3.10)."""

    term: int


class StaleTerm(Struct, frozen=True):
    """Answers a leader of an earlier term."""

    term: int


FromLeader = AppendEntries | Heartbeat | CommitAdvanced | InstallSnapshot
FromFollower = AppendAccepted | AppendRejected | HeartbeatAnswer | ChunkAccepted
FromVoter = PreVoteResponse | VoteResponse
Message = FromLeader | FromFollower | FromVoter | PreVoteRequest | VoteRequest | TimeoutNow | StaleTerm
