"""The inputs (events) and outputs (effects) of `Raft.step`.

Effects must be executed in order. `ApplyEntries` is always the last effect of a step, so the shell may step again (with
`CompactLog`) while applying it.
"""

from enum import StrEnum

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry, HardState, Snapshot
from swarmlet.cluster.raft.core.messages import Message
from swarmlet.model.chunked_bytes import SnapshotData
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import MembershipChange


class Tick(Struct, frozen=True):
    """An event that signals the passage of time. It must occur several times per minimum election timeout."""


class RoundTripMeasured(Struct, frozen=True):
    """An event with the current estimate of the round-trip time to the slowest voter, including its variation."""

    round_trip_s: float


class MessageReceived(Struct, frozen=True):
    """An event for a Raft message that arrived from a peer."""

    sender: NodeId
    message: Message


class Propose(Struct, frozen=True):
    """A request to append a command to the Raft log. `request` is the caller's id for matching the response."""

    request: int
    data: bytes


class ProposeMembership(Struct, frozen=True):
    """A request to change the Raft cluster's voters or learners."""

    request: int
    change: MembershipChange


class ReadRequest(Struct, frozen=True):
    """A request for the log index that a linearizable read must wait for (ReadIndex)."""

    request: int


class TransferLeadership(Struct, frozen=True):
    """A request that the leader hand over to `target`, or else to the voter with the longest log."""

    target: NodeId | None


class LeaderUnreachable(Struct, frozen=True):
    """An event reporting that the leader's process seems dead: it disconnected and refuses connections."""

    leader_id: NodeId


class PersistDone(Struct, frozen=True):
    """An event reporting that all writes up to and including `sequence` are synced to disk."""

    sequence: int


class DiskFailed(Struct, frozen=True):
    """An event reporting that disk writes fail. A leader hands over at once, and the Raft server is then paused."""


class CompactLog(Struct, frozen=True):
    """A request to compact the Raft log, with the state machine's snapshot after applying `index`."""

    index: int
    data: SnapshotData


Event = (
    Tick
    | RoundTripMeasured
    | MessageReceived
    | Propose
    | ProposeMembership
    | ReadRequest
    | TransferLeadership
    | LeaderUnreachable
    | PersistDone
    | DiskFailed
    | CompactLog
)


class Role(StrEnum):
    """The role of a Raft server."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RejectionReason(StrEnum):
    """The reason why Raft rejected a proposal, membership change or read."""

    NOT_LEADER = "not the leader"
    TRANSFERRING = "leadership is being transferred"
    OVERLOADED = "too many requests are pending"
    TOO_LARGE = "the command exceeds the maximum log entry size"
    TERM_TOO_YOUNG = "the leader has not committed an entry of its own term yet"
    CHANGE_IN_PROGRESS = "another membership change is not committed yet"
    NO_CHANGE = "the membership is already as requested"
    NOT_A_MEMBER = "the node is not a member"
    LEARNER_BEHIND = "the learner has not caught up"
    LAST_VOTER = "the last voter can't be removed"


class SendMessage(Struct, frozen=True):
    """An instruction from the Raft core to send a message to a peer."""

    to: NodeId
    message: Message


class Persist(Struct, frozen=True):
    """An instruction from the Raft core to write its state to disk.

    The caller applies the fields in order as one write, syncs it, and then delivers `PersistDone(sequence)`.
    """

    sequence: int
    hard_state: HardState | None = None
    truncate_from: int | None = None
    """Delete this entry and all later ones. 0 when a received snapshot replaces the whole log."""
    entries: tuple[Entry, ...] = ()
    snapshot: Snapshot | None = None
    compact_to: int | None = None
    """Delete this entry and all earlier ones."""
    commit_index: int = 0
    """Record that the log on disk is committed up to this entry. Set by the caller, never by the Raft core."""


class ApplyEntries(Struct, frozen=True):
    """An effect that delivers committed, locally persisted entries to the state machine, in order and once."""

    entries: tuple[Entry, ...]


class ApplySnapshot(Struct, frozen=True):
    """An effect that replaces the state machine with a snapshot. Entries after `snapshot.last_index` follow."""

    snapshot: Snapshot


class ProposalAccepted(Struct, frozen=True):
    """An effect reporting that the leader appended a proposal to its log.

    The proposal is committed if the entry later applied at `index` has this `term`. Otherwise it was lost.
    """

    request: int
    index: int
    term: int


class ReadReady(Struct, frozen=True):
    """An effect reporting that a read is linearizable once the log is applied up to `index`."""

    request: int
    index: int


class RequestRefused(Struct, frozen=True):
    """An effect reporting that a proposal or read was rejected."""

    request: int
    reason: RejectionReason
    leader_id: NodeId | None


class FollowerUnresponsive(Struct, frozen=True):
    """A hint for failure detectors that exactly one follower has just stopped responding to heartbeats."""

    node_id: NodeId


class RoleChanged(Struct, frozen=True):
    """An effect reporting a change in this server's role, term or known leader."""

    role: Role
    term: int
    leader_id: NodeId | None


Effect = (
    SendMessage
    | Persist
    | ApplyEntries
    | ApplySnapshot
    | ProposalAccepted
    | ReadReady
    | RequestRefused
    | FollowerUnresponsive
    | RoleChanged
)
