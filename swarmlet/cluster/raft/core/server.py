"""The state that all Raft roles share: term, vote, log, commit index and clock.

The clock (`now`) advances only while the server runs. A gap between two steps is capped at half the minimum election
timeout, so a server that was paused waits for messages instead of blaming its peers.

Roles change this state only through its methods, which enforce the invariants.
"""

from collections.abc import Sequence
from math import inf
from random import Random

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry, HardState, LostLogTail, Membership, RestoredState, Snapshot
from swarmlet.cluster.raft.core.events import ApplyEntries, ApplySnapshot
from swarmlet.cluster.raft.core.log import RaftLog
from swarmlet.cluster.raft.core.membership import MembershipLog
from swarmlet.cluster.raft.core.outbox import Outbox
from swarmlet.cluster.raft.core.settings import RaftSettings
from swarmlet.model.chunked_bytes import SnapshotData
from swarmlet.model.ids import NodeId
from swarmlet.model.voting import timeout_scale_factor


class StepDown(Struct, frozen=True):
    """A transition to the follower role, in the current term or a later one."""

    term: int
    leader_id: NodeId | None


class StartElection(Struct, frozen=True):
    """A transition to the pre-candidate or candidate role."""

    pre_vote: bool
    by_transfer: bool = False


class BecomeLeader(Struct, frozen=True):
    """A transition to the leader role after winning an election."""


Transition = StepDown | StartElection | BecomeLeader
"""A role change that a role requests. `Raft` performs it after the role's method has returned."""


