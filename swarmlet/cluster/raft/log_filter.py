"""Filtering of Raft messages that belong to another log: a superseded epoch or another cluster.

A log's lineage is its identity: a random log ID, and an epoch that each disaster recovery raises (`storage.progress`).
Terms and indices are meaningless across lineages, so every Raft message is prefixed with its sender's lineage.

- Same lineage: accepted. A node without a log adopts the lineage of the first leader that contacts it.
- Older epoch: dropped. The sender learns of the new epoch when the leader adds it.
- Newer epoch, from a leader: a recovery has superseded this node's log, which is archived (`LogSuperseded`).
- Another cluster's log, or data in a format that needs a newer release (`describe_unreadable_format`): dropped and
  listed in `problems`.
- A worker may only send follower responses, and not with a higher term, which would depose the leader.
"""

import time

import structlog
from msgspec import MsgspecError
from msgspec.msgpack import Decoder, encode

from swarmlet.cluster.raft.core.codec import InvalidRaftMessage, VersionedMessageCodec
from swarmlet.cluster.raft.core.durable import EntryKind
from swarmlet.cluster.raft.core.messages import (
    AppendEntries,
    FromFollower,
    FromLeader,
    Heartbeat,
    InstallSnapshot,
    Message,
)
from swarmlet.cluster.raft.storage import NO_LINEAGE, LineageRelation, LogLineage, RaftStorage
from swarmlet.cluster.store import detect_foreign_format
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.releases.versions import SNAPSHOT_FORMAT, TRANSACTION_FORMAT

PROBLEM_REPORT_S = 10.0
"""How long a dropped message stays in the status output."""
FOREIGN_SENDERS_MAX = 100
LEADER_CONTACT_TIMEOUT_S = 3.0

_LINEAGE = Decoder(LogLineage)

log = structlog.get_logger()


class LogSuperseded(SwarmletError):
    """The cluster was recovered from another node, which made this node's Raft log obsolete."""

    def __init__(self, own: LogLineage, newer: LogLineage) -> None:
        super().__init__(f"the log of epoch {own.epoch} was ended by a recovery, which began epoch {newer.epoch}")
        self.newer = newer


