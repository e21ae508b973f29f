"""Transitions between alive, suspect, dead and left: SWIM's rules with Lifeguard's suspicions.

- Only a statement that supersedes the known state changes anything (see `members`). Every change is broadcast.
- A failed probe makes a node suspect. A suspect that does not refute in time is declared dead.
- This node refutes every accusation against itself.
- An isolated node declares nobody dead (see `IsolationDetector`).
- If a peer declares a node dead that was just heard from, the node only becomes a suspect.
- An exchange may merge two views after a partition. Accusations against peers that are live here are only forwarded to
  those peers, which refute if they can. If they can't, this node's own probes detect it.
"""

from enum import Enum, auto
from math import inf

from msgspec.structs import replace

from swarmlet.cluster.gossip.core.conflicts import ConflictDetector, PacketDecoder
from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import LivenessChanged
from swarmlet.cluster.gossip.core.members import LIVE, MemberEntry, RoundTripEstimator
from swarmlet.cluster.gossip.core.messages import LivenessVerdict, Member, MemberClaim
from swarmlet.cluster.gossip.core.records import RecordPublisher
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.cluster.gossip.core.signatures import sign_message
from swarmlet.cluster.gossip.core.suspicion import IsolationDetector, Suspicion
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness

REFUTATION_PENALTY = 1
"""Added to the local health score when this node has to refute a claim. A higher score lengthens its timeouts."""


class LivenessTransition(Enum):
    """A liveness transition that other components react to."""

    SUSPECTED = auto()
    RETURNED = auto()
    """The node was dead or had left, and is alive again."""


