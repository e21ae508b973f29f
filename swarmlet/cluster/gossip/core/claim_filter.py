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
"""Signatures verified per exchange, about 40 ms of work. Further claims are dropped and fetched again later."""


class UnverifiedClaims(Struct):
    """Gossip statements about other nodes that the sender could not prove, and that this node should verify."""

    accused: list[NodeId] = []
    """Nodes that a worker reports as failed, and that this node should probe."""
    incomplete: list[NodeId] = []
    """Nodes for whose records the sender lacked valid signatures, and which should be fetched from another peer."""


class UnauthorizedGossipFilter(GossipComponent):
    """A filter that drops the gossip messages which their authenticated sender is not authorized to send.

    Raft voters are trusted about all nodes. Any other node (a worker) is trusted only about itself.
    """

    def __init__(
        self, shared: SharedGossipState, signers: NodeSignatures, records: RecordStore, sender: NodeId
    ) -> None:
        super().__init__(shared)
        self._signers = signers
        self._records = records
        self._sender = sender
        self._sender_is_voter = signers.is_voter(sender)
        self._signature_checks_left = SIGNATURE_CHECKS_MAX
        self.unverified = UnverifiedClaims()

    def filter_packet(self, packet: Packet) -> Packet:
        """Return the datagram without the messages that its sender is not authorized to send."""
        filtered = [self._filter_message(message) for message in packet.messages]
        return Packet(packet.sender, tuple([message for message in filtered if message is not None]))

    def filter_exchange(self, state: ExchangeState) -> ExchangeState:
        """Return a push-pull state exchange without the members and record updates that its sender can't prove."""
        members = []
        for claim in state.members:
            if member := self._filter_member(claim.member):
                members.append(replace(claim, member=member))

        deltas = []
        for delta in state.deltas:
            if proven_delta := self._filter_delta(delta):
                deltas.append(proven_delta)
        return replace(state, members=tuple(members), deltas=tuple(deltas))

    def _filter_message(self, message: messages.Message) -> messages.Message | None:
        """Return the message, or the part of it that the sender is authorized to send, or None to drop it."""
        match message:
            case Member():
                return self._filter_member(message)
            case LivenessVerdict():
                return self._filter_verdict(message)
            case Record(node_id):
                if self._is_trusted_about(node_id):
                    return message
                return message if self._is_new(message) and self._verify_signature(message) else None
            case Digest(entries):
                return Digest(tuple([entry for entry in entries if self._accepts_digest_of(entry.node_id)]))
            case messages.PingRequest(_, target, address) if not self._sender_is_voter:
                # A worker may request a probe only of a member's known address. Otherwise it could make this node send
                # datagrams to any address.
                member = self._members.view.get(target)
                return message if member is not None and member.address == address else None
        return message

    # Members

    def _filter_member(self, claimed: Member) -> Member | None:
        """Return a claim about a member's state if the sender is trusted or the member has signed it, else None."""
        registered_name = self._signers.name_of(claimed.node_id)
        is_introduced_by_voter = registered_name is None and self._sender_is_voter
        # A member must use its registered name. Only a voter may announce a node that is not registered here yet.
        if registered_name != claimed.name and not is_introduced_by_voter:
            self._counters.claims_refused += 1
            return None
        if self._is_trusted_about(claimed.node_id):
            return claimed

        current = self._members.view.get(claimed.node_id)
        if current is None or current.liveness not in LIVE:
            # This sender is not trusted to report failures. For a node that is unknown or not live here, its report
            # would be stored without a chance to refute it. So drop a death, and reduce a suspicion to "alive".
            if claimed.liveness is Liveness.DEAD:
                return None
            if claimed.liveness is Liveness.SUSPECT:
                claimed = replace(claimed, liveness=Liveness.ALIVE)

        is_newer = current is None or claimed.precedence > current.precedence
        return claimed if is_newer and self._verify_signature(claimed) else None

    def _filter_verdict(self, verdict: LivenessVerdict) -> LivenessVerdict | None:
        """Return a verdict that a node is suspect, dead or has left if the verdict can be trusted, else None."""
        if self._is_trusted_about(verdict.node_id):
            return verdict

        # Drop a verdict that is outdated or already known. A repeated suspicion is kept, as it confirms the first.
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
        return self._filter_worker_accusation(verdict, current)

    def _filter_worker_accusation(self, verdict: LivenessVerdict, current: Member) -> LivenessVerdict | None:
        """Handle a failure report that no voter vouches for, and return the verdict to apply, if any.

        The report can't change a peer's liveness. It makes this node probe an alive peer, or counts as the sender's
        confirmation of an existing suspicion.
        """
        is_current = (verdict.generation, verdict.incarnation) == (current.generation, current.incarnation)
        if verdict.node_id == self._local.node_id:
            # This node refutes a report about itself by raising its incarnation number above the reported one. Accept
            # only the current number, or a worker could drive the number arbitrarily high.
            return verdict if is_current else None
        if current.liveness is Liveness.ALIVE:
            self.unverified.accused.append(verdict.node_id)
        elif current.liveness is Liveness.SUSPECT and is_current and verdict.accuser == self._sender:
            return LivenessVerdict.for_member(current, self._sender)
        return None

    # Records

    def _filter_delta(self, delta: NodeDelta) -> NodeDelta | None:
        """Reduce a batch of record writes from an untrusted sender to the new writes that their owner has signed.

        The owner is the node that wrote the records. Return None to drop the whole batch.
        """
        owner = delta.node_id
        generation = delta.generation
        if self._is_trusted_about(owner):
            return delta
        copy = self._records.get_copy(owner)  # this node's replica of the owner's records
        if generation < copy.generation:
            return None  # the writes are from an earlier run of the owner's agent
        if self._signers.name_of(owner) is None:
            return None  # the owner is unknown or removed

        new_writes = [entry for entry in delta.entries if self._is_new(entry.to_record(owner, generation))]
        signed_writes = tuple(
            entry for entry in new_writes if self._verify_signature(entry.to_record(owner, generation))
        )
        known_version = copy.version if generation == copy.generation else 0
        highest_proven_version = max([known_version, *(entry.version for entry in signed_writes)])

        # A delta's spans are the version ranges that the receiver marks as seen. Accept them only if every new write is
        # signed and they end at or below the highest proven version. A copy that has diverged from its owner's digest
        # accepts none, since a worker may have withheld a write.
        are_all_signed = len(signed_writes) == len(new_writes)
        are_spans_proven = all(last <= highest_proven_version for _, last in delta.spans)
        if are_all_signed and are_spans_proven and not delta.reset and not copy.has_diverged:
            if highest_proven_version == 0:
                return None  # without any signed write, nothing proves that this generation exists
            return NodeDelta(owner, generation, delta.spans, signed_writes)

        self.unverified.incomplete.append(owner)
        # Keep only the signed writes. Dropping the spans leaves the other versions missing, so they are requested
        # again. Dropping the `reset` flag prevents the sender from deleting records by omitting them.
        return NodeDelta(owner, generation, (), signed_writes) if signed_writes else None

    def _is_new(self, record: Record) -> bool:
        """Return whether a write is newer than the locally stored write to the same key."""
        copy = self._records.get_copy(record.node_id)
        return (record.generation, record.version) > (copy.generation, copy.version_of(record.key))

    def _accepts_digest_of(self, owner: NodeId) -> bool:
        """Return whether to accept the sender's digest (summary) of the records of the node `owner`."""
        if self._is_trusted_about(owner):
            return True
        is_registered_peer = owner != self._local.node_id and self._signers.name_of(owner) is not None
        # Once the local copy is known to differ from the owner's, only trusted senders are believed about it.
        return is_registered_peer and not self._records.get_copy(owner).has_diverged

    # Authorization and signatures

    def _is_trusted_about(self, node: NodeId) -> bool:
        return (self._sender_is_voter or node == self._sender) and not self._signers.is_removed(node)

    def _verify_signature(self, claim: Member | Record | LivenessVerdict) -> bool:
        """Return whether the claim has its author's valid signature. Return False once the check budget is spent."""
        if not self._signature_checks_left:
            return False
        self._signature_checks_left -= 1
        is_proven = has_valid_signature(claim, self._signers)
        if not is_proven:
            self._counters.claims_refused += 1
        return is_proven
