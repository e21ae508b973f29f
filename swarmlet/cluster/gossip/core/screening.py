"""Takes out of a datagram or an exchange what its sender may not say. The other parts believe what is left.

Rules, in a cluster with certificates:
- A node is believed about itself, under the name that the cluster knows it by. A voter is believed about everybody,
  since it screens what it hears, too. Nobody is believed about a removed node.
- What a worker passes on needs its author's signature. Only what would be news here is checked.
- A worker's accusation changes nothing: it makes this node probe the accused. It may confirm a suspicion, once.
- A worker can't raise a generation, an incarnation or a version above the highest that the owner has signed, and
  can't delete by leaving out. It can keep a write back; then the copy differs from its owner's digest, and what workers
  say that it comprises counts no more until the two are equal (`RecordCopy.has_diverged`).

Decision record 0171.
"""

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.gossip.core import messages
from swarmlet.cluster.gossip.core.members import LIVE
from swarmlet.cluster.gossip.core.messages import Digest, ExchangeState, Member, NodeDelta, Packet, Record, Verdict
from swarmlet.cluster.gossip.core.records import Records
from swarmlet.cluster.gossip.core.shared import GossipPart, Shared
from swarmlet.cluster.gossip.core.signatures import Signers, is_signed
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness

CHECKS_MAX = 256
"""Signatures that are checked of one exchange: some 40 ms. The rest comes from a voter, or with the next exchange."""


class Doubts(Struct):
    """What this node should find out by itself."""

    accused: list[NodeId] = []
    incomplete: list[NodeId] = []
    """Owners of records of which the sender could not prove all."""


class Screening(GossipPart):
    """Of one datagram or exchange, whose sender is proven."""

    def __init__(self, shared: Shared, signers: Signers, records: Records, sender: NodeId) -> None:
        super().__init__(shared)
        self._signers, self._records, self._sender = signers, records, sender
        self._is_of_voter = signers.is_voter(sender)
        self._checks_left = CHECKS_MAX
        self.doubts = Doubts()

    def packet(self, packet: Packet) -> Packet:
        passed = [self._message(message) for message in packet.messages]
        return Packet(packet.sender, tuple([message for message in passed if message is not None]))

    def exchange(self, state: ExchangeState) -> ExchangeState:
        members = tuple(replace(claim, member=said) for claim in state.members if (said := self._member(claim.member)))
        deltas = tuple(passed for delta in state.deltas if (passed := self._delta(delta)))
        return replace(state, members=members, deltas=deltas)

    def _message(self, message: messages.Message) -> messages.Message | None:
        match message:
            case Member():
                return self._member(message)
            case Verdict():
                return self._verdict(message)
            case Record(node_id):
                passes = self._speaks_for(node_id) or (self._is_news(message) and self._is_proven(message))
                return message if passes else None
            case Digest(entries):
                return Digest(tuple([each for each in entries if self._may_describe(each.node_id)]))
            case messages.PingRequest(_, target, address) if not self._is_of_voter:
                known = self._members.view.get(target)
                return message if known is not None and known.address == address else None
        return message

    # Members

    def _member(self, said: Member) -> Member | None:
        name = self._signers.name_of(said.node_id)
        if name != said.name and not (name is None and self._is_of_voter):
            self._counters.claims_refused += 1
            return None
        if self._speaks_for(said.node_id):
            return said
        known = self._members.view.get(said.node_id)
        if known is None or known.liveness not in LIVE:
            # A claim against a live peer is only told to that peer. Any other would be taken over as it is.
            if said.liveness is Liveness.DEAD:
                return None
            if said.liveness is Liveness.SUSPECT:
                said = replace(said, liveness=Liveness.ALIVE)
        return said if (known is None or said.standing > known.standing) and self._is_proven(said) else None

    def _verdict(self, said: Verdict) -> Verdict | None:
        if self._speaks_for(said.node_id):
            return said
        known = self._members.view.get(said.node_id)
        if known is None or said.standing < known.standing:
            return None
        if said.standing == known.standing and said.liveness is not Liveness.SUSPECT:
            return None
        if said.liveness is Liveness.LEFT:
            return said if self._is_proven(known.judged(said)) else None
        if said.signature and self._signers.is_voter(said.accuser) and self._is_proven(said):
            return said
        return self._accusation(said, known)

    def _accusation(self, said: Verdict, known: Member) -> Verdict | None:
        is_current = (said.generation, said.incarnation) == (known.generation, known.incarnation)
        if said.node_id == self._local.node_id:
            return said if is_current else None
        if known.liveness is Liveness.ALIVE:
            self.doubts.accused.append(said.node_id)
        elif known.liveness is Liveness.SUSPECT and is_current and said.accuser == self._sender:
            return Verdict.on(known, self._sender)
        return None

    # Records

    def _delta(self, delta: NodeDelta) -> NodeDelta | None:
        owner, generation = delta.node_id, delta.generation
        if self._speaks_for(owner):
            return delta
        copy = self._records.copy_of(owner)
        if generation < copy.generation or self._signers.name_of(owner) is None:
            return None
        news = [each for each in delta.entries if self._is_news(each.record_of(owner, generation))]
        proven = tuple(each for each in news if self._is_proven(each.record_of(owner, generation)))
        top = max([copy.version if generation == copy.generation else 0, *(each.version for each in proven)])
        is_whole = len(proven) == len(news) and all(last <= top for _, last in delta.spans)
        if is_whole and not delta.reset and not copy.has_diverged:
            return NodeDelta(owner, generation, delta.spans, proven) if top else None
        self.doubts.incomplete.append(owner)
        return NodeDelta(owner, generation, (), proven) if proven else None

    def _is_news(self, record: Record) -> bool:
        copy = self._records.copy_of(record.node_id)
        return (record.generation, record.version) > (copy.generation, copy.version_of(record.key))

    def _may_describe(self, owner: NodeId) -> bool:
        """Whether the sender's digest of that node's records is looked at."""
        if self._speaks_for(owner):
            return True
        is_peer = owner != self._local.node_id and self._signers.name_of(owner) is not None
        return is_peer and not self._records.copy_of(owner).has_diverged

    # Proofs

    def _speaks_for(self, node: NodeId) -> bool:
        return (self._is_of_voter or node == self._sender) and not self._signers.is_removed(node)

    def _is_proven(self, said: Member | Record | Verdict) -> bool:
        if not self._checks_left:
            return False
        self._checks_left -= 1
        is_proven = is_signed(said, self._signers)
        self._counters.claims_refused += not is_proven
        return is_proven
