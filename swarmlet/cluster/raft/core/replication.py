"""Replicate the leader's log to each follower at that follower's own pace.

Rules:

- Followers are independent. Each has its own position, window and state (`FollowerProgress`).
- Appends are sent at the end of a step, so that a step's entries are batched.
- A heartbeat response from a lagging follower restarts replication, which detects and resends lost messages.
- If a follower reports less than it acknowledged (its disk lost the log's tail), the leader accepts that.
"""

from collections import deque
from collections.abc import Iterator
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.cluster.raft.core import messages
from swarmlet.cluster.raft.core.durable import Snapshot
from swarmlet.cluster.raft.core.server import RaftState
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.model.ids import NodeId

SNAPSHOT_BACKOFF_MAX = 16


class PeerProgress(Struct, frozen=True):
    """A summary of one follower's replication state, for cluster management and status."""

    match_index: int
    """The highest log index that the peer has persisted."""
    recently_active: bool
    """Whether the peer responded within the maximum election timeout."""


class ReplicationMode(Enum):
    """How the leader currently replicates to a follower: probing, pipelining or sending a snapshot."""

    PROBE = auto()
    REPLICATE = auto()
    SNAPSHOT = auto()


class SnapshotTransfer(Struct):
    """The state of a chunked snapshot transfer to one follower."""

    snapshot: Snapshot
    offset: int
    sent_at: float
    backoff: int = 1
    """Multiplies the time until a chunk is resent. It doubles with each resend, or resends could clog a slow link."""


class _InFlight(NamedTuple):
    last_index: int
    size_bytes: int


class FollowerProgress(Struct):
    """The leader's view of one follower's log, and its flow control state.

    - PROBE: the match point is unknown. One append is sent at a time, and a rejection moves `next_index` back.
    - REPLICATE: the logs match. Appends are pipelined up to the in-flight limits.
    - SNAPSHOT: the entries that the follower needs are compacted. A snapshot is sent one chunk at a time.

    Source: thesis §10.2.1 (pipelining). The states are those of etcd-io/raft's `tracker` package.
    """

    next_index: int
    """The index of the next entry to send."""
    active_at: float
    """When the follower last responded, or when this leader first sent to it."""
    heartbeat_sent_at: float = -inf
    """When the last periodic heartbeat was sent to the follower."""
    match_index: int = 0
    sending: ReplicationMode = ReplicationMode.PROBE
    waiting: bool = False
    """In PROBE state, whether an append is in flight. An append or heartbeat response clears it."""
    commit_sent: int = 0
    """The highest commit index sent to the follower."""
    transfer: SnapshotTransfer | None = None
    leaving_at: float | None = None
    """When to stop replicating to a removed member. None for current members."""
    _in_flight: deque[_InFlight] = field(default_factory=deque)
    _in_flight_bytes: int = 0

    def can_send_append(self, settings: RaftSettings) -> bool:
        """Return whether flow control allows sending another append now."""
        match self.sending:
            case ReplicationMode.PROBE:
                return not self.waiting
            case ReplicationMode.REPLICATE:
                return (
                    len(self._in_flight) < settings.inflight_appends_max
                    and self._in_flight_bytes < settings.inflight_bytes_max
                )
            case ReplicationMode.SNAPSHOT:
                return False

    def record_append_sent(self, last_index: int, size_bytes: int) -> None:
        """Record that an append ending at `last_index` was sent."""
        if self.sending is ReplicationMode.PROBE:
            self.waiting = True
            return
        self.next_index = last_index + 1
        self._in_flight.append(_InFlight(last_index, size_bytes))
        self._in_flight_bytes += size_bytes

    def record_append_accepted(self, match_index: int) -> bool:
        """Record an append acknowledgement, and return whether the match index advanced."""
        advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        while self._in_flight and self._in_flight[0].last_index <= self.match_index:
            self._in_flight_bytes -= self._in_flight.popleft().size_bytes
        # The match point is now known, so pipelining (REPLICATE) can begin. The exceptions are an outdated response,
        # and a follower that still needs the snapshot that it is being sent.
        is_outdated = match_index < self.match_index
        if self.sending is not ReplicationMode.REPLICATE and not is_outdated and not self._needs_snapshot:
            self._enter(ReplicationMode.REPLICATE)
        self.next_index = max(self.next_index, self.match_index + 1)
        return advanced

    def probe_from(self, next_index: int) -> None:
        """Switch to probing for the match point, starting at `next_index`."""
        self._enter(ReplicationMode.PROBE)
        self.next_index = next_index

    def begin_snapshot_transfer(self, snapshot: Snapshot, now: float) -> None:
        """Switch to sending a snapshot, starting at its first byte."""
        self._enter(ReplicationMode.SNAPSHOT)
        self.transfer = SnapshotTransfer(snapshot, 0, now)

    @property
    def _needs_snapshot(self) -> bool:
        return self.transfer is not None and self.match_index < self.transfer.snapshot.last_index

    def _enter(self, mode: ReplicationMode) -> None:
        self.sending = mode
        self.waiting = False
        self.transfer = None
        self._in_flight.clear()
        self._in_flight_bytes = 0
        if mode is ReplicationMode.REPLICATE:
            self.next_index = self.match_index + 1


