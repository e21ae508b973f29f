"""Push-pull anti-entropy: two peers compare their full state over a stream and both keep the newer of everything.

1. The initiator sends its members and a digest of each node's records.
2. The peer responds with its members, the deltas that the initiator lacks, and digests of the records that it lacks
itself.
3. The initiator sends the deltas for those digests.

This repairs the loss of datagrams. It runs at random intervals, on joining, and when triggered by a returning peer, a
datagram from an unknown node or a digest mismatch.
"""

from collections import deque
from collections.abc import Iterable
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.codec import encode_exchange
from swarmlet.cluster.gossip.core.conflicts import PacketDecoder
from swarmlet.cluster.gossip.core.events import Exchange, ExchangeReply
from swarmlet.cluster.gossip.core.members import LIVE
from swarmlet.cluster.gossip.core.messages import (
    Digest,
    DigestEntry,
    ExchangeState,
    MemberClaim,
    NodeDelta,
    RecordEntry,
)
from swarmlet.cluster.gossip.core.records import RecordNews, Records
from swarmlet.cluster.gossip.core.screening import Screening
from swarmlet.cluster.gossip.core.shared import GossipPart, Shared
from swarmlet.cluster.gossip.core.verdicts import Verdicts
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

NODE_OVERHEAD_BYTES = 96
ENTRY_OVERHEAD_BYTES = 16


def within_budget(deltas: Iterable[NodeDelta], budget_bytes: int) -> tuple[tuple[NodeDelta, ...], bool]:
    """Trim deltas to a size budget, and return them with whether anything was omitted.

    Nodes take turns, each with its newest writes first (Scuttlebutt's scuttle-breadth), so every node's latest writes
    arrive even on a small budget. Omitted writes are excluded from the delta's spans, so the peer requests them again.
    A reset can't be split and is sent alone if necessary.
    """
    shares = [_Share(delta) for delta in deltas]
    growing = list(shares)
    spent_bytes = 0
    while growing:
        unfinished: list[_Share] = []
        for share in growing:
            size_bytes = share.next_size_bytes()
            if spent_bytes and spent_bytes + size_bytes > budget_bytes:
                share.cut = True
                continue
            spent_bytes += size_bytes
            share.take()
            if share.count < len(share.delta.entries):
                unfinished.append(share)
        growing = unfinished
    taken = tuple(share.result() for share in shares if share.count or not share.cut)
    return taken, any(share.cut for share in shares)


class _Share(Struct):
    delta: NodeDelta
    count: int = 0
    cut: bool = False

    def next_size_bytes(self) -> int:
        entries = self.delta.entries
        if self.delta.reset:
            return NODE_OVERHEAD_BYTES + sum(map(_size_bytes, entries))
        overhead_bytes = 0 if self.count else NODE_OVERHEAD_BYTES
        return overhead_bytes + (_size_bytes(entries[self.count]) if entries else 0)

    def take(self) -> None:
        self.count = len(self.delta.entries) if self.delta.reset else self.count + 1

    def result(self) -> NodeDelta:
        if not self.cut or self.delta.reset:
            return self.delta
        entries = self.delta.entries[: self.count]
        lowest = entries[-1].version
        spans = tuple((max(first, lowest), last) for first, last in self.delta.spans if last >= lowest)
        return replace(self.delta, spans=spans, entries=entries)


def _size_bytes(entry: RecordEntry) -> int:
    return ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"") + len(entry.signature)


WANTED_MAX = 16
PROMPTED_AT_ONCE = 4
PARTNERS = 3
"""Regular exchange partners per node. With this many random ones, any two nodes are a few hops apart."""
FORWARDED_MAX = 128
"""Maximum number of accusations forwarded to the accused per exchange. The rest follow with the next."""


