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
from swarmlet.cluster.raft.core.events import FollowerSilent, ProposalAccepted, ReadReady, Refusal, RequestRefused, Role
from swarmlet.cluster.raft.core.log import size_bytes
from swarmlet.cluster.raft.core.membership import changed, committed_index
from swarmlet.cluster.raft.core.replication import PeerProgress, Progress, Replication
from swarmlet.cluster.raft.core.rounds import HeartbeatRounds, PendingReads
from swarmlet.cluster.raft.core.server import Server, StepDown, Transition
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import MembershipChange


class Handover(Struct):
    """A Raft leadership transfer in progress (thesis §3.10).

    The leader rejects proposals, waits until the successor has the whole log, and then sends it `TimeoutNow`. If it is
    still the leader after the maximum election timeout, it resumes normal operation.
    """

    successor: NodeId
    deadline: float
    told: bool = False

    def advance(self, server: Server, replication: Replication) -> None:
        """Send `TimeoutNow` to the successor, once, as soon as it has the whole log."""
        progress = replication.get(self.successor)
        if not self.told and progress is not None and progress.match_index == server.log.last_index:
            self.told = True
            server.outbox.send(self.successor, messages.TimeoutNow(server.term))


class Leader:
    """The Raft role of a server that accepts proposals and replicates its log to the other members."""

    role = Role.LEADER

    def __init__(self, server: Server) -> None:
        self._server = server
        server.leader_id = server.node_id
        self._replication = Replication(server)
        self._rounds = HeartbeatRounds(server)
        self._reads = PendingReads()
        self._handover: Handover | None = None
        self._heartbeat_at = server.now
        self._beats = 0
        self._silent: set[NodeId] = set()
        self._uncommitted_bytes = 0
        self._term_start_index = self._append(EntryKind.NOOP, b"")

    # Events

    @property
    def due_at(self) -> float:
        """The time of the next heartbeat, by which the next tick is due."""
        return self._heartbeat_at

    def tick(self) -> Transition | None:
        """Send heartbeats when due, and step down if the quorum is lost or the disk has stalled."""
        server = self._server
        if self._rounds.unanswered_s() >= server.settings.election_timeout_min_s * server.scale:
            return StepDown(server.term, None)
        if server.disk_is_stalled:
            return self.abdicate()
        if self._handover is not None and server.now >= self._handover.deadline:
            self._handover = None
        if server.now >= self._heartbeat_at:
            self._beat()
        return None

    def receive(self, sender: NodeId, message: messages.Message) -> Transition | None:
        """Handle a follower's response from the current term. Responses from former members are ignored."""
        progress = self._replication.get(sender)
        if progress is None:
            return None
        match message:
            case messages.AppendAccepted():
                self._replication.take_accepted(sender, message)
            case messages.AppendRejected():
                self._replication.take_rejected(sender, message)
            case messages.HeartbeatAnswer(round=round_number):
                self._rounds.answered(sender, round_number)
                self._replication.take_heartbeat_answer(sender)
            case messages.ChunkAccepted():
                self._replication.take_chunk_accepted(sender, message)
            case _:
                return None
        progress.active_at = self._server.now
        return None

    def propose(self, request: int, data: bytes) -> None:
        """Append a command to the log, or reject it during a transfer, under overload or if it is too large."""
        if reason := self._refusal(data):
            self._refuse(request, reason)
        else:
            self._accept(request, self._append(EntryKind.NORMAL, data))

    def propose_membership(self, request: int, change: MembershipChange) -> None:
        """Append a membership change to the log, or reject it if it is not safe now."""
        if reason := self._change_refusal(change):
            self._refuse(request, reason)
        else:
            self._accept(request, self._append_membership(changed(self._server.membership, change)))

    def read(self, request: int) -> None:
        """Queue a linearizable read, or reject it if too many are waiting."""
        if len(self._reads) >= self._server.settings.reads_waiting_max:
            self._refuse(request, Refusal.OVERLOADED)
        else:
            self._reads.add(request)

    def hand_over(self, target: NodeId | None) -> None:
        """Start a leadership transfer to `target`, or to the active voter with the longest log."""
        server = self._server
        successor = target or self._best_successor()
        if successor is None or successor == server.node_id or successor not in server.membership.voters:
            return
        self._rounds.give_up_lease()
        self._handover = Handover(successor, server.now + server.settings.election_timeout_max_s)

    def finish(self) -> Transition | None:
        """End a step: advance the commit index, release reads, and send pending entries to followers."""
        server = self._server
        self._commit()
        self._leave_joint()
        if server.commit_index >= server.memberships.latest_index and not server.membership.is_voter(server.node_id):
            self._replication.send_due()
            return self.abdicate()
        self._answer_reads()
        if self._handover is not None:
            self._handover.advance(server, self._replication)
        self._replication.send_due()
        return None

    def resign(self) -> None:
        """Reject all pending reads after losing leadership, so that clients retry with the next leader."""
        for request in self._reads.take_all():
            self._refuse(request, Refusal.NOT_LEADER)

    def progress(self) -> Mapping[NodeId, PeerProgress]:
        """Return the replication progress of every other current member."""
        active_since = self._server.now - self._server.settings.election_timeout_max_s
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
        self._uncommitted_bytes += size_bytes(entry)
        self._replication.all_due()
        return entry.index

    def _append_membership(self, membership: Membership) -> int:
        index = self._append(EntryKind.MEMBERSHIP, encode_membership(membership))
        self._replication.follow_membership()
        return index

    def _commit(self) -> None:
        """Advance the commit index (§5.3, §5.4.2). This term's entries start at `_term_start_index`."""
        server = self._server
        if server.commit_index == server.log.last_index:
            return
        self._replication.acked[server.node_id] = server.log.persisted_index
        before = server.commit_index
        index = min(committed_index(server.membership, self._replication.acked), server.log.last_index)
        if index < self._term_start_index or not server.commit_to(index):
            return
        own_first = max(before + 1, self._term_start_index)
        self._uncommitted_bytes -= sum(map(size_bytes, server.log.slice(own_first, index)))
        self._replication.all_due()

    # Proposals

    def _accept(self, request: int, index: int) -> None:
        self._server.outbox.answer(ProposalAccepted(request, index, self._server.term))

    def _refuse(self, request: int, reason: Refusal) -> None:
        self._server.outbox.answer(RequestRefused(request, reason, self._server.leader_id))

    def _refusal(self, data: bytes) -> Refusal | None:
        settings = self._server.settings
        if self._handover is not None:
            return Refusal.TRANSFERRING
        if len(data) > settings.entry_bytes_max:
            return Refusal.TOO_LARGE
        if self._uncommitted_bytes > 0 and self._uncommitted_bytes + len(data) > settings.uncommitted_bytes_max:
            return Refusal.OVERLOADED
        return None

    def _change_refusal(self, change: MembershipChange) -> Refusal | None:
        server = self._server
        membership = server.membership
        if self._handover is not None:
            return Refusal.TRANSFERRING
        if server.commit_index < self._term_start_index:
            return Refusal.TERM_TOO_YOUNG
        if membership.is_joint or server.commit_index < server.memberships.latest_index:
            return Refusal.CHANGE_IN_PROGRESS
        after = changed(membership, change)
        if after == membership:
            return Refusal.NO_CHANGE
        if not after.voters:
            return Refusal.LAST_VOTER
        added = after.voters - membership.voters
        if not added <= membership.learners:
            return Refusal.NOT_A_MEMBER
        if not all(map(self._has_caught_up, added)):
            return Refusal.LEARNER_BEHIND
        return None

    def _leave_joint(self) -> None:
        """Leave a committed joint configuration, except during a transfer, which needs the log to stop growing."""
        server = self._server
        committed = server.commit_index >= max(self._term_start_index, server.memberships.latest_index)
        if server.membership.is_joint and committed and self._handover is None:
            self._append_membership(Membership(server.membership.voters, server.membership.learners))

    def _has_caught_up(self, node: NodeId) -> bool:
        progress = self.progress().get(node)
        if progress is None or not progress.recently_active:
            return False
        return 0 < progress.match_index >= self._server.log.last_index - self._server.settings.promotion_lag_max

    # Reads and heartbeats

    def _answer_reads(self) -> None:
        server = self._server
        if not len(self._reads):
            return
        if server.commit_index >= self._term_start_index and self._rounds.lease_holds():
            for request in self._reads.take_all():
                server.outbox.answer(ReadReady(request, server.commit_index))
        while True:
            for ready in self._reads.take_ready(self._rounds.confirmed(), server.commit_index):
                server.outbox.answer(ready)
            if not self._reads.wants_round:
                return
            self._begin_round(self._voters())

    def _beat(self) -> None:
        """Send a heartbeat round to all voters and to the next group of learners."""
        server = self._server
        self._heartbeat_at = server.now + server.settings.heartbeat_interval_s
        self._replication.forget_former()
        # This includes former members.
        learners = [(node, progress) for node, progress in self._replication if not server.membership.is_voter(node)]
        group_count = min(server.settings.learner_turns, ceil(len(learners) / server.settings.learners_a_turn))
        self._beats += 1
        receivers = self._voters() | dict(learners[self._beats % group_count :: group_count] if learners else ())
        self._tell_silence(receivers)
        self._begin_round(receivers)

    def _voters(self) -> dict[NodeId, Progress]:
        return {node: progress for node, progress in self._replication if self._server.membership.is_voter(node)}

    def _tell_silence(self, receivers: Mapping[NodeId, Progress]) -> None:
        """Report a follower that missed its last heartbeat. If several did, the fault may be local."""
        silent = {node for node, progress in receivers.items() if progress.active_at < progress.beaten_at}
        if len(newly := silent - self._silent) == 1:
            self._server.outbox.answer(FollowerSilent(*newly))
        self._silent = self._silent - receivers.keys() | silent
        for progress in receivers.values():
            progress.beaten_at = self._server.now

    def _begin_round(self, receivers: Mapping[NodeId, Progress]) -> None:
        server = self._server
        round_number = self._rounds.begin()
        self._reads.join(round_number, max(server.commit_index, self._term_start_index))
        for node, progress in receivers.items():
            commit_index = min(server.commit_index, progress.match_index)
            progress.commit_sent = max(progress.commit_sent, commit_index)
            server.outbox.send(node, messages.Heartbeat(server.term, round_number, commit_index))

    def abdicate(self) -> Transition:
        """Step down, sending `TimeoutNow` to the best successor to avoid waiting for an election timeout."""
        successor = self._best_successor()
        if successor is not None:
            self._server.outbox.send(successor, messages.TimeoutNow(self._server.term))
        return StepDown(self._server.term, None)

    def _best_successor(self) -> NodeId | None:
        """Return the active voter with the longest log, excluding outgoing voters, which would step down too."""
        voters = self._server.membership.voters
        active = [
            (progress.match_index, node) for node, progress in self.progress().items() if progress.recently_active
        ]
        return max([(match_index, node) for match_index, node in active if node in voters], default=(0, None))[1]
