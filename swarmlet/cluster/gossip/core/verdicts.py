"""Who is alive, suspect, dead or gone, and how that changes: SWIM's rules with Lifeguard's suspicions.

- Only what stands above what is known changes anything (see `members`); every change is passed on as news.
- A failed probe makes a suspect, not a dead. A suspect that does not refute in time is declared dead.
- This node refutes whatever is said against it.
- A node that hears nobody declares nobody dead (see `Isolation`).
- A peer that was heard from a moment ago is not dead on somebody else's word; it becomes a suspect.
- In exchanges whole views meet, perhaps after a partition: what the other side says against a peer that is live
  here is told to that peer, who will refute if it can. Our own probes find it out if it can't.
"""

from enum import Enum, auto
from math import inf

from msgspec.structs import replace

from swarmlet.cluster.gossip.core.conflicts import Conflicts, PacketDecoder
from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import LivenessChanged
from swarmlet.cluster.gossip.core.members import LIVE, MemberEntry, RoundTrip
from swarmlet.cluster.gossip.core.messages import Member, MemberClaim, Verdict
from swarmlet.cluster.gossip.core.records import RecordNews
from swarmlet.cluster.gossip.core.shared import GossipPart, Shared
from swarmlet.cluster.gossip.core.signatures import signed
from swarmlet.cluster.gossip.core.suspicion import Isolation, Suspicion
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness


class Turn(Enum):
    """A change that other parts of the core act on."""

    SUSPECTED = auto()
    RETURNED = auto()
    """It was dead or gone and is alive."""