class Exchanger(GossipPart):
    """The component that schedules and performs push-pull state exchanges."""

    def __init__(
        self,
        shared: Shared,
        verdicts: Verdicts,
        records: Records,
        record_news: RecordNews,
        decoder: PacketDecoder,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._verdicts, self._records, self._record_news, self._decoder = verdicts, records, record_news, decoder
        self._shared = shared
        self._wanted: dict[NodeId, Address] = {}
        self._ahead: tuple[NodeId, Address] | None = None
        self._partners: deque[NodeId] = deque(maxlen=PARTNERS)
        self._prompted_at = -inf
        self._next_at = now + self._interval_s()

    # Scheduling

    def want(self, node_id: NodeId, address: Address) -> None:
        """Schedule an exchange with this peer soon."""
        if len(self._wanted) < WANTED_MAX and node_id != self._local.node_id:
            self._wanted[node_id] = address

    def want_some(self) -> None:
        """Schedule exchanges with a few random live peers."""
        for peer in self._members.some_live(PROMPTED_AT_ONCE - 1):
            self.want(peer.node_id, peer.address)

    def catch_up(self, node_id: NodeId, address: Address) -> None:
        """Schedule an exchange with a peer that has newer state.

        Only the last such peer is kept, since one exchange brings most of the missing state.
        """
        self._ahead = node_id, address

    def deadline(self) -> float:
        """Return the time at which the next exchange is due."""
        due = self._next_at if self._members.live else inf
        return min(due, self._prompted_at) if self._wanted or self._ahead else due

    def on_time(self, now: float) -> None:
        """Start the triggered and periodic exchanges that are due."""
        if (self._wanted or self._ahead) and now >= self._prompted_at:
            if self._ahead:
                self.want(*self._instead_of(*self._ahead))
                self._ahead = None
            self._prompted_at = now + self._members.scale * self._pace.multiplier * self._settings.exchange_gap_s
            for node_id in list(self._wanted)[:PROMPTED_AT_ONCE]:
                self.ask(self._wanted.pop(node_id), now)
        if now >= self._next_at and self._members.live:
            self._next_at = now + self._interval_s()
            for peer in self._members.some_live(1):
                self._partners.append(peer.node_id)
                self.ask(peer.address, now)

    def _instead_of(self, node_id: NodeId, address: Address) -> tuple[NodeId, Address]:
        """Choose the peer to catch up from: in a large cluster, one of a few regular partners in rotation.

        Connecting to every peer that is ahead costs more than the exchanges, and most peers have the same state. Each
        periodic exchange replaces one partner.
        """
        if self._members.scale == 1:
            return node_id, address
        partner = self._members.get(self._partners.popleft()) if len(self._partners) == PARTNERS else None
        if partner is not None and partner.liveness in LIVE:
            node_id, address = partner.node_id, partner.address
        self._partners.append(node_id)
        return node_id, address

    def _interval_s(self) -> float:
        return self._members.scale * self._rng.uniform(self._settings.exchange_min_s, self._settings.exchange_max_s)

    # The three protocol steps

    def ask(self, address: Address, now: float) -> None:
        """Start an exchange by sending this node's members and digests to an address."""
        digests = tuple(self._records.digest(entry.node_id) for entry in self._members.entries())
        state = ExchangeState(self._local.node_id, True, members=self._claims(now), digests=digests)
        self._emit(address, state)

    def on_requested(self, payload: bytes, sender: NodeId | None, now: float) -> None:
        """Merge the state in a peer's request and emit the response."""
        state, reply = self._decoded(payload, sender), b""
        if state is not None:
            self._merge(state, now)
            if state.wants_answer:
                lacking, (deltas, cut) = self._lacking(state.digests), self._deltas(state.digests, whole_state=True)
                answer = ExchangeState(self._local.node_id, False, self._claims(now), lacking, deltas, truncated=cut)
                reply = self._encoded(answer)
        self._effects.append(ExchangeReply(reply))

    def on_answered(self, payload: bytes, sender: NodeId | None, now: float) -> None:
        """Merge a peer's response and send it the deltas that it lacks."""
        state = self._decoded(payload, sender) if payload else None
        if state is None:
            return
        self._merge(state, now)
        peer = self._members.get(state.sender)
        if peer is None:
            return
        deltas, cut = self._deltas(state.digests, whole_state=False)
        if deltas:
            self._emit(peer.address, ExchangeState(self._local.node_id, False, deltas=deltas))
        if state.truncated or cut:
            self.want(peer.node_id, peer.address)

    def hear_of_own(self, generation: int, version: int, now: float) -> None:
        """Raise this node's generation if a peer holds newer records of it, left by an earlier run."""
        own, local_generation = self._records.own, self._local.member.generation
        same_start = generation == local_generation == own.generation
        if generation > local_generation or (same_start and version > own.version):
            self._local.outbid(max(generation, local_generation + 1), 0)
            self._verdicts.announce(now)

    # Building and merging messages

    def _emit(self, address: Address, state: ExchangeState) -> None:
        if address != self._local.member.address:
            self._counters.exchanges += 1
            self._effects.append(Exchange(address, self._encoded(state)))

    def _encoded(self, state: ExchangeState) -> bytes:
        version = self._members.spoken_version(self._local.versions)
        return encode_exchange(state, self._local.cluster, version, self._settings.compress_exchanges)

    def _decoded(self, payload: bytes, sender: NodeId | None) -> ExchangeState | None:
        state = self._decoder.exchange(payload, sender)
        if state is not None and state.sender == self._local.node_id:
            self._counters.own_echoes += 1
            return None
        signers = self._local.signers
        if state is None or signers is None:
            return state
        screening = Screening(self._shared, signers, self._records, state.sender)
        state = screening.exchange(state)
        if owners := screening.doubts.incomplete:
            voters = [entry for entry in self._members.live if signers.is_voter(entry.node_id)]
            for peer in self._members.sample(voters or [e for e in self._members.live if e.node_id in owners], 1):
                self.want(peer.node_id, peer.address)
        return state

    def _claims(self, now: float) -> tuple[MemberClaim, ...]:
        return tuple(MemberClaim(entry.member, max(0.0, now - entry.changed_at)) for entry in self._members.entries())

    def _merge(self, state: ExchangeState, now: float) -> None:
        # A joining node learns the whole cluster here, which is not worth rebroadcasting.
        unknown_count = sum(claim.member.node_id not in self._members.view for claim in state.members)
        rebroadcast = unknown_count <= len(self._members.view)
        accused = [claim for claim in state.members if self._verdicts.merge(claim, state.sender, rebroadcast, now)]
        for claim in self._rng.sample(accused, min(FORWARDED_MAX, len(accused))):
            self._verdicts.tell_accused(claim, state.sender)
        for delta in state.deltas:
            if delta.node_id == self._local.node_id:
                self.hear_of_own(delta.generation, max((last for _, last in delta.spans), default=0), now)
            else:
                self._record_news.merge(delta, state.sender, now)

    def _deltas(self, digests: tuple[DigestEntry, ...], whole_state: bool) -> tuple[tuple[NodeDelta, ...], bool]:
        """Return the deltas that the sender of the digests lacks. With `whole_state`, it lacks all unlisted nodes."""
        theirs = {entry.node_id: entry for entry in digests}
        nodes = sorted(theirs.keys() | set(self._records.nodes())) if whole_state else sorted(theirs)
        # Shuffle so that the same nodes are not always delayed when the budget is exceeded.
        self._rng.shuffle(nodes)
        deltas = [self._records.copy_of(node_id).delta_for(theirs.get(node_id)) for node_id in nodes]
        return within_budget([delta for delta in deltas if delta is not None], self._settings.deltas_size_bytes_max)

    def _lacking(self, digests: tuple[DigestEntry, ...]) -> tuple[DigestEntry, ...]:
        """Return our digests of the nodes for which the sender has writes that we lack."""
        copies = ((self._records.copy_of(entry.node_id), entry) for entry in digests)
        return tuple(
            copy.digest() for copy, entry in copies if copy.node_id != self._local.node_id and copy.lacks(entry)
        )


ENTRIES = 4
"""Digests per datagram; few enough to leave most of the space for broadcasts."""
WATCHED_MAX = 64


class Difference(Struct, frozen=True):
    """A digest mismatch with a peer that triggers an exchange if it persists until `due_at`."""

    entry: DigestEntry
    peer: NodeId
    due_at: float


class Digests(GossipPart):
    """Cheap detection of diverging records, using a few digests piggybacked on each probe and ack.

    The sender's own digest is always included. If a peer keeps having writes that this node lacks, an exchange is
    triggered; a brief mismatch is just a broadcast in flight. A copy that differs from its owner's records although it
    lacks no version is fetched again.
    """

    def __init__(self, shared: Shared, records: Records, exchanger: Exchanger) -> None:
        super().__init__(shared)
        self._records, self._exchanger = records, exchanger
        self._differences: dict[NodeId, Difference] = {}

    def sample(self) -> Digest:
        """Return digests of this node's records and those of a few random peers."""
        own = self._records.own.digest()
        others = self._members.some_live(ENTRIES - 1)
        return Digest((own, *(self._records.digest(entry.node_id) for entry in others)))

    def hear(self, digest: Digest, sender: NodeId, now: float) -> None:
        """Compare received digests with the local copies and start tracking mismatches."""
        for entry in digest.entries:
            if entry.node_id == self._records.own.node_id:
                self._exchanger.hear_of_own(entry.generation, entry.top, now)
                continue
            copy = self._records.copy_of(entry.node_id)
            if self._local.signers:
                copy.overfull = False  # not an excuse here: a worker may have filled it with old writes
            if not copy.compare(entry, from_owner=sender == entry.node_id):
                self._counters.copies_diverged += 1
                copy.known.clear()
                copy.has_diverged = True
                if self._local.signers and (owner := self._members.get(sender)):
                    self._exchanger.want(sender, owner.address)
            if copy.lacks(entry) and entry.node_id not in self._differences and len(self._differences) < WATCHED_MAX:
                due_at = now + self._members.scale * self._settings.digest_patience_s
                self._differences[entry.node_id] = Difference(entry, sender, due_at)

    def deadline(self) -> float:
        """Return the time at which the oldest digest mismatch is rechecked."""
        return min((difference.due_at for difference in self._differences.values()), default=inf)

    def on_time(self, now: float) -> None:
        """Trigger an exchange for each digest mismatch that has persisted."""
        for node_id, difference in list(self._differences.items()):
            if difference.due_at > now:
                continue
            del self._differences[node_id]
            peer = self._members.get(difference.peer)
            if peer is not None and peer.liveness in LIVE and self._records.copy_of(node_id).lacks(difference.entry):
                self._exchanger.catch_up(peer.node_id, peer.address)