class LogReplicator:
    """Tracks every follower's progress for the leader and sends it entries or snapshots."""

    def __init__(self, server: RaftState) -> None:
        self._server = server
        self._followers: dict[NodeId, FollowerProgress] = {}
        self._pending: set[NodeId] = set()
        """Followers that may need a message at the end of this step."""
        self.acked: dict[NodeId, int] = {}
        """Each member's highest persisted index, for quorum calculation. Members with none are omitted."""
        self.sync_with_membership()

    def __iter__(self) -> Iterator[tuple[NodeId, FollowerProgress]]:
        return iter(self._followers.items())

    def get(self, node: NodeId) -> FollowerProgress | None:
        """Return a follower's progress, or None if the node is not tracked."""
        return self._followers.get(node)

    def sync_with_membership(self) -> None:
        """Start tracking new members, and keep removed ones briefly so they learn of their removal."""
        server = self._server
        members = server.membership.members - {server.node_id}
        for new in sorted(members - self._followers.keys()):
            self._followers[new] = FollowerProgress(next_index=server.log.last_index + 1, active_at=server.now)
            self._pending.add(new)
        for node, progress in self._followers.items():
            if node in members:
                progress.leaving_at = None
            elif progress.leaving_at is None:
                progress.leaving_at = server.now + server.settings.farewell_s

    def drop_removed_members(self) -> None:
        """Stop tracking removed members that have timed out or were sent the commit of their removal."""
        removal_index = self._server.memberships.latest_index
        now = self._server.now
        for node, progress in list(self._followers.items()):
            if progress.leaving_at is None:
                continue  # a current member
            if now >= progress.leaving_at or progress.commit_sent >= removal_index:
                del self._followers[node]
                self.acked.pop(node, None)
                self._pending.discard(node)

    def mark_all_followers_pending(self) -> None:
        """Mark all followers as needing an update at the end of this step."""
        self._pending.update(self._followers)

    # Responses

    def handle_append_accepted(self, node: NodeId, response: messages.AppendAccepted) -> None:
        """Advance a follower's match index after it accepted an append."""
        progress = self._followers[node]
        if progress.record_append_accepted(min(response.match_index, self._server.log.last_index)):
            self.acked[node] = progress.match_index
        self._pending.add(node)

    def handle_append_rejected(self, node: NodeId, response: messages.AppendRejected) -> None:
        """Move a follower's next index back after it rejected an append. Stale rejections are ignored."""
        progress = self._followers[node]
        log = self._server.log
        self._pending.add(node)
        rejects_unacknowledged_append = response.prev_index > progress.match_index
        rejects_latest_probe = response.prev_index == progress.next_index - 1
        if progress.sending is ReplicationMode.REPLICATE and rejects_unacknowledged_append:
            progress.probe_from(progress.match_index + 1)
        elif progress.sending is ReplicationMode.PROBE and rejects_latest_probe:
            # Use the follower's hint to skip the entries that cannot match, instead of going back one by one.
            hint = log.last_index_with_term_at_most(response.hint_index, response.hint_term)
            if hint is None:
                hint = log.base_index - 1  # the logs can match only in the compacted part, which leads to a snapshot
            match_bound = min(response.prev_index - 1, hint)  # the highest index at which the logs may still match
            if response.prev_index == progress.match_index:
                # The follower rejects a position that it had acknowledged, so its disk has lost the tail.
                progress.match_index = max(match_bound, 0)
                self.acked[node] = progress.match_index
            progress.probe_from(max(progress.match_index, match_bound) + 1)

    def handle_heartbeat_response(self, node: NodeId) -> None:
        """Resume replication to a follower that acknowledged a heartbeat, retrying lost messages."""
        progress = self._followers[node]
        server = self._server
        if (transfer := progress.transfer) is not None:
            if server.now - transfer.sent_at >= server.settings.snapshot_retry_s * transfer.backoff:
                transfer.backoff = min(2 * transfer.backoff, SNAPSHOT_BACKOFF_MAX)
                self._send_chunk(node, transfer)
            return
        progress.waiting = False
        self._pending.add(node)
        # If the follower lags and no further append will be sent, an empty one reveals whether earlier ones were lost.
        can_send_more = progress.next_index <= server.log.last_index and progress.can_send_append(server.settings)
        if progress.match_index < server.log.last_index and not can_send_more:
            self._send_empty_append(node, progress)

    def handle_chunk_accepted(self, node: NodeId, response: messages.SnapshotChunkAccepted) -> None:
        """Send the snapshot chunk that a follower expects next."""
        transfer = self._followers[node].transfer
        if transfer is None or transfer.snapshot.last_index != response.last_index:
            return
        # A duplicate response must not send the chunk in flight again, or every later chunk would be doubled.
        if response.next_offset != transfer.offset and response.next_offset <= len(transfer.snapshot.data):
            transfer.offset = response.next_offset
            self._send_chunk(node, transfer)

    # Sending

    def send_pending_updates(self) -> None:
        """Send new entries, snapshots and commit indices to the followers marked for an update."""
        for node in sorted(self._pending):
            self._send_updates(node, self._followers[node])
        self._pending.clear()

    def _send_updates(self, node: NodeId, progress: FollowerProgress) -> None:
        server = self._server
        while progress.next_index <= server.log.last_index and progress.can_send_append(server.settings):
            if not self._send_append(node, progress):  # the entries are compacted
                self._begin_snapshot(node, progress)
        if progress.sending is ReplicationMode.PROBE and not progress.waiting and progress.match_index == 0:
            # There is nothing to send yet, but the match point must still be found.
            self._send_empty_append(node, progress)
        self._send_commit_index(node, progress)

    def _send_append(self, node: NodeId, progress: FollowerProgress) -> bool:
        """Send the next batch of entries. Returns False if they are compacted."""
        server = self._server
        log = self._server.log
        prev_index = progress.next_index - 1
        prev_term = log.term_at(prev_index)
        if prev_term is None:
            return False
        entries, size = log.read_batch(
            progress.next_index, server.settings.append_bytes_max, server.settings.append_entries_max
        )
        server.outbox.send(
            node, messages.AppendEntries(server.term, prev_index, prev_term, server.commit_index, entries)
        )
        last_index = prev_index + len(entries)
        progress.commit_sent = max(progress.commit_sent, min(server.commit_index, last_index))
        progress.record_append_sent(last_index, size)
        return True

    def _send_empty_append(self, node: NodeId, progress: FollowerProgress) -> None:
        """Send an empty append, which the follower rejects if any earlier append was lost."""
        server = self._server
        prev_index = progress.next_index - 1
        prev_term = server.log.term_at(prev_index)
        if prev_term is None:
            self._begin_snapshot(node, progress)
            return
        server.outbox.send(node, messages.AppendEntries(server.term, prev_index, prev_term, server.commit_index, ()))
        # While probing, only one append may be in flight.
        progress.waiting = progress.sending is ReplicationMode.PROBE

    def _send_commit_index(self, node: NodeId, progress: FollowerProgress) -> None:
        server = self._server
        # Beyond its match index, the follower may hold other entries, which it must not commit.
        commit_index = min(server.commit_index, progress.match_index)
        if commit_index > progress.commit_sent:
            progress.commit_sent = commit_index
            server.outbox.send(node, messages.CommitAdvanced(server.term, commit_index))

    # Snapshots

    def _begin_snapshot(self, node: NodeId, progress: FollowerProgress) -> None:
        snapshot = self._server.log.snapshot
        assert snapshot is not None, "a log that has lost its beginning has a snapshot"
        progress.begin_snapshot_transfer(snapshot, self._server.now)
        assert progress.transfer is not None
        self._send_chunk(node, progress.transfer)

    def _send_chunk(self, node: NodeId, transfer: SnapshotTransfer) -> None:
        server = self._server
        snapshot = transfer.snapshot
        end = transfer.offset + server.settings.snapshot_chunk_bytes
        transfer.sent_at = server.now
        chunk = messages.InstallSnapshot(
            server.term,
            snapshot.last_index,
            snapshot.last_term,
            snapshot.membership,
            transfer.offset,
            snapshot.data[transfer.offset : end],
            done=end >= len(snapshot.data),
        )
        server.outbox.send(node, chunk)