class Verdicts(GossipPart):
    def __init__(
        self, shared: Shared, broadcaster: Broadcaster, record_news: RecordNews, decoder: PacketDecoder, now: float
    ) -> None:
        super().__init__(shared)
        self._broadcaster, self._record_news, self._decoder = broadcaster, record_news, decoder
        self._conflicts = Conflicts(shared)
        self._isolation = Isolation(self._settings, now)
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._due_at: float | None = None
        """The first suspicion's deadline; None where it has to be found anew."""

    # This node

    def announce(self, now: float) -> None:
        """Tell everyone at once what this node says of itself now."""
        self._local.member = signed(self._local.member, self._local.signers)
        self._put(self._local.member, now)
        self._spread(self._local.member)
        self._broadcaster.hurry()

    def leave(self, now: float) -> None:
        self._local.member = signed(replace(self._local.member, liveness=Liveness.LEFT), self._local.signers)
        self._put(self._local.member, now)
        goodbye = Verdict.on(self._local.member, self._local.node_id)
        for peer in self._members.some_live(self._settings.leave_fanout):
            self._broadcaster.send(peer.address, peer.node_id, [goodbye])

    def _refute(self, said: Member | Verdict, now: float) -> None:
        local = self._local.member
        if (said.generation, said.incarnation) >= (local.generation, local.incarnation):
            self._local.outbid(said.generation, said.incarnation)
            self._counters.refutations += 1
            self._awareness.apply(1)
            self.announce(now)

    # What is heard

    def hear_alive(self, alive: Member, now: float, passed_on: bool = True) -> Turn | None:
        """`passed_on`: whether a stranger is told of to others."""
        if alive.node_id == self._local.node_id:
            local = self._local.member
            if alive.standing > local.standing and self._conflicts.check_twin(local, alive, now):
                self._refute(alive, now)
            return None
        if not self._decoder.welcomes(alive):
            return None
        entry = self._members.get(alive.node_id)
        if entry is None:
            if self._add(alive, now) is not None and passed_on:
                self._spread(alive)
            return None
        before = entry.member
        if alive.standing <= before.standing:
            return None
        self._conflicts.check_moved(entry, alive, now)
        self._change(entry, alive, now)
        self._spread(alive)
        return Turn.RETURNED if before.liveness not in LIVE else None

    def hear_verdict(self, verdict: Verdict, now: float) -> Turn | None:
        if verdict.node_id == self._local.node_id:
            self._refute(verdict, now)
            return None
        entry = self._members.get(verdict.node_id)
        if entry is None:
            return None
        if verdict.liveness is Liveness.SUSPECT and verdict.standing == entry.member.standing:
            self._confirm(verdict)
            return None
        if verdict.standing <= entry.member.standing:
            return None
        is_evidently_alive = entry.liveness is Liveness.ALIVE and now - entry.heard_at < self._settings.evidence_s
        if verdict.liveness is Liveness.DEAD and is_evidently_alive:
            self._broadcaster.send(entry.address, entry.node_id, [verdict])
            verdict = replace(verdict, liveness=Liveness.SUSPECT, signature=b"")
        if verdict.liveness is Liveness.SUSPECT:
            self._suspect(entry, verdict, now)
            return Turn.SUSPECTED
        self._change(entry, entry.member.judged(verdict), now)
        self._spread(verdict)
        return None

    def merge(self, claim: MemberClaim, sender: NodeId, passed_on: bool, now: float) -> bool:
        """One member of an exchange. True if the claim is against a live peer, who should be told of it."""
        said = claim.member
        if said.liveness is Liveness.ALIVE:
            self.hear_alive(said, now, passed_on)
            return False
        entry = self._members.get(said.node_id)
        if entry is None:
            self._merge_stranger(claim, sender, now)
            return False
        is_own = said.node_id == self._local.node_id
        if is_own or said.liveness is Liveness.LEFT or entry.liveness not in LIVE:
            self.hear_verdict(Verdict.on(said, sender), now)
            return False
        if said.standing <= entry.member.standing:
            return False
        self.hear_alive(replace(said, liveness=Liveness.ALIVE), now)
        return True

    def tell_accused(self, claim: MemberClaim, sender: NodeId) -> None:
        entry = self._members.get(claim.member.node_id)
        if entry is not None:
            self._broadcaster.send(entry.address, entry.node_id, [Verdict.on(claim.member, sender)])

    def accuse(self, node_id: NodeId, refused: bool, now: float) -> None:
        """Our own probe of a node failed; `refused`: because nobody listens on its port."""
        entry = self._members.get(node_id)
        if entry is None or entry.liveness not in LIVE:
            return
        verdict = self._own_verdict(entry, Liveness.SUSPECT)
        if entry.liveness is Liveness.ALIVE:
            self._suspect(entry, verdict, now)
            self._tell_voters(verdict)
        else:
            self._confirm(verdict)
        if refused:
            self._suspicions[node_id].shorten(self._settings.suspicion_refused_s)
            self._due_at = None

    def expel(self, entry: MemberEntry, now: float) -> None:
        """The node was removed from the cluster. Everybody learns that from the log."""
        self._change(entry, replace(entry.member, liveness=Liveness.DEAD), now)

    def _own_verdict(self, entry: MemberEntry, liveness: Liveness) -> Verdict:
        verdict, signers = Verdict.on(entry.member, self._local.node_id, liveness), self._local.signers
        return signed(verdict, signers) if signers and signers.is_voter(self._local.node_id) else verdict

    def _tell_voters(self, verdict: Verdict) -> None:
        """Nobody takes a worker's word, so a few voters should see for themselves at once."""
        signers = self._local.signers
        if signers and not signers.is_voter(self._local.node_id):
            voters = [e for e in self._members.live if e.liveness is Liveness.ALIVE and signers.is_voter(e.node_id)]
            for voter in self._members.sample(voters, self._settings.gossip_fanout):
                self._broadcaster.send(voter.address, voter.node_id, [verdict])

    # Time

    def deadline(self) -> float:
        if self._due_at is None:
            self._due_at = min((suspicion.deadline for suspicion in self._suspicions.values()), default=inf)
        return self._due_at

    def on_time(self, now: float) -> None:
        isolated_until = self._isolation.isolated_until(len(self._members.live), now)
        if isolated_until > now:
            self._due_at = max(self.deadline(), isolated_until)
            return
        for node_id in [node_id for node_id, s in self._suspicions.items() if s.deadline <= now]:
            entry = self._members.get(node_id)
            assert entry is not None and entry.liveness is Liveness.SUSPECT
            self._counters.deaths += 1
            verdict = self._own_verdict(entry, Liveness.DEAD)
            self._change(entry, entry.member.judged(verdict), now)
            self._spread(verdict)
            self._broadcaster.hurry()

    def heard(self, now: float) -> None:
        """Something came from a peer. After a long silence it may say more in a moment."""
        silent_s = self._isolation.heard(now)
        if silent_s:
            self.postpone(silent_s, now)

    def postpone(self, delay_s: float, now: float) -> None:
        """For so long suspects could not reach this agent: it heard nobody, or stood still."""
        for suspicion in self._suspicions.values():
            suspicion.since += min(delay_s, now - suspicion.since)
        self._due_at = None

    # Changes

    def _put(self, member: Member, now: float) -> MemberEntry:
        before = self._members.view.get(member.node_id)
        entry = self._members.put(member, now)
        if before is None or _reported(before) != _reported(member):
            self._effects.append(LivenessChanged(member))
        return entry

    def _add(self, member: Member, now: float) -> MemberEntry | None:
        if self._members.full:
            self._counters.members_refused += 1
            return None
        entry = self._put(member, now)
        self._conflicts.check_name(member)
        self._record_news.reveal(member.node_id)
        return entry

    def _change(self, entry: MemberEntry, member: Member, now: float) -> None:
        before = entry.member
        suspicion = self._suspicions.pop(entry.node_id, None)
        if suspicion is not None:
            self._due_at = None
            for accuser in suspicion.accusers:
                self._broadcaster.withdraw(("suspect", entry.node_id, accuser))
        self._put(member, now)
        if before.address != member.address:
            entry.round_trip = RoundTrip()
        if before.name != member.name or (before.liveness not in LIVE and member.liveness in LIVE):
            self._conflicts.check_name(member)

    def _spread(self, said: Member | Verdict) -> None:
        self._broadcaster.spread(("member", said.node_id), said)

    def _suspect(self, entry: MemberEntry, verdict: Verdict, now: float) -> None:
        self._change(entry, entry.member.judged(verdict), now)
        self._counters.suspicions += 1
        self._suspicions[entry.node_id] = Suspicion.begin(
            self._settings, verdict.accuser, self._members.node_count, now
        )
        self._due_at = None
        self._spread_suspicion(verdict)

    def _confirm(self, verdict: Verdict) -> None:
        if self._suspicions[verdict.node_id].confirm(verdict.accuser):
            self._due_at = None
            self._spread_suspicion(verdict)

    def _spread_suspicion(self, verdict: Verdict) -> None:
        self._broadcaster.spread(("suspect", verdict.node_id, verdict.accuser), verdict)
        if verdict.accuser == self._local.node_id:
            self._broadcaster.hurry()

    def _merge_stranger(self, claim: MemberClaim, sender: NodeId, now: float) -> None:
        said = claim.member
        if said.liveness is Liveness.SUSPECT:
            self.hear_alive(replace(said, liveness=Liveness.ALIVE), now)
            self.hear_verdict(Verdict.on(said, sender), now)
            return
        if claim.age_s < self._settings.kept_s(said.liveness) and self._decoder.welcomes(said):
            entry = self._add(said, now)
            if entry is not None:
                entry.changed_at = now - claim.age_s


def _reported(member: Member) -> tuple[Liveness, Address, str]:
    """What `LivenessChanged` tells changes of."""
    return member.liveness, member.address, member.name