class RaftMessageFilter:
    """The decoder of incoming Raft messages, which drops those of other logs or unauthorized senders."""

    def __init__(self, storage: RaftStorage) -> None:
        self._storage = storage
        self._foreign_senders: dict[NodeId, float] = {}
        """The nodes that sent messages of another cluster's log, with the monotonic time of the last one."""
        self._last_leader_contact: tuple[NodeId, float] | None = None
        """The last node that sent a leader's message, and the monotonic time of that message."""
        self._last_format_problem: tuple[str, float] | None = None
        """The description of the last data in a format too new for this version, and its monotonic time."""
        self.dropped = 0
        """The number of messages that belonged to another log or had an unreadable format."""
        self.not_permitted = 0
        """The number of messages from workers that were not acceptable responses."""
        self.reload_lineage()

    def reload_lineage(self) -> None:
        """Reload from storage the identity of this node's Raft log, which incoming messages must match."""
        self._lineage = self._storage.lineage
        encoded = encode(self._lineage)
        # Every message starts with this envelope: one length byte, then the encoded identity of the log.
        self._envelope = bytes((len(encoded),)) + encoded
        self.wire = VersionedMessageCodec(envelope=self._envelope)

    def decode_message(self, sender: NodeId, body: bytes, is_new: bool) -> Message | None:
        """Decode a Raft message, or return None if it is a version notice or does not belong to this log.

        `is_new` means that this node has no log yet. Raises `LogSuperseded` and the errors of
        `VersionedMessageCodec.decode`.
        """
        if body.startswith(self._envelope):
            message = self.wire.decode(sender, body[len(self._envelope) :])
            if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
                self._last_leader_contact = (sender, time.monotonic())
            return self._drop_if_unreadable(message)

        # The message belongs to another log. If this node has no log yet, it takes on the identity of the leader's log.
        lineage, rest = _split_envelope(body)
        message = self.wire.decode(sender, rest)
        is_from_leader = isinstance(message, FromLeader)
        if is_new and self._lineage == NO_LINEAGE and is_from_leader:
            self._storage.adopt_lineage(lineage)
            self.reload_lineage()
            self._last_leader_contact = (sender, time.monotonic())  # a node without leader contact gets no tasks
            return self._drop_if_unreadable(message)

        match self._lineage.relation_of(lineage):
            case LineageRelation.NEWER if is_from_leader:
                raise LogSuperseded(self._lineage, lineage)
            case LineageRelation.FOREIGN if self._lineage != NO_LINEAGE:
                self._record_foreign_sender(sender, lineage)
        self.dropped += 1
        return None

    def decode_worker_response(self, sender: NodeId, body: bytes, term: int) -> Message | None:
        """Decode a worker's message, accepting only follower responses up to this node's `term`."""
        is_same_log = body.startswith(self._envelope)
        message = self.wire.decode(sender, body[len(self._envelope) :]) if is_same_log else None
        if isinstance(message, FromFollower) and message.term <= term:
            return message
        self.not_permitted += 1
        return None

    def recent_leader(self) -> NodeId | None:
        """Return the node that recently sent a leader's message, if any. Works while the core is suspended."""
        if self._last_leader_contact is None:
            return None
        leader, heard_at = self._last_leader_contact
        return None if time.monotonic() - heard_at > LEADER_CONTACT_TIMEOUT_S else leader

    def problems(self) -> list[str]:
        """Return one line for each recent sender of another cluster's log, and for an unreadable format."""
        since = time.monotonic() - PROBLEM_REPORT_S
        problems = []
        for node, heard_at in sorted(self._foreign_senders.items()):
            if heard_at > since:
                problems.append(
                    f"node {node} has the log of another cluster, or of another recovery of this one, and logs can't "
                    "be merged: move away the data directory of the node whose state should be discarded"
                )
        if self._last_format_problem is not None:
            problem, occurred_at = self._last_format_problem
            if occurred_at > since:
                problems.append(
                    f"{problem}, which this version can't read: replication is paused until this node is upgraded"
                )
        return problems

    def _drop_if_unreadable(self, message: Message | None) -> Message | None:
        """Return the message, or record a problem and return None if its data needs a newer release to read."""
        problem = describe_unreadable_format(message) if message is not None else None
        if problem is None:
            return message
        if self._last_format_problem is None:
            log.error("newer_format", problem=problem)
        self._last_format_problem = (problem, time.monotonic())
        self.dropped += 1
        return None

    def _record_foreign_sender(self, sender: NodeId, lineage: LogLineage) -> None:
        """Remember for the status output that a node has sent a message of another cluster's log."""
        if sender not in self._foreign_senders:
            log.error("foreign_log", node=sender, own=self._lineage, other=lineage)
        if sender in self._foreign_senders or len(self._foreign_senders) < FOREIGN_SENDERS_MAX:
            self._foreign_senders[sender] = time.monotonic()


def _split_envelope(body: bytes) -> tuple[LogLineage, bytes]:
    """Split a message into its lineage and body. Raises `InvalidRaftMessage`."""
    try:
        size = body[0]
        lineage = _LINEAGE.decode(body[1 : 1 + size])
    except (MsgspecError, UnicodeDecodeError, IndexError) as error:
        raise InvalidRaftMessage(f"it does not identify its log ({error})") from error
    return lineage, body[1 + size :]


def describe_unreadable_format(message: Message) -> str | None:
    """Describe the entry or snapshot in a message whose format this version can't read, if any."""
    match message:
        case AppendEntries(entries=entries):
            for entry in entries:
                if entry.kind is not EntryKind.NORMAL:
                    continue
                format_version = detect_foreign_format(entry.data, TRANSACTION_FORMAT)
                if format_version is not None:
                    return f"entry {entry.index} of the log has format {format_version}"
        case InstallSnapshot(offset=0, data=data):
            format_version = detect_foreign_format(data, SNAPSHOT_FORMAT)
            if format_version is not None:
                return f"the snapshot at entry {message.last_index} has format {format_version}"
    return None
