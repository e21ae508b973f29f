"""Removal of unauthorized claims from incoming gossip. The other components trust whatever remains.

Rules:

- A node is trusted about itself, under its registered name. A voter is trusted about all nodes, since it also filters
  its input. Claims about a removed node are never accepted.
- A claim forwarded by a worker needs its author's signature. Only new claims are verified.
- A worker's accusation only makes this node probe the accused. It may confirm an existing suspicion, once.
- A worker can't raise a generation, incarnation or version above the highest that the owner has signed, and can't
  delete by omission. It can withhold a write; the copy then differs from the owner's digest, and workers' version spans
  are ignored until the two match again (`NodeRecordsReplica.has_diverged`).
"""

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.gossip.core import messages
from swarmlet.cluster.gossip.core.members import LIVE
from swarmlet.cluster.gossip.core.messages import (
    Digest,
    ExchangeState,
    LivenessVerdict,
    Member,
    NodeDelta,
    Packet,
    Record,
)
from swarmlet.cluster.gossip.core.records import RecordStore
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.cluster.gossip.core.signatures import NodeSignatures, has_valid_signature
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness

SIGNATURE_CHECKS_MAX = 256
"""Signatures verified per exchange, about 40 ms of work. The rest comes from a voter or a later exchange."""


class UnverifiedClaims(Struct):
    """Gossip statements about other nodes that the sender could not prove, and that this node should verify."""

    accused: list[NodeId] = []
    incomplete: list[NodeId] = []
    """Nodes whose records the sender could not fully prove."""


