"""The persistent state of a Raft server: log entries, term and vote, and snapshots.

Invariants:

- Indices start at 1 and have no gaps. Index 0 with term 0 is the position before the first entry.
- Terms never decrease along a log.
- A membership entry holds the complete new membership, so truncating the entry undoes the change.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (Raft), figure 2.
"""

from collections.abc import Callable
from enum import IntEnum

from msgspec import Struct
from msgspec.msgpack import Decoder, Encoder

from swarmlet.model.chunked_bytes import SnapshotData
from swarmlet.model.ids import NodeId


class EntryKind(IntEnum):
    """The type of a Raft log entry."""

    NORMAL = 0
    """A command for the state machine."""
    NOOP = 1
    """The first entry of a leader's term. Committing it commits all earlier entries (§8)."""
    MEMBERSHIP = 2
    """The cluster membership that applies from this entry on."""


class Entry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A Raft log entry."""

    index: int
    term: int
    kind: EntryKind
    data: bytes


class HardState(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The current term and vote, which a Raft server must persist before responding."""

    term: int
    voted_for: NodeId | None


class Membership(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The voters and learners of a Raft cluster. A node in none of the sets is not a member."""

    voters: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    """Members that replicate the log but do not vote."""
    outgoing: frozenset[NodeId] = frozenset()
    """The old voters during joint consensus, when both voter sets need a majority. Otherwise empty.

    Outgoing voters that are also in `learners` remain as learners afterwards.
    """

    @property
    def members(self) -> frozenset[NodeId]:
        """All voters, outgoing voters and learners."""
        return self.voters | self.learners | self.outgoing

    @property
    def is_joint(self) -> bool:
        """Whether a joint consensus change of voters is in progress."""
        return bool(self.outgoing)

    def is_voter(self, node: NodeId) -> bool:
        """Return whether a node is a voter in the new or the outgoing configuration."""
        return node in self.voters or node in self.outgoing


class Snapshot(Struct, frozen=True):
    """The state machine's state after applying `last_index`, which replaces the log up to that index."""

    last_index: int
    last_term: int
    membership: Membership
    data: SnapshotData


class LostLogTail(Struct, frozen=True):
    """A record that the disk lost log entries which this server had acknowledged.

    An election that relies on such a server could lose committed entries, so the server neither votes nor campaigns
    until it has caught up (see `Server.lost_tail`).
    """

    last_index: int
    """An upper bound on the last index of the log before the loss."""
    term: int
    """The latest term in which the server could have acknowledged a lost entry."""


class RestoredState(Struct, frozen=True):
    """The Raft state loaded from disk at startup. The entries may overlap with the snapshot."""

    hard_state: HardState
    snapshot: Snapshot | None
    entries: tuple[Entry, ...]
    lost_tail: LostLogTail | None = None
    commit_index: int = 0
    """The last entry that was recorded as committed. Later ones may be committed too."""


def bootstrap_state(node_id: NodeId) -> RestoredState:
    """Return the initial Raft state of a new cluster whose only voter is this node."""
    membership = encode_membership(Membership(voters=frozenset({node_id})))
    first = Entry(index=1, term=1, kind=EntryKind.MEMBERSHIP, data=membership)
    return RestoredState(HardState(term=1, voted_for=None), snapshot=None, entries=(first,))


encode = Encoder(order="deterministic").encode
"""Serialize a value to msgpack deterministically, with sets as sorted lists."""
encode_membership: Callable[[Membership], bytes] = encode
decode_membership = Decoder(Membership).decode
"""Deserialize a membership. Raises `MsgspecError` if the bytes are invalid."""
