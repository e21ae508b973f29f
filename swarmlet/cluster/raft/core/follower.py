"""The Raft follower role, which accepts the leader's entries and detects the loss of the leader.

Rules (§5.3):

- Entries are accepted only if the log matches the leader's at the preceding index. A conflicting tail is truncated
  first. Committed entries are never truncated.
- An acknowledgement is sent once the entries are on disk. A rejection is sent at once, with the highest index at which
  the logs could match, so that the leader needs only one round trip per conflicting term.
- A server that may not campaign (a learner, a non-member, or a server with a stalled disk) follows any leader and never
  starts an election.
"""

from swarmlet.cluster.raft.core import messages
from swarmlet.cluster.raft.core.durable import Snapshot
from swarmlet.cluster.raft.core.events import Role
from swarmlet.cluster.raft.core.server import RaftState, StartElection, Transition
from swarmlet.model.chunked_bytes import combine_chunks
from swarmlet.model.ids import NodeId


class SnapshotAssembler:
    """Reassembles a Raft snapshot from its chunks, resuming after interruptions (§7).

    An instance is tied to one sender, because two servers' snapshots of the same index may differ in their bytes.
    """

    def __init__(self, leader: NodeId, chunk: messages.InstallSnapshot, bytes_max: int) -> None:
        self._key = (leader, chunk.last_index, chunk.last_term)
        self._bytes_max = bytes_max
        self._chunks: list[bytes] = []
        self.next_offset = 0

    def matches_chunk(self, leader: NodeId, chunk: messages.InstallSnapshot) -> bool:
        """Return whether a chunk is part of the snapshot being assembled."""
        return self._key == (leader, chunk.last_index, chunk.last_term)

    def add_chunk(self, chunk: messages.InstallSnapshot) -> Snapshot | None:
        """Add a chunk, and return the snapshot if it is now complete.

        A chunk that is out of order or exceeds the size limit is ignored. The caller then reports `next_offset`.
        """
        if chunk.offset != self.next_offset or self.next_offset + len(chunk.data) > self._bytes_max:
            return None
        self._chunks.append(chunk.data)
        self.next_offset += len(chunk.data)
        if not chunk.done:
            return None
        return Snapshot(chunk.last_index, chunk.last_term, chunk.membership, combine_chunks(self._chunks))