class UnauthorizedGossipFilter(GossipComponent):
    """A filter that drops the gossip messages which their authenticated sender is not authorized to send."""

    def __init__(
        self, shared: SharedGossipState, signers: NodeSignatures, records: RecordStore, sender: NodeId
    ) -> None:
        super().__init__(shared)
        self._signers = signers
        self._records = records
        self._sender = sender
        self._sender_is_voter = signers.is_voter(sender)
        self._checks_left = SIGNATURE_CHECKS_MAX
        self.unverified = UnverifiedClaims()

    def filter_packet(self, packet: Packet) -> Packet:
        """Return the datagram without the messages that its sender is not authorized to send."""
        passed = [self._message(message) for message in packet.messages]
        return Packet(packet.sender, tuple([message for message in passed if message is not None]))

    def filter_exchange(self, state: ExchangeState) -> ExchangeState:
        """Return a push-pull state exchange without the members and record updates that its sender can't prove."""
        members = []
        for claim in state.members:
            if member := self._member(claim.member):
                members.append(replace(claim, member=member))

        deltas = []
        for delta in state.deltas:
            if proven_delta := self._delta(delta):
                deltas.append(proven_delta)
        return replace(state, members=tuple(members), deltas=tuple(deltas))

    def _message(self, message: messages.Message) -> messages.Message | None:
        match message:
            case Member():
                return self._member(message)
            case LivenessVerdict():
                return self._verdict(message)
            case Record(node_id):
                if self._is_trusted_about(node_id):
                    return message
                return message if self._is_new(message) and self._verify_signature(message) else None
            case Digest(entries):
                return Digest(tuple([entry for entry in entries if self._may_describe(entry.node_id)]))
            case messages.PingRequest(_, target, address) if not self._sender_is_voter:
                # Otherwise a worker could make this node send datagrams to any address.
                member = self._members.view.get(target)
                return message if member is not None and member.address == address else None
        return message

    # Members

    def _member(self, claimed: Member) -> Member | None:
        registered_name = self._signers.name_of(claimed.node_id)
        is_introduced_by_voter = registered_name is None and self._sender_is_voter
        if registered_name != claimed.name and not is_introduced_by_voter:
            self._counters.claims_refused += 1
            return None
        if self._is_trusted_about(claimed.node_id):
            return claimed

        current = self._members.view.get(claimed.node_id)
        if current is None or current.liveness not in LIVE:
            # A claim against a live peer is only forwarded to that peer, but any other claim would be applied as is.
            if claimed.liveness is Liveness.DEAD:
                return None
            if claimed.liveness is Liveness.SUSPECT:
                claimed = replace(claimed, liveness=Liveness.ALIVE)

        is_news = current is None or claimed.precedence > current.precedence
        return claimed if is_news and self._verify_signature(claimed) else None

    def _verdict(self, verdict: LivenessVerdict) -> LivenessVerdict | None:
        if self._is_trusted_about(verdict.node_id):
            return verdict

        # Drop a verdict that is no news. A repeated suspicion is news: it confirms the first.
        current = self._members.view.get(verdict.node_id)
        if current is None or verdict.precedence < current.precedence:
            return None
        if verdict.precedence == current.precedence and verdict.liveness is not Liveness.SUSPECT:
            return None

        if verdict.liveness is Liveness.LEFT:
            # Only the node itself can announce that it has left, so this needs its own signature.
            return verdict if self._verify_signature(current.with_verdict(verdict)) else None
        if verdict.signature and self._signers.is_voter(verdict.accuser) and self._verify_signature(verdict):
            return verdict
        return self._accusation(verdict, current)

    def _accusation(self, verdict: LivenessVerdict, current: Member) -> LivenessVerdict | None:
        is_current = (verdict.generation, verdict.incarnation) == (current.generation, current.incarnation)
        if verdict.node_id == self._local.node_id:
            # Refuting an invented incarnation would let a worker raise this node's counters at will.
            return verdict if is_current else None
        if current.liveness is Liveness.ALIVE:
            self.unverified.accused.append(verdict.node_id)
        elif current.liveness is Liveness.SUSPECT and is_current and verdict.accuser == self._sender:
            return LivenessVerdict.for_member(current, self._sender)
        return None

    # Records

    def _delta(self, delta: NodeDelta) -> NodeDelta | None:
        owner = delta.node_id
        generation = delta.generation
        if self._is_trusted_about(owner):
            return delta
        copy = self._records.get_copy(owner)
        if generation < copy.generation or self._signers.name_of(owner) is None:
            return None

        new_writes = [entry for entry in delta.entries if self._is_new(entry.to_record(owner, generation))]
        proven = tuple(entry for entry in new_writes if self._verify_signature(entry.to_record(owner, generation)))
        known_version = copy.version if generation == copy.generation else 0
        top = max([known_version, *(entry.version for entry in proven)])

        # The spans are accepted only if every new write is signed and they claim no version that is unproven here.
        is_complete = len(proven) == len(new_writes) and all(last <= top for _, last in delta.spans)
        if is_complete and not delta.reset and not copy.has_diverged:
            return NodeDelta(owner, generation, delta.spans, proven) if top else None

        self.unverified.incomplete.append(owner)
        # Without spans, the unproven versions stay missing and are requested again. Without `reset`, nothing is deleted
        # by omission.
        return NodeDelta(owner, generation, (), proven) if proven else None

    def _is_new(self, record: Record) -> bool:
        copy = self._records.get_copy(record.node_id)
        return (record.generation, record.version) > (copy.generation, copy.version_of(record.key))

    def _may_describe(self, owner: NodeId) -> bool:
        """Return whether to accept the sender's digest of that node's records."""
        if self._is_trusted_about(owner):
            return True
        is_peer = owner != self._local.node_id and self._signers.name_of(owner) is not None
        return is_peer and not self._records.get_copy(owner).has_diverged

    # Authorization and signatures

    def _is_trusted_about(self, node: NodeId) -> bool:
        return (self._sender_is_voter or node == self._sender) and not self._signers.is_removed(node)

    def _verify_signature(self, claim: Member | Record | LivenessVerdict) -> bool:
        if not self._checks_left:
            return False
        self._checks_left -= 1
        is_proven = has_valid_signature(claim, self._signers)
        self._counters.claims_refused += not is_proven
        return is_proven
