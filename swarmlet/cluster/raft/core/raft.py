"""The entry point of the Raft core, which takes events and returns effects.

`Raft` tracks the current role and enforces the two rules common to all roles (§5.1). A server that sees a later term
enters it as a follower. A message from an earlier term is ignored or answered with the current term. The roles are in
`follower`, `elections` and `leader`, and their shared state is in `server`.

Source: Ongaro and Ousterhout, Raft (extended version), cited as §; Ongaro's dissertation, cited as thesis §.
"""

from collections.abc import Iterable, Mapping
from random import Random

from swarmlet.cluster.raft.core import events, messages
from swarmlet.cluster.raft.core.durable import Entry, RestoredState
from swarmlet.cluster.raft.core.elections import Candidate, handle_pre_vote_request, handle_vote_request
from swarmlet.cluster.raft.core.events import Effect, Event, RejectionReason, RequestRefused, Role, RoleChanged
from swarmlet.cluster.raft.core.follower import Follower
from swarmlet.cluster.raft.core.leader import Leader
from swarmlet.cluster.raft.core.replication import PeerProgress
from swarmlet.cluster.raft.core.server import BecomeLeader, RaftState, StartElection, StepDown, Transition
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.model.ids import NodeId


class Raft(RaftState):
    """A Raft server as a deterministic state machine without I/O.

    The shell calls `step` and reads properties. The inherited mutating methods are only for the roles. The same events
    at the same times, with an equally seeded random generator, produce the same effects.
    """

    def __init__(
        self, node_id: NodeId, settings: RaftSettings, restored: RestoredState, rng: Random, now: float
    ) -> None:
        super().__init__(node_id, settings, restored, rng, now)
        self._role: Follower | Candidate | Leader = Follower(self, None)
        self._reported_role = RoleChanged(self.role, self.term, self.leader_id)

    # Queries

    @property
    def role(self) -> Role:
        """The server's current Raft role."""
        return self._role.role

    @property
    def last_index(self) -> int:
        """The index of the last log entry."""
        return self.log.last_index

    @property
    def next_tick_in_s(self) -> float:
        """The longest time until the next `Tick` is due. Any event may change it."""
        if self.applied_index < self.applicable_index:
            return 0.0
        until_deadline_s = max(self._role.next_tick_at - self.now, 0.0)
        # Tick well within the gap between steps that would count as a pause of this process.
        return min(until_deadline_s, self.step_gap_max_s / 2)

    def applied_entries(self, after: int) -> tuple[Entry, ...] | None:
        """Return the applied entries after an index, or None if some of them are compacted."""
        return self.log.slice(after + 1, self.applied_index) if after >= self.log.base_index else None

    def replication_progress(self) -> Mapping[NodeId, PeerProgress]:
        """Return the other members' replication progress. Empty unless this server is the leader."""
        return self._role.replication_progress() if isinstance(self._role, Leader) else {}

    # Events

    def step(self, event: Event, now: float) -> list[Effect]:
        """Feed one event to the Raft state machine, and return the I/O actions to perform, in order."""
        return self.step_batch((event,), now)

    def step_batch(self, batch: Iterable[Event], now: float) -> list[Effect]:
        """Process several events as one step, which batches their disk writes and messages."""
        self.advance_clock(now)
        for event in batch:
            if isinstance(event, events.RoundTripMeasured):
                self.round_trip_s = event.round_trip_s
            else:
                self._handle(event)
        self._run_until_stable()
        self.apply_committed()
        return self.outbox.flush(self._role_change(), self.now)

    def _handle(self, event: Event) -> None:
        match event, self._role:  # most frequent events first
            case events.Propose(request, data), Leader() as leader:
                leader.propose(request, data)
            case events.MessageReceived(sender, message), _:
                self._receive(sender, message)
            case events.PersistDone(sequence), _:
                self.handle_persist_done(sequence)
            case events.Tick(), role:
                self._become(role.tick())
            case events.CompactLog(index, data), _:
                self.compact(index, data)
            case events.LeaderUnreachable(leader_id), _:
                self.suspect_leader(leader_id)
            case events.ProposeMembership(request, change), Leader() as leader:
                leader.propose_membership(request, change)
            case events.ReadRequest(request), Leader() as leader:
                leader.read(request)
            case events.TransferLeadership(target), Leader() as leader:
                leader.transfer_leadership(target)
            case events.DiskFailed(), Leader() as leader:
                self._become(leader.step_down_to_successor())
            case (events.Propose() | events.ProposeMembership() | events.ReadRequest()) as refused, _:
                self.outbox.queue_notification(
                    RequestRefused(refused.request, RejectionReason.NOT_LEADER, self.leader_id)
                )

    def _run_until_stable(self) -> None:
        """Process self-addressed messages and role changes until stable. One step may win an election."""
        while True:
            for message in self.outbox.pop_messages_to_self():
                self._receive(self.node_id, message)
            transition = self._role.finish_step()
            if transition is None:
                return
            self._become(transition)

    # Messages

    def _receive(self, sender: NodeId, message: messages.Message) -> None:
        match message:
            case messages.PreVoteRequest():
                # The request's term is only a proposal. Return early, so that this server does not adopt that term.
                granted = handle_pre_vote_request(self, self._sticks_to_leader, sender, message)
                if granted and isinstance(self._role, Candidate):
                    self._become(self._role.yield_to_rival(sender, message))
                return
            case messages.PreVoteResponse(granted=True):
                # It carries the requested term, which no server has entered yet.
                self._become(self._role.receive(sender, message))
                return
            case messages.VoteRequest(by_transfer=False) if message.term > self.term and self._sticks_to_leader:
                # Drop it before its term is entered, or a removed server could depose the leader (thesis §4.2.3).
                return
        if message.term < self.term:
            self._reject_stale_message(sender, message)
            return
        from_leader = isinstance(message, messages.FromLeader)
        if message.term > self.term or (from_leader and isinstance(self._role, Candidate)):
            self._become(StepDown(message.term, sender if from_leader else None))
        if isinstance(message, messages.VoteRequest):
            handle_vote_request(self, sender, message)
        else:
            self._become(self._role.receive(sender, message))

    @property
    def _sticks_to_leader(self) -> bool:
        """Whether this server refuses votes because it believes that a leader is alive (thesis §4.2.3).

        A leader always refuses. That cannot block an election for long, since it steps down once it loses its quorum.
        """
        return self.role is Role.LEADER or self.has_recent_leader_contact

    def _reject_stale_message(self, sender: NodeId, message: messages.Message) -> None:
        if isinstance(message, messages.VoteRequest):
            self.outbox.send(sender, messages.VoteResponse(self.term, granted=False))
        elif isinstance(message, messages.FromLeader):
            self.outbox.send(sender, messages.StaleTerm(self.term))

    # Roles

    def _become(self, transition: Transition | None) -> None:
        if transition is None:
            return
        before = self._role
        match transition:
            case StepDown(term, leader_id):
                if term > self.term:
                    self.enter_term(term)
                # Only a former leader restarts its election timer. If every new term restarted the timer, a candidate
                # that cannot win could keep all other servers from ever starting an election.
                if isinstance(before, Leader):
                    self.restart_election_timer()
                self._role = Follower(self, leader_id)
            case StartElection():
                self._role = Candidate(self, transition)
            case BecomeLeader():
                self._role = Leader(self)
        if isinstance(before, Leader):
            # After the change of role, so that the rejections name the new leader if it is known.
            before.reject_pending_reads()

    def _role_change(self) -> RoleChanged | None:
        current = RoleChanged(self.role, self.term, self.leader_id)
        if current == self._reported_role:
            return None
        self._reported_role = current
        return current
