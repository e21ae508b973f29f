"""What can happen to a server (the inputs of `Raft.step`), and what it then wants done: effects, in their order.

`ApplyEntries` is the last effect of its step, so the shell may step again (with `Compact`) while it applies.
"""

from enum import StrEnum

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry, HardState, Snapshot
from swarmlet.cluster.raft.core.messages import Message
from swarmlet.model.ids import NodeId
from swarmlet.model.pieces import SnapshotData
from swarmlet.model.voting import MembershipChange


class Tick(Struct, frozen=True):
    """Time has passed. Comes several times in the shortest election timeout; its spacing does not matter."""


class MessageReceived(Struct, frozen=True):
    sender: NodeId
    message: Message


class Propose(Struct, frozen=True):
    """Append a command to the log. `request` is the shell's name for it until its index is known."""

    request: int
    data: bytes


class ProposeMembership(Struct, frozen=True):
    request: int
    change: MembershipChange


class ReadRequest(Struct, frozen=True):
    """Ask for an index that a linearizable read has to wait for."""

    request: int


class TransferLeadership(Struct, frozen=True):
    """Hand leadership over, to the voter with the longest log where no target is named. Only a leader does."""

    target: NodeId | None


class LeaderUnreachable(Struct, frozen=True):
    """There is evidence that this server's process is gone: its connection was lost and its port refuses another."""

    leader_id: NodeId


class PersistDone(Struct, frozen=True):
    """The write with this sequence, and all before it, are synced to disk."""

    sequence: int


class DiskFailed(Struct, frozen=True):
    """The disk takes no more writes. A leader hands over at once; the shell lets this server rest afterwards."""


class Compact(Struct, frozen=True):
    """The state machine's snapshot after it applied `index`: the log before it may go."""

    index: int
    data: SnapshotData


Event = (
    Tick
    | MessageReceived
    | Propose
    | ProposeMembership
    | ReadRequest
    | TransferLeadership
    | LeaderUnreachable
    | PersistDone
    | DiskFailed
    | Compact
)


class Role(StrEnum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Refusal(StrEnum):
    NOT_LEADER = "not the leader"
    TRANSFERRING = "leadership is being handed over"
    OVERLOADED = "too much is waiting already"
    TOO_LARGE = "the command is larger than a log entry may be"
    TERM_TOO_YOUNG = "the leader has not committed an entry of its own term yet"
    CHANGE_IN_PROGRESS = "another membership change is not committed yet"
    NO_CHANGE = "the membership is so already"
    NOT_A_MEMBER = "the node is not a member"
    LEARNER_BEHIND = "the learner has not caught up"
    LAST_VOTER = "the last voter has to stay"


class Send(Struct, frozen=True):
    to: NodeId
    message: Message


class Persist(Struct, frozen=True):
    """Write all of it in the order of the fields, as one, and sync it; then feed `PersistDone(sequence)`."""

    sequence: int
    hard_state: HardState | None = None
    truncate_from: int | None = None
    """Delete this entry and all after it; 0 where a received snapshot takes the log's place."""
    entries: tuple[Entry, ...] = ()
    snapshot: Snapshot | None = None
    compact_to: int | None = None
    """Delete this entry and all before it."""


class ApplyEntries(Struct, frozen=True):
    """Committed, on this server's disk, in order, each once."""

    entries: tuple[Entry, ...]


class ApplySnapshot(Struct, frozen=True):
    """Replace the state machine. Entries after `snapshot.last_index` follow."""

    snapshot: Snapshot


class ProposalAccepted(Struct, frozen=True):
    """It is in this leader's log. It is committed if the entry applied at `index` has this `term`, else lost."""

    request: int
    index: int
    term: int


class ReadReady(Struct, frozen=True):
    """A read that sees everything applied up to `index` is linearizable."""

    request: int
    index: int


class RequestRefused(Struct, frozen=True):
    """A proposal or a read was not taken."""

    request: int
    reason: Refusal
    leader_id: NodeId | None


class FollowerSilent(Struct, frozen=True):
    """It alone has just stopped answering heartbeats. That decides nothing here: it is a hint for failure detectors."""

    node_id: NodeId


class RoleChanged(Struct, frozen=True):
    role: Role
    term: int
    leader_id: NodeId | None


Effect = (
    Send
    | Persist
    | ApplyEntries
    | ApplySnapshot
    | ProposalAccepted
    | ReadReady
    | RequestRefused
    | FollowerSilent
    | RoleChanged
)
