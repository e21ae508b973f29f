"""The Raft leader role.

Rules:

- A term starts with a no-op entry, whose commit also commits all earlier entries. Until then the leader serves no reads
  and changes no membership (§8; Ongaro 2015, the fix for single-server changes).
- An entry of the current term is committed once a quorum has it on disk, where the leader's disk counts like any other.
  Entries of earlier terms are committed only indirectly (§5.4.2).
- The leader leaves a committed joint configuration immediately, regardless of who started the change (§6).
- Voters get every heartbeat. If there are many learners, they get heartbeats in rotation. Reads never involve learners.
- The leader steps down if no quorum responds for the minimum election timeout, if its disk stalls, or once a membership
  in which it does not vote is committed.
"""

from collections.abc import Mapping
from math import ceil

from msgspec import Struct

from swarmlet.cluster.raft.core import messages
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership, encode_membership
from swarmlet.cluster.raft.core.events import (
    FollowerUnresponsive,
    ProposalAccepted,
    RejectionReason,
    RequestRefused,
    Role,
)
from swarmlet.cluster.raft.core.log import entry_size_bytes
from swarmlet.cluster.raft.core.membership import apply_membership_change, committed_index
from swarmlet.cluster.raft.core.replication import FollowerProgress, LogReplicator, PeerProgress
from swarmlet.cluster.raft.core.rounds import HeartbeatRounds, PendingReads
from swarmlet.cluster.raft.core.server import RaftState, StepDown, Transition
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import MembershipChange


class LeadershipTransfer(Struct):
    """A Raft leadership transfer in progress (thesis §3.10).

    The leader rejects proposals, waits until the successor has the whole log, and then sends it `TimeoutNow`. If it is
    still the leader after the maximum election timeout, it resumes normal operation.
    """

    successor: NodeId
    deadline: float
    is_timeout_sent: bool = False

    def send_timeout_now_if_ready(self, server: RaftState, replication: LogReplicator) -> None:
        """Send `TimeoutNow` to the successor, once, as soon as it has the whole log."""
        progress = replication.get(self.successor)
        if not self.is_timeout_sent and progress is not None and progress.match_index == server.log.last_index:
            self.is_timeout_sent = True
            server.outbox.send(self.successor, messages.TimeoutNow(server.term))