class LivenessTracker(GossipComponent):
    """The component that tracks each member's liveness and runs the suspicion timers."""

    def __init__(
        self,
        shared: SharedGossipState,
        broadcaster: Broadcaster,
        record_publisher: RecordPublisher,
        decoder: PacketDecoder,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._broadcaster = broadcaster
        self._record_publisher = record_publisher
        self._decoder = decoder
        self._conflicts = ConflictDetector(shared)
        self._isolation = IsolationDetector(self._settings, now)
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._cached_deadline: float | None = None
        """The earliest time at which a suspect may be declared dead, or None if it must be recomputed."""

    # This node

    def announce(self, now: float) -> None:
        """Sign and immediately broadcast this node's current state."""
        self._local.member = sign_message(self._local.member, self._local.signers)
        self._store_member(self._local.member, now)
        self._broadcast(self._local.member)
        self._broadcaster.flush_soon()

    def leave(self, now: float) -> None:
        """Mark this node as left and notify a few peers."""
        self._local.member = sign_message(replace(self._local.member, liveness=Liveness.LEFT), self._local.signers)
        self._store_member(self._local.member, now)
        leave_message = LivenessVerdict.for_member(self._local.member, self._local.node_id)
        for peer in self._members.random_live_peers(self._settings.leave_fanout):
            self._broadcaster.send(peer.address, peer.node_id, [leave_message])

    def _refute(self, statement: Member | LivenessVerdict, now: float) -> None:
        """Counter a claim about this node by announcing that it is alive, with a higher incarnation number.

        A claim that is older than this node's latest announcement has been refuted already and is ignored.
        """
        local = self._local.member
        if (statement.generation, statement.incarnation) >= (local.generation, local.incarnation):
            self._local.raise_incarnation_above(statement.generation, statement.incarnation)
            self._counters.refutations += 1
            # Being reported as failed suggests that this node is slow, so it gives its peers more time too.
            self._local_health.apply(REFUTATION_PENALTY)
            self.announce(now)

    # Incoming statements

    def on_alive(self, alive: Member, now: float, rebroadcast_if_unknown: bool = True) -> LivenessTransition | None:
        """Apply a node's announcement that it is alive.

        The announcement of a node that was unknown until now is rebroadcast only if `rebroadcast_if_unknown` is set.
        Return `RETURNED` if the node was dead or had left, and None in all other cases.
        """
        if alive.node_id == self._local.node_id:
            local = self._local.member
            # A newer announcement with this node's ID comes from an earlier run of this agent, or from a duplicate.
            if alive.precedence > local.precedence:
                should_refute = self._conflicts.check_duplicate_node(local, alive, now)
                if should_refute:
                    self._refute(alive, now)
            return None

        if not self._decoder.is_compatible(alive):
            return None
        entry = self._members.get(alive.node_id)
        if entry is None:
            if self._add_member(alive, now) is not None and rebroadcast_if_unknown:
                self._broadcast(alive)
            return None

        before = entry.member
        if alive.precedence <= before.precedence:
            return None
        self._conflicts.check_address_flap(entry, alive, now)
        if before.liveness not in LIVE:
            # The node is back, perhaps after a reboot. Its old records would show its tasks as ready until the new
            # reports arrive.
            self._record_publisher.drop_earlier_generations(alive.node_id, alive.generation, now)
        self._update_member(entry, alive, now)
        self._broadcast(alive)
        return LivenessTransition.RETURNED if before.liveness not in LIVE else None

    def on_verdict(self, verdict: LivenessVerdict, now: float) -> LivenessTransition | None:
        """Apply a suspect, dead or left verdict, or refute it if it concerns this node."""
        if verdict.node_id == self._local.node_id:
            self._refute(verdict, now)
            return None

        entry = self._members.get(verdict.node_id)
        if entry is None:
            return None
        # Of two statements about a node, the one with the higher precedence wins.
        repeats_known_state = verdict.precedence == entry.member.precedence
        if verdict.liveness is Liveness.SUSPECT and repeats_known_state:
            self._confirm_suspicion(verdict)
            return None
        if verdict.precedence <= entry.member.precedence:
            return None  # the verdict is outdated or already known

        was_recently_heard_from = entry.liveness is Liveness.ALIVE and now - entry.heard_at < self._settings.evidence_s
        if verdict.liveness is Liveness.DEAD and was_recently_heard_from:
            # The node was heard from just now, so only suspect it, and send it the verdict so that it can refute. The
            # accuser's signature covers the DEAD verdict and is invalid for the changed one.
            self._broadcaster.send(entry.address, entry.node_id, [verdict])
            verdict = replace(verdict, liveness=Liveness.SUSPECT, signature=b"")

        if verdict.liveness is Liveness.SUSPECT:
            self._begin_suspicion(entry, verdict, now)
            return LivenessTransition.SUSPECTED
        self._update_member(entry, entry.member.with_verdict(verdict), now)
        self._broadcast(verdict)
        return None

    def merge(self, claim: MemberClaim, sender: NodeId, rebroadcast_if_unknown: bool, now: float) -> bool:
        """Apply a member's state from a push-pull exchange. Return True if it reports a live peer as failed."""
        claimed = claim.member
        if claimed.liveness is Liveness.ALIVE:
            self.on_alive(claimed, now, rebroadcast_if_unknown)
            return False
        entry = self._members.get(claimed.node_id)
        if entry is None:
            self._merge_unknown_member(claim, sender, now)
            return False
        # A claim that accuses no live peer is applied like any other verdict.
        is_own = claimed.node_id == self._local.node_id
        if is_own or claimed.liveness is Liveness.LEFT or entry.liveness not in LIVE:
            self.on_verdict(LivenessVerdict.for_member(claimed, sender), now)
            return False
        if claimed.precedence <= entry.member.precedence:
            return False
        # The sender reports a peer as failed that is live here. After a partition, the other side says so of healthy
        # nodes. So adopt only the newer incarnation number, and let the caller notify the peer.
        self.on_alive(replace(claimed, liveness=Liveness.ALIVE), now)
        return True

    def notify_accused(self, claim: MemberClaim, sender: NodeId) -> None:
        """Tell a node that it is suspected or declared dead, so that it can refute the claim."""
        entry = self._members.get(claim.member.node_id)
        if entry is not None:
            self._broadcaster.send(entry.address, entry.node_id, [LivenessVerdict.for_member(claim.member, sender)])

    def mark_suspect(self, node_id: NodeId, refused: bool, now: float) -> None:
        """Suspect a node after a failed probe. `refused` means that its port is closed."""
        entry = self._members.get(node_id)
        if entry is None or entry.liveness not in LIVE:
            return
        verdict = self._own_verdict(entry, Liveness.SUSPECT)
        if entry.liveness is Liveness.ALIVE:
            self._begin_suspicion(entry, verdict, now)
            self._notify_voters(verdict)
        else:
            self._confirm_suspicion(verdict)
        if refused:
            # A closed port means that the host is up but the agent is gone, so a refutation is unlikely.
            self._suspicions[node_id].shorten(self._settings.suspicion_refused_s)
            self._cached_deadline = None

    def mark_removed(self, entry: MemberEntry, now: float) -> None:
        """Mark a removed node as dead. No broadcast is needed, since all nodes learn of it from the Raft log."""
        self._update_member(entry, replace(entry.member, liveness=Liveness.DEAD), now)

    def _own_verdict(self, entry: MemberEntry, liveness: Liveness) -> LivenessVerdict:
        """Create this node's verdict about a member, signed if this node is a Raft voter and thus trusted."""
        verdict = LivenessVerdict.for_member(entry.member, self._local.node_id, liveness)
        signers = self._local.signers
        return sign_message(verdict, signers) if signers and signers.is_voter(self._local.node_id) else verdict

    def _notify_voters(self, verdict: LivenessVerdict) -> None:
        """If this node is a worker, send its suspicion to a few Raft voters, which then probe the suspect.

        Peers do not trust a worker's verdict, so a voter has to confirm the failure.
        """
        signers = self._local.signers
        if signers and not signers.is_voter(self._local.node_id):
            alive_peers = [peer for peer in self._members.live if peer.liveness is Liveness.ALIVE]
            voters = [peer for peer in alive_peers if signers.is_voter(peer.node_id)]
            for voter in self._members.sample(voters, self._settings.gossip_fanout):
                self._broadcaster.send(voter.address, voter.node_id, [verdict])

    # Timers

    def deadline(self) -> float:
        """Return the time at which the next suspicion expires."""
        if self._cached_deadline is None:
            self._cached_deadline = min((suspicion.deadline for suspicion in self._suspicions.values()), default=inf)
        return self._cached_deadline

    def on_time(self, now: float) -> None:
        """Declare suspects dead whose timeout has expired, unless this node is isolated."""
        isolated_until = self._isolation.isolated_until(len(self._members.live), now)
        if isolated_until > now:
            # This node receives nothing, so the fault may be its own. Postpone all verdicts until the isolation ends.
            self._cached_deadline = max(self.deadline(), isolated_until)
            return

        expired = [node_id for node_id, suspicion in self._suspicions.items() if suspicion.deadline <= now]
        for node_id in expired:
            entry = self._members.get(node_id)
            assert entry is not None and entry.liveness is Liveness.SUSPECT
            self._counters.failures += 1
            verdict = self._own_verdict(entry, Liveness.DEAD)
            self._update_member(entry, entry.member.with_verdict(verdict), now)
            self._broadcast(verdict)
            self._broadcaster.flush_soon()

    def record_contact(self, now: float) -> None:
        """Record contact with a peer, and extend running suspicions if this ends a period of isolation."""
        silent_s = self._isolation.record_contact(now)
        if silent_s:
            self.extend_suspicions(silent_s, now)

    def extend_suspicions(self, delay_s: float, now: float) -> None:
        """Extend running suspicions by a period in which this node was isolated or stalled."""
        for suspicion in self._suspicions.values():
            # Move the start of the suspicion forward, but not into the future.
            suspicion.since += min(delay_s, now - suspicion.since)
        self._cached_deadline = None

    # State changes

    def _store_member(self, member: Member, now: float) -> MemberEntry:
        """Store a member's state, and emit `LivenessChanged` if the member is new or has visibly changed."""
        before = self._members.view.get(member.node_id)
        entry = self._members.put(member, now)
        if before is None or _reported_fields(before) != _reported_fields(member):
            self._effects.append(LivenessChanged(member))
        return entry

    def _add_member(self, member: Member, now: float) -> MemberEntry | None:
        """Add a previously unknown member and return its entry, or None if the member table is full."""
        if self._members.full:
            self._counters.members_refused += 1
            return None
        entry = self._store_member(member, now)
        self._conflicts.check_duplicate_name(member)
        self._record_publisher.report_early_records(member.node_id)
        return entry

    def _update_member(self, entry: MemberEntry, member: Member, now: float) -> None:
        """Replace a known member's state, and end any running suspicion of the member."""
        before = entry.member
        suspicion = self._suspicions.pop(entry.node_id, None)
        if suspicion is not None:
            self._cached_deadline = None
            # Cancel the queued broadcasts of the suspicion. They have their own queue keys, so the broadcast of the new
            # state would not replace them.
            for accuser in suspicion.accusers:
                self._broadcaster.cancel_broadcast(("suspect", entry.node_id, accuser))
        self._store_member(member, now)
        if before.address != member.address:
            entry.round_trip = RoundTripEstimator()  # the samples were measured at the old address
        if before.name != member.name or (before.liveness not in LIVE and member.liveness in LIVE):
            self._conflicts.check_duplicate_name(member)

    def _broadcast(self, statement: Member | LivenessVerdict) -> None:
        """Queue a statement about a node for broadcast, replacing any queued statement about the same node."""
        self._broadcaster.queue_broadcast(("member", statement.node_id), statement)

    def _begin_suspicion(self, entry: MemberEntry, verdict: LivenessVerdict, now: float) -> None:
        """Mark a member as suspect, start the timer after which it is declared dead, and broadcast the suspicion."""
        self._update_member(entry, entry.member.with_verdict(verdict), now)
        self._counters.suspicions += 1
        self._suspicions[entry.node_id] = Suspicion.begin(
            self._settings, verdict.accuser, self._members.node_count, now, entry.round_trip.response_time_s
        )
        self._cached_deadline = None
        self._spread_suspicion(verdict)

    def _confirm_suspicion(self, verdict: LivenessVerdict) -> None:
        """Count another accuser of a suspect, which shortens the suspicion timeout, and broadcast the confirmation."""
        if self._suspicions[verdict.node_id].confirm(verdict.accuser):
            self._cached_deadline = None
            self._spread_suspicion(verdict)

    def _spread_suspicion(self, verdict: LivenessVerdict) -> None:
        """Queue a suspicion for broadcast, once per accuser. This node's own suspicions are sent immediately."""
        self._broadcaster.queue_broadcast(("suspect", verdict.node_id, verdict.accuser), verdict)
        if verdict.accuser == self._local.node_id:
            self._broadcaster.flush_soon()

    def _merge_unknown_member(self, claim: MemberClaim, sender: NodeId, now: float) -> None:
        """Add an unknown node that a peer reports as suspect, dead or left, unless it is due to be forgotten."""
        claimed = claim.member
        if claimed.liveness is Liveness.SUSPECT:
            # A verdict applies only to a known member, so first add the node as alive.
            self.on_alive(replace(claimed, liveness=Liveness.ALIVE), now)
            self.on_verdict(LivenessVerdict.for_member(claimed, sender), now)
            return
        if claim.age_s < self._settings.retention_s(claimed.liveness) and self._decoder.is_compatible(claimed):
            entry = self._add_member(claimed, now)
            if entry is not None:
                # Keep the reported age. If the age restarted at 0, peers would pass a dead member back and forth and
                # never forget it.
                entry.changed_at = now - claim.age_s


def _reported_fields(member: Member) -> tuple[Liveness, Address, str]:
    """Return the fields whose changes trigger `LivenessChanged`."""
    return member.liveness, member.address, member.name