class RaftState:
    """The role-independent state of a Raft server, and the operations that keep it consistent."""

    def __init__(
        self, node_id: NodeId, settings: RaftSettings, restored: RestoredState, rng: Random, now: float
    ) -> None:
        self.node_id = node_id
        self.settings = settings
        self.rng = rng
        self.now = 0.0
        """Raft's own clock, which starts at 0 and leaves out the pauses of this process."""
        self._shell_now = now
        """The caller's clock at the last step."""
        self.round_trip_s = 0.0
        self.term = restored.hard_state.term
        self.voted_for = restored.hard_state.voted_for
        self.leader_id: NodeId | None = None
        self.outbox = Outbox(node_id)
        self.log = RaftLog(restored)
        self.memberships = MembershipLog(restored.snapshot)
        # The commit index is not persisted, so only the snapshot is known to be committed.
        self.commit_index = restored.snapshot.last_index if restored.snapshot else 0
        self.applied_index = self.commit_index
        self.memberships.record_entries(entry for entry in restored.entries if entry.index > self.commit_index)
        self.lost_tail = restored.lost_tail
        """Set if the disk lost acknowledged entries. The server then takes no part in elections.

        It is cleared once the server again holds every committed entry that it ever acknowledged. That is so when it
        has committed and persisted either of these:
        - The log up to its former end.
        - An entry of a term later than any in which it could have acknowledged a lost entry. That term's leader has
          every entry committed before (leader completeness, §5.4.3): it was elected without this server's vote, so
          one of its voters had acknowledged those entries too.
        """
        self._leader_contact_at = 0.0  # assume leader contact just before the restart
        self.election_deadline = 0.0
        if restored.entries and restored.entries[-1].index < self.commit_index:
            # Entries left over from a lost tail are useless and must not precede new entries on disk.
            self.outbox.write_compaction(snapshot=None, compact_to=self.commit_index)
        # A sole voter keeps the deadline 0, and so campaigns at once.
        if self.membership.voters != {node_id}:
            self.restart_election_timer()

    def advance_clock(self, shell_now: float) -> None:
        """Advance the Raft clock to the given time, capping the jump so that process pauses do not count."""
        self.now += min(max(shell_now - self._shell_now, 0.0), self.step_gap_max_s)
        self._shell_now = shell_now

    @property
    def step_gap_max_s(self) -> float:
        """The longest time between Raft events that does not count as a process pause. It is longer for learners."""
        return (
            self.settings.election_timeout_min_s / 2
            if self.is_possible_voter
            else self.settings.learner_leader_timeout_s
        )

    # Membership

    @property
    def membership(self) -> Membership:
        """The newest membership in the log, whether or not it is committed."""
        return self.memberships.latest

    @property
    def may_campaign(self) -> bool:
        """Whether this server may start an election: a possible voter with a working disk and intact log."""
        return self.is_possible_voter and not self.disk_is_stalled and self.lost_tail is None

    @property
    def is_possible_voter(self) -> bool:
        """Whether this server is a voter in the committed membership or any later one."""
        return self.memberships.is_possible_voter(self.node_id, self.commit_index)

    @property
    def disk_is_stalled(self) -> bool:
        """Whether a disk write has been pending for longer than the stall timeout."""
        return self.outbox.oldest_write_age_s(self.now) > self.settings.disk_stall_s

    # Terms and leaders

    def enter_term(self, term: int, voted_for: NodeId | None = None) -> None:
        """Move to a later term, forget the leader, and persist the term and vote."""
        assert term > self.term, "terms only grow"
        self.term = term
        self.voted_for = voted_for
        self.leader_id = None
        self.outbox.write_hard_state(HardState(term, voted_for))

    def vote_for(self, candidate: NodeId) -> None:
        """Record and persist this term's vote for a candidate."""
        assert self.voted_for in (None, candidate), "one vote a term (§5.2)"
        if self.voted_for is None:
            self.voted_for = candidate
            self.outbox.write_hard_state(HardState(self.term, candidate))

    def record_leader_contact(self, leader_id: NodeId) -> None:
        """Record a message from the leader and restart the election timer."""
        self.leader_id = leader_id
        self._leader_contact_at = self.now
        self.restart_election_timer()

    def suspect_leader(self, leader_id: NodeId) -> None:
        """End leader stickiness and schedule an early election, because the leader's process seems dead.

        A wrong guess is harmless, since servers in contact with the leader reject the pre-vote (thesis §9.6). The delay
        is random, so that one follower is elected before the next one campaigns.
        """
        if leader_id != self.leader_id or leader_id == self.node_id:
            return
        self._leader_contact_at = -inf
        soon = self.now + self.rng.uniform(0.0, self.settings.suspected_leader_delay_max_s)
        self.election_deadline = min(self.election_deadline, soon)

    @property
    def has_recent_leader_contact(self) -> bool:
        """Whether leader contact is recent enough that this server rejects votes (thesis §4.2.3)."""
        return self.time_since_leader_contact_s < self.settings.election_timeout_min_s * self.election_timeout_scale

    @property
    def election_timeout_scale(self) -> float:
        """The factor by which election timeouts grow with the cluster's size and with the round-trip time.

        Each server has its own, and it changes at any time. Raft's safety does not depend on it.
        """
        settings = self.settings
        members = len(self.membership.voters) + len(self.membership.learners)
        size_factor = min(timeout_scale_factor(members), settings.election_scale_max)
        # Add a few round trips to the minimum timeout, expressed as a multiple of that timeout.
        latency_allowance_s = settings.election_round_trips * self.round_trip_s
        return size_factor + latency_allowance_s / settings.election_timeout_min_s

    @property
    def time_since_leader_contact_s(self) -> float:
        """The time since the last message from a leader."""
        return self.now - self._leader_contact_at

    def restart_election_timer(self) -> None:
        """Set a new randomized election deadline."""
        settings = self.settings
        timeout_s = self.rng.uniform(settings.election_timeout_min_s, settings.election_timeout_max_s)
        self.election_deadline = self.now + timeout_s * self.election_timeout_scale

    # The log

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the log, adopt any membership changes in them, and stage them for disk."""
        self.log.append(entries)
        self.memberships.record_entries(entries)
        self.outbox.write_entries(entries)

    def truncate(self, from_index: int) -> None:
        """Delete the uncommitted entries from `from_index` on, in memory and on disk."""
        assert from_index > self.commit_index, "what is committed stays (§5.4.3)"
        self.log.truncate(from_index)
        self.memberships.truncate(from_index)
        self.outbox.write_truncation(from_index)

    def install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot received from the leader."""
        assert snapshot.last_index > self.commit_index, "a snapshot only moves a server forward"
        self.log.reset_to_snapshot(snapshot)
        self.memberships.reset(snapshot)
        self.outbox.write_installed_snapshot(snapshot)
        # `applied_index` follows only once the snapshot is on disk (`handle_persist_done`).
        self.commit_index = snapshot.last_index

    def compact(self, index: int, data: SnapshotData) -> None:
        """Compact the log using a snapshot of the state machine. A snapshot that is not newer is ignored."""
        assert index <= self.applied_index, "a snapshot holds applied entries only"
        if self.log.snapshot is not None and index <= self.log.snapshot.last_index:
            return
        term = self.log.term_at(index)
        if term is None:
            return  # the entry is no longer in the log
        snapshot = Snapshot(index, term, self.memberships.membership_at(index), data)
        settings = self.settings
        compact_to = self.log.compact(snapshot, settings.compaction_tail_entries, settings.compaction_tail_bytes_max)
        self.memberships.forget_before(index)
        self.outbox.write_compaction(snapshot, compact_to)

    def advance_commit_index(self, index: int) -> bool:
        """Raise the commit index to `index`, and return whether it advanced."""
        if index <= self.commit_index:
            return False
        assert index <= self.log.last_index, "only what is in the log is committed"
        self.commit_index = index
        return True

    def handle_persist_done(self, sequence: int) -> None:
        """Handle completed disk writes: advance the persisted index and apply any installed snapshot."""
        for write in self.outbox.mark_persisted(sequence):
            self.log.persisted_index = max(self.log.persisted_index, write.persisted_index)
            if write.installed is not None:
                self.applied_index = write.installed.last_index
                self.outbox.queue_apply(ApplySnapshot(write.installed))

    @property
    def applicable_index(self) -> int:
        """The highest index that is both committed and persisted locally, and so can be applied."""
        return min(self.commit_index, self.log.persisted_index)

    def apply_committed(self) -> None:
        """Pass the next batch of committed, locally persisted entries to the state machine."""
        last = min(self.applicable_index, self.applied_index + self.settings.apply_entries_max)
        if last > self.applied_index:
            self.outbox.queue_apply(ApplyEntries(self.log.slice(self.applied_index + 1, last)))
            self.applied_index = last
        if self.lost_tail is not None:
            self._check_lost_tail_recovered(self.lost_tail)

    def _check_lost_tail_recovered(self, lost: LostLogTail) -> None:
        """Clear `lost_tail` once the applied (so committed and persisted) log has caught up."""
        term = self.log.term_at(self.applied_index)
        # Either condition proves that this server again holds every committed entry that it had acknowledged.
        has_reached_former_end = self.applied_index >= lost.last_index
        has_entry_of_later_term = term is not None and term > lost.term
        if not has_reached_former_end and not has_entry_of_later_term:
            return
        self.lost_tail = None
        if self.voted_for is None and self.leader_id is not None:
            # It may have forgotten a vote in this term. Voting for the term's leader is safe and prevents a second
            # vote.
            self.vote_for(self.leader_id)