class Leader:
    """The Raft role of a server that accepts proposals and replicates its log to the other members."""

    role = Role.LEADER

    def __init__(self, server: RaftState) -> None:
        self._server = server
        server.leader_id = server.node_id
        self._replication = LogReplicator(server)
        self._rounds = HeartbeatRounds(server)
        self._reads = PendingReads()
        self._transfer: LeadershipTransfer | None = None
        self._heartbeat_at = server.now
        self._heartbeat_count = 0
        self._unresponsive_followers: set[NodeId] = set()
        self._uncommitted_bytes = 0
        self._term_start_index = self._append(EntryKind.NOOP, b"")

    # Events

    @property
    def next_tick_at(self) -> float:
        """The time of the next heartbeat, by which the next tick is due."""
        return self._heartbeat_at

    def tick(self) -> Transition | None:
        """Send heartbeats when due, and step down if the quorum is lost or the disk has stalled."""
        server = self._server
        quorum_timeout_s = server.settings.election_timeout_min_s * server.election_timeout_scale
        if self._rounds.time_without_quorum_s() >= quorum_timeout_s:
            return StepDown(server.term, None)
        if server.disk_is_stalled:
            return self.step_down_to_successor()
        if self._transfer is not None and server.now >= self._transfer.deadline:
            self._transfer = None
        if server.now >= self._heartbeat_at:
            self._send_heartbeats()
        return None

    def receive(self, sender: NodeId, message: messages.Message) -> Transition | None:
        """Handle a follower's response from the current term. Responses from former members are ignored."""
        progress = self._replication.get(sender)
        if progress is None:
            return None
        match message:
            case messages.AppendAccepted():
                self._replication.handle_append_accepted(sender, message)
            case messages.AppendRejected():
                self._replication.handle_append_rejected(sender, message)
            case messages.HeartbeatResponse(round=round_number):
                self._rounds.record_ack(sender, round_number)
                self._replication.handle_heartbeat_response(sender)
            case messages.SnapshotChunkAccepted():
                self._replication.handle_chunk_accepted(sender, message)
            case _:
                return None
        progress.active_at = self._server.now
        return None

    def propose(self, request: int, data: bytes) -> None:
        """Append a command to the log, or reject it during a transfer, under overload or if it is too large."""
        if reason := self._proposal_rejection(data):
            self._refuse(request, reason)
        else:
            self._accept(request, self._append(EntryKind.NORMAL, data))

    def propose_membership(self, request: int, change: MembershipChange) -> None:
        """Append a membership change to the log, or reject it if it is not safe now."""
        if reason := self._change_refusal(change):
            self._refuse(request, reason)
        else:
            self._accept(request, self._append_membership(apply_membership_change(self._server.membership, change)))

    def read(self, request: int) -> None:
        """Queue a linearizable read, or reject it if too many are waiting."""
        if len(self._reads) >= self._server.settings.reads_waiting_max:
            self._refuse(request, RejectionReason.OVERLOADED)
        else:
            self._reads.add(request)

    def transfer_leadership(self, target: NodeId | None) -> None:
        """Start a leadership transfer to `target`, or to the active voter with the longest log."""
        server = self._server
        successor = target or self._best_successor()
        if successor is None or successor == server.node_id or successor not in server.membership.voters:
            return
        timeout_s = server.settings.election_timeout_max_s * server.election_timeout_scale
        self._transfer = LeadershipTransfer(successor, server.now + timeout_s)

    def finish_step(self) -> Transition | None:
        """End a step: advance the commit index, release reads, and send pending entries to followers."""
        server = self._server
        self._commit()
        self._leave_joint()
        # A leader that was removed or demoted keeps leading until that change is committed.
        is_membership_committed = server.commit_index >= server.memberships.latest_index
        if is_membership_committed and not server.membership.is_voter(server.node_id):
            self._replication.send_pending_updates()
            return self.step_down_to_successor()
        self._serve_reads()
        if self._transfer is not None:
            self._transfer.send_timeout_now_if_ready(server, self._replication)
        self._replication.send_pending_updates()
        return None

    def reject_pending_reads(self) -> None:
        """Reject all pending reads after losing leadership, so that clients retry with the next leader."""
        for request in self._reads.pop_all():
            self._refuse(request, RejectionReason.NOT_LEADER)

    def replication_progress(self) -> Mapping[NodeId, PeerProgress]:
        """Return the replication progress of every other current member."""
        server = self._server
        active_since = server.now - server.settings.election_timeout_max_s * server.election_timeout_scale
        return {
            node: PeerProgress(progress.match_index, progress.active_at >= active_since)
            for node, progress in self._replication
            if progress.leaving_at is None
        }

    # The log

    def _append(self, kind: EntryKind, data: bytes) -> int:
        server = self._server
        entry = Entry(server.log.last_index + 1, server.term, kind, data)
        server.append((entry,))
        self._uncommitted_bytes += entry_size_bytes(entry)
        self._replication.mark_all_followers_pending()
        return entry.index

    def _append_membership(self, membership: Membership) -> int:
        index = self._append(EntryKind.MEMBERSHIP, encode_membership(membership))
        self._replication.sync_with_membership()
        return index

    def _commit(self) -> None:
        """Advance the commit index (§5.3, §5.4.2). This term's entries start at `_term_start_index`."""
        server = self._server
        if server.commit_index == server.log.last_index:
            return
        self._replication.acked[server.node_id] = server.log.persisted_index
        previous_commit_index = server.commit_index
        index = min(committed_index(server.membership, self._replication.acked), server.log.last_index)
        # An entry of an earlier term can be overwritten even after a majority has stored it (figure 8).
        if index < self._term_start_index:
            return
        has_advanced = server.advance_commit_index(index)
        if not has_advanced:
            return
        # `_uncommitted_bytes` counts only this term's entries.
        first_counted_index = max(previous_commit_index + 1, self._term_start_index)
        self._uncommitted_bytes -= sum(map(entry_size_bytes, server.log.slice(first_counted_index, index)))
        self._replication.mark_all_followers_pending()

    # Proposals

    def _accept(self, request: int, index: int) -> None:
        self._server.outbox.queue_notification(ProposalAccepted(request, index, self._server.term))

    def _refuse(self, request: int, reason: RejectionReason) -> None:
        self._server.outbox.queue_notification(RequestRefused(request, reason, self._server.leader_id))

    def _proposal_rejection(self, data: bytes) -> RejectionReason | None:
        settings = self._server.settings
        if self._transfer is not None:
            return RejectionReason.TRANSFERRING
        if len(data) > settings.entry_bytes_max:
            return RejectionReason.TOO_LARGE
        # With nothing uncommitted, an entry is accepted even if it exceeds the limit by itself.
        if self._uncommitted_bytes > 0 and self._uncommitted_bytes + len(data) > settings.uncommitted_bytes_max:
            return RejectionReason.OVERLOADED
        return None

    def _change_refusal(self, change: MembershipChange) -> RejectionReason | None:
        """Return why a membership change is not safe now, or None if it may be appended."""
        server = self._server
        membership = server.membership
        if self._transfer is not None:
            return RejectionReason.TRANSFERRING
        if server.commit_index < self._term_start_index:
            return RejectionReason.TERM_TOO_YOUNG
        if membership.is_joint or server.commit_index < server.memberships.latest_index:
            return RejectionReason.CHANGE_IN_PROGRESS
        after = apply_membership_change(membership, change)
        if after == membership:
            return RejectionReason.NO_CHANGE
        if not after.voters:
            return RejectionReason.LAST_VOTER
        added = after.voters - membership.voters
        if not added.issubset(membership.learners):  # only a learner can be promoted
            return RejectionReason.NOT_A_MEMBER
        if not all(map(self._has_caught_up, added)):
            return RejectionReason.LEARNER_BEHIND
        return None

    def _leave_joint(self) -> None:
        """Leave a committed joint configuration, except during a transfer, which needs the log to stop growing."""
        server = self._server
        # Like every membership change, this needs the previous one and this term's first entry to be committed.
        may_change = server.commit_index >= max(self._term_start_index, server.memberships.latest_index)
        if server.membership.is_joint and may_change and self._transfer is None:
            self._append_membership(Membership(server.membership.voters, server.membership.learners))

    def _has_caught_up(self, node: NodeId) -> bool:
        """Return whether a learner is responsive and close enough to the end of the log to become a voter."""
        progress = self.replication_progress().get(node)
        if progress is None or not progress.recently_active:
            return False
        required_index = self._server.log.last_index - self._server.settings.promotion_lag_max
        has_acknowledged_entries = progress.match_index > 0  # in a short log, `required_index` is 0 or less
        return has_acknowledged_entries and progress.match_index >= required_index

    # Reads and heartbeats

    def _serve_reads(self) -> None:
        """Release the reads whose heartbeat round a quorum has confirmed, and start a round for new reads."""
        server = self._server
        if not len(self._reads):
            return
        # Check again after starting a round, because a sole voter confirms its round at once.
        while True:
            for ready in self._reads.take_ready(self._rounds.last_confirmed_round(), server.commit_index):
                server.outbox.queue_notification(ready)
            if not self._reads.needs_heartbeat_round:
                return
            self._begin_round(self._voters())

    def _send_heartbeats(self) -> None:
        """Send a heartbeat round to all voters and to the next group of learners."""
        server = self._server
        self._heartbeat_at = server.now + server.settings.heartbeat_interval_s
        self._replication.drop_removed_members()
        # Learners are split into groups that get heartbeats in turn. Recently removed members count as learners.
        learners = [(node, progress) for node, progress in self._replication if not server.membership.is_voter(node)]
        group_count = min(
            server.settings.learner_heartbeat_groups_max, ceil(len(learners) / server.settings.learners_a_turn)
        )
        self._heartbeat_count += 1
        receivers = self._voters()
        if learners:
            group_number = self._heartbeat_count % group_count
            receivers.update(learners[group_number::group_count])
        self._report_unresponsive_follower(receivers)
        self._begin_round(receivers)

    def _voters(self) -> dict[NodeId, FollowerProgress]:
        return {node: progress for node, progress in self._replication if self._server.membership.is_voter(node)}

    def _report_unresponsive_follower(self, receivers: Mapping[NodeId, FollowerProgress]) -> None:
        """Report a follower that missed its last heartbeat. If several did, the fault may be local."""
        silent = {node for node, progress in receivers.items() if progress.active_at < progress.heartbeat_sent_at}
        newly_silent = silent - self._unresponsive_followers
        if len(newly_silent) == 1:
            self._server.outbox.queue_notification(FollowerUnresponsive(*newly_silent))
        # Followers that get no heartbeat in this round keep their earlier status.
        unresponsive_non_receivers = self._unresponsive_followers - receivers.keys()
        self._unresponsive_followers = unresponsive_non_receivers | silent
        for progress in receivers.values():
            progress.heartbeat_sent_at = self._server.now

    def _begin_round(self, receivers: Mapping[NodeId, FollowerProgress]) -> None:
        """Send a numbered heartbeat to `receivers`. A quorum of responses confirms the reads queued so far."""
        server = self._server
        round_number = self._rounds.begin_round()
        # Until its no-op is committed, this leader's commit index may be behind its predecessor's.
        self._reads.assign_to_round(round_number, max(server.commit_index, self._term_start_index))
        for node, progress in receivers.items():
            # Beyond its match index, the follower may hold other entries, which it would commit unchecked.
            commit_index = min(server.commit_index, progress.match_index)
            progress.commit_sent = max(progress.commit_sent, commit_index)
            server.outbox.send(node, messages.Heartbeat(server.term, round_number, commit_index))

    def step_down_to_successor(self) -> Transition:
        """Step down, sending `TimeoutNow` to the best successor to avoid waiting for an election timeout."""
        successor = self._best_successor()
        if successor is not None:
            self._server.outbox.send(successor, messages.TimeoutNow(self._server.term))
        return StepDown(self._server.term, None)

    def _best_successor(self) -> NodeId | None:
        """Return the active voter with the longest log, excluding outgoing voters, which would step down too."""
        voters = self._server.membership.voters
        candidates = [
            (progress.match_index, node)
            for node, progress in self.replication_progress().items()
            if progress.recently_active and node in voters
        ]
        _match_index, successor = max(candidates, default=(0, None))
        return successor
