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
        record_news: RecordPublisher,
        decoder: PacketDecoder,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._broadcaster = broadcaster
        self._record_news = record_news
        self._decoder = decoder
        self._conflicts = ConflictDetector(shared)
        self._isolation = IsolationDetector(self._settings, now)
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._due_at: float | None = None
        """Cached earliest suspicion deadline, or None if it must be recomputed."""

    # This node

    def announce(self, now: float) -> None:
        """Sign and immediately broadcast this node's current state."""
        self._local.member = sign_message(self._local.member, self._local.signers)
        self._put(self._local.member, now)
        self._broadcast(self._local.member)
        self._broadcaster.flush_soon()

    def leave(self, now: float) -> None:
        """Mark this node as left and notify a few peers."""
        self._local.member = sign_message(replace(self._local.member, liveness=Liveness.LEFT), self._local.signers)
        self._put(self._local.member, now)
        goodbye = LivenessVerdict.for_member(self._local.member, self._local.node_id)
        for peer in self._members.random_live_peers(self._settings.leave_fanout):
            self._broadcaster.send(peer.address, peer.node_id, [goodbye])

    def _refute(self, statement: Member | LivenessVerdict, now: float) -> None:
        local = self._local.member
        if (statement.generation, statement.incarnation) >= (local.generation, local.incarnation):
            self._local.raise_incarnation_above(statement.generation, statement.incarnation)
            self._counters.refutations += 1
            self._awareness.apply(1)
            self.announce(now)

    # Incoming statements

    def on_alive(self, alive: Member, now: float, passed_on: bool = True) -> LivenessTransition | None:
        """Apply an alive announcement. `passed_on` says whether to rebroadcast it for an unknown node."""
        if alive.node_id == self._local.node_id:
            local = self._local.member
            if alive.precedence > local.precedence and self._conflicts.check_duplicate_node(local, alive, now):
                self._refute(alive, now)
            return None

        if not self._decoder.is_compatible(alive):
            return None
        entry = self._members.get(alive.node_id)
        if entry is None:
            if self._add(alive, now) is not None and passed_on:
                self._broadcast(alive)
            return None

        before = entry.member
        if alive.precedence <= before.precedence:
            return None
        self._conflicts.check_address_flap(entry, alive, now)
        if before.liveness not in LIVE:
            # After a reboot, its tasks would otherwise seem ready until the new reports arrive.
            self._record_news.drop_earlier_generations(alive.node_id, alive.generation, now)
        self._change(entry, alive, now)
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
        if verdict.liveness is Liveness.SUSPECT and verdict.precedence == entry.member.precedence:
            self._confirm(verdict)
            return None
        if verdict.precedence <= entry.member.precedence:
            return None

        is_evidently_alive = entry.liveness is Liveness.ALIVE and now - entry.heard_at < self._settings.evidence_s
        if verdict.liveness is Liveness.DEAD and is_evidently_alive:
            # Tell the node directly, so that it can refute. The weakened verdict is not the one that was signed.
            self._broadcaster.send(entry.address, entry.node_id, [verdict])
            verdict = replace(verdict, liveness=Liveness.SUSPECT, signature=b"")

        if verdict.liveness is Liveness.SUSPECT:
            self._suspect(entry, verdict, now)
            return LivenessTransition.SUSPECTED
        self._change(entry, entry.member.with_verdict(verdict), now)
        self._broadcast(verdict)
        return None

    def merge(self, claim: MemberClaim, sender: NodeId, passed_on: bool, now: float) -> bool:
        """Apply a member's state from a push-pull exchange. Return True if it reports a live peer as failed."""
        claimed = claim.member
        if claimed.liveness is Liveness.ALIVE:
            self.on_alive(claimed, now, passed_on)
            return False
        entry = self._members.get(claimed.node_id)
        if entry is None:
            self._merge_unknown_member(claim, sender, now)
            return False
        is_own = claimed.node_id == self._local.node_id
        if is_own or claimed.liveness is Liveness.LEFT or entry.liveness not in LIVE:
            self.on_verdict(LivenessVerdict.for_member(claimed, sender), now)
            return False
        if claimed.precedence <= entry.member.precedence:
            return False
        # Adopt only the incarnation. After a partition, the other side reports healthy nodes as dead.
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
            self._suspect(entry, verdict, now)
            self._notify_voters(verdict)
        else:
            self._confirm(verdict)
        if refused:
            self._suspicions[node_id].shorten(self._settings.suspicion_refused_s)
            self._due_at = None

    def mark_removed(self, entry: MemberEntry, now: float) -> None:
        """Mark a removed node as dead. No broadcast is needed, since all nodes learn of it from the Raft log."""
        self._change(entry, replace(entry.member, liveness=Liveness.DEAD), now)

    def _own_verdict(self, entry: MemberEntry, liveness: Liveness) -> LivenessVerdict:
        verdict = LivenessVerdict.for_member(entry.member, self._local.node_id, liveness)
        signers = self._local.signers
        return sign_message(verdict, signers) if signers and signers.is_voter(self._local.node_id) else verdict

    def _notify_voters(self, verdict: LivenessVerdict) -> None:
        """Send a worker's suspicion to a few voters, which verify it, since workers are not trusted."""
        signers = self._local.signers
        if signers and not signers.is_voter(self._local.node_id):
            voters = [e for e in self._members.live if e.liveness is Liveness.ALIVE and signers.is_voter(e.node_id)]
            for voter in self._members.sample(voters, self._settings.gossip_fanout):
                self._broadcaster.send(voter.address, voter.node_id, [verdict])

    # Timers

    def deadline(self) -> float:
        """Return the time at which the next suspicion expires."""
        if self._due_at is None:
            self._due_at = min((suspicion.deadline for suspicion in self._suspicions.values()), default=inf)
        return self._due_at

    def on_time(self, now: float) -> None:
        """Declare suspects dead whose timeout has expired, unless this node is isolated."""
        isolated_until = self._isolation.isolated_until(len(self._members.live), now)
        if isolated_until > now:
            self._due_at = max(self.deadline(), isolated_until)
            return

        expired = [node_id for node_id, suspicion in self._suspicions.items() if suspicion.deadline <= now]
        for node_id in expired:
            entry = self._members.get(node_id)
            assert entry is not None and entry.liveness is Liveness.SUSPECT
            self._counters.failures += 1
            verdict = self._own_verdict(entry, Liveness.DEAD)
            self._change(entry, entry.member.with_verdict(verdict), now)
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
            suspicion.since += min(delay_s, now - suspicion.since)
        self._due_at = None

    # State changes

    def _put(self, member: Member, now: float) -> MemberEntry:
        before = self._members.view.get(member.node_id)
        entry = self._members.put(member, now)
        if before is None or _reported_fields(before) != _reported_fields(member):
            self._effects.append(LivenessChanged(member))
        return entry

    def _add(self, member: Member, now: float) -> MemberEntry | None:
        if self._members.full:
            self._counters.members_refused += 1
            return None
        entry = self._put(member, now)
        self._conflicts.check_duplicate_name(member)
        self._record_news.report_early_records(member.node_id)
        return entry

    def _change(self, entry: MemberEntry, member: Member, now: float) -> None:
        before = entry.member
        suspicion = self._suspicions.pop(entry.node_id, None)
        if suspicion is not None:
            self._due_at = None
            # Suspicions are queued under their own keys, so the new state does not replace them.
            for accuser in suspicion.accusers:
                self._broadcaster.cancel_broadcast(("suspect", entry.node_id, accuser))
        self._put(member, now)
        if before.address != member.address:
            entry.round_trip = RoundTripEstimator()
        if before.name != member.name or (before.liveness not in LIVE and member.liveness in LIVE):
            self._conflicts.check_duplicate_name(member)

    def _broadcast(self, statement: Member | LivenessVerdict) -> None:
        self._broadcaster.queue_broadcast(("member", statement.node_id), statement)

    def _suspect(self, entry: MemberEntry, verdict: LivenessVerdict, now: float) -> None:
        self._change(entry, entry.member.with_verdict(verdict), now)
        self._counters.suspicions += 1
        self._suspicions[entry.node_id] = Suspicion.begin(
            self._settings, verdict.accuser, self._members.node_count, now, entry.round_trip.response_time_s
        )
        self._due_at = None
        self._spread_suspicion(verdict)

    def _confirm(self, verdict: LivenessVerdict) -> None:
        if self._suspicions[verdict.node_id].confirm(verdict.accuser):
            self._due_at = None
            self._spread_suspicion(verdict)

    def _spread_suspicion(self, verdict: LivenessVerdict) -> None:
        self._broadcaster.queue_broadcast(("suspect", verdict.node_id, verdict.accuser), verdict)
        if verdict.accuser == self._local.node_id:
            self._broadcaster.flush_soon()

    def _merge_unknown_member(self, claim: MemberClaim, sender: NodeId, now: float) -> None:
        claimed = claim.member
        if claimed.liveness is Liveness.SUSPECT:
            self.on_alive(replace(claimed, liveness=Liveness.ALIVE), now)
            self.on_verdict(LivenessVerdict.for_member(claimed, sender), now)
            return
        if claim.age_s < self._settings.retention_s(claimed.liveness) and self._decoder.is_compatible(claimed):
            entry = self._add(claimed, now)
            if entry is not None:
                # Keep the age, or peers would pass a dead member back and forth and never forget it.
                entry.changed_at = now - claim.age_s


def _reported_fields(member: Member) -> tuple[Liveness, Address, str]:
    """Return the fields whose changes trigger `LivenessChanged`."""
    return member.liveness, member.address, member.name