class Follower:
    """The Raft role of a server that replicates the leader's log, as a voter or a learner."""

    role = Role.FOLLOWER

    def __init__(self, server: RaftState, leader_id: NodeId | None) -> None:
        self._server = server
        self._assembler: SnapshotAssembler | None = None
        if leader_id is None:
            server.leader_id = None
        else:
            server.record_leader_contact(leader_id)

    @property
    def next_tick_at(self) -> float:
        """The election deadline, by which the next tick is due."""
        return self._server.election_deadline

    def tick(self) -> Transition | None:
        """Start a pre-vote if the election timeout has expired and this server may campaign."""
        server = self._server
        if server.now < server.election_deadline:
            return None
        if server.may_campaign:
            return StartElection(pre_vote=True)
        # This server may not campaign, so it only forgets the silent leader. A learner waits longer before that,
        # because learners get heartbeats less often.
        learner_timeout_s = server.settings.learner_leader_timeout_s * server.election_timeout_scale
        if server.is_possible_voter or server.time_since_leader_contact_s >= learner_timeout_s:
            server.leader_id = None
        server.restart_election_timer()
        return None

    def receive(self, sender: NodeId, message: messages.Message) -> Transition | None:
        """Handle a message from the leader of the current term."""
        server = self._server
        match message:
            case messages.AppendEntries():
                server.record_leader_contact(sender)
                self._append(sender, message)
            case messages.Heartbeat(term, round_number, commit_index):
                # This needs no consistency check, because the leader caps the index at this log's match index.
                server.record_leader_contact(sender)
                self._commit(commit_index)
                server.outbox.send(sender, messages.HeartbeatResponse(term, round_number))
            case messages.CommitAdvanced(commit_index=commit_index):
                server.record_leader_contact(sender)
                self._commit(commit_index)
            case messages.InstallSnapshot():
                server.record_leader_contact(sender)
                self._take_chunk(sender, message)
            case messages.TimeoutNow() if server.may_campaign:
                return StartElection(pre_vote=False, by_transfer=True)
        return None

    def finish_step(self) -> Transition | None:
        """Do nothing, because a Raft follower has no deferred work after handling an event."""
        return None

    def _append(self, leader: NodeId, append: messages.AppendEntries) -> None:
        """Append the leader's entries and acknowledge them, or reject them if the logs do not match before them."""
        server = self._server
        log = self._server.log
        # Skip the entries up to the commit index: they are known to match, and may already be compacted here. The
        # consistency check is needed only if the append starts at or after that index.
        committed_count = max(0, server.commit_index - append.prev_index)
        entries = append.entries[committed_count:]
        skipped_count = min(committed_count, len(append.entries))
        prev_index = append.prev_index + skipped_count  # the index just before the remaining entries
        if committed_count == 0 and log.term_at(prev_index) != append.prev_term:
            self._reject(leader, append)
            return
        for position, entry in enumerate(entries):
            # Truncate only at a conflict: a delayed append must not remove later, acknowledged entries.
            if log.term_at(entry.index) != entry.term:
                if entry.index <= log.last_index:
                    server.truncate(entry.index)
                server.append(entries[position:])
                break
        match_index = max(prev_index + len(entries), server.commit_index)
        # Entries beyond this append are unverified, and may be from an earlier leader.
        self._commit(min(append.commit_index, match_index))
        # Wait even if nothing was appended now: a repeated append may cover entries that are still being written.
        server.outbox.send_when_persisted(leader, messages.AppendAccepted(server.term, match_index))

    def _reject(self, leader: NodeId, append: messages.AppendEntries) -> None:
        """Reject an append, with a hint of the last index at which the two logs could still match."""
        server = self._server
        log = self._server.log
        hint_index = log.last_index_with_term_at_most(append.prev_index, append.prev_term)
        if hint_index is None:
            hint_index = server.commit_index  # every leader's log contains the commit index
        hint_term = log.term_at(hint_index)
        assert hint_term is not None, "the hint is a position of this log"
        self._server.outbox.send(
            leader, messages.AppendRejected(self._server.term, append.prev_index, hint_index, hint_term)
        )

    def _commit(self, index: int) -> None:
        # Cap the index: if this server's disk has lost entries, the leader believes this log to be longer than it is.
        self._server.advance_commit_index(min(index, self._server.log.last_index))

    def _take_chunk(self, leader: NodeId, chunk: messages.InstallSnapshot) -> None:
        """Add a chunk of the leader's snapshot, and install the snapshot once it is complete."""
        server = self._server
        if chunk.last_index <= server.commit_index:
            self._assembler = None
            server.outbox.send_when_persisted(leader, messages.AppendAccepted(server.term, server.commit_index))
            return
        if server.log.term_at(chunk.last_index) == chunk.last_term:
            # The log already contains everything that the snapshot covers (§7).
            self._assembler = None
            server.advance_commit_index(chunk.last_index)
            server.outbox.send_when_persisted(leader, messages.AppendAccepted(server.term, chunk.last_index))
            return
        if self._assembler is None or not self._assembler.matches_chunk(leader, chunk):
            self._assembler = SnapshotAssembler(leader, chunk, server.settings.snapshot_bytes_max)
        snapshot = self._assembler.add_chunk(chunk)
        if snapshot is None:
            server.outbox.send(
                leader, messages.SnapshotChunkAccepted(server.term, chunk.last_index, self._assembler.next_offset)
            )
            return
        self._assembler = None
        server.install_snapshot(snapshot)
        server.outbox.send_when_persisted(leader, messages.AppendAccepted(server.term, snapshot.last_index))
