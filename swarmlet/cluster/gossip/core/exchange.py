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

from swarmlet.cluster.gossip.core.claim_filter import UnauthorizedGossipFilter
from swarmlet.cluster.gossip.core.codec import encode_exchange
from swarmlet.cluster.gossip.core.conflicts import PacketDecoder
from swarmlet.cluster.gossip.core.events import ExchangeReply, StartPushPull
from swarmlet.cluster.gossip.core.liveness import LivenessTracker
from swarmlet.cluster.gossip.core.members import LIVE
from swarmlet.cluster.gossip.core.messages import (
    Digest,
    DigestEntry,
    ExchangeState,
    MemberClaim,
    NodeDelta,
    RecordEntry,
)
from swarmlet.cluster.gossip.core.records import RecordPublisher, RecordStore
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

# Estimates of the encoding overhead per delta (one node's writes) and per write.
NODE_OVERHEAD_BYTES = 96
ENTRY_OVERHEAD_BYTES = 16


def trim_deltas_to_budget(deltas: Iterable[NodeDelta], budget_bytes: int) -> tuple[tuple[NodeDelta, ...], bool]:
    """Trim deltas to a size budget, and return them with whether anything was omitted.

    Nodes take turns, each with its newest writes first (Scuttlebutt's scuttle-breadth), so every node's latest writes
    arrive even on a small budget. Omitted writes are excluded from the delta's spans, so the peer requests them again.
    A reset can't be split and is sent alone if necessary.
    """
    allocations = [_DeltaAllocation(delta) for delta in deltas]
    unfinished_allocations = list(allocations)
    spent_bytes = 0
    while unfinished_allocations:
        # One pass gives each delta one more write.
        still_unfinished: list[_DeltaAllocation] = []
        for allocation in unfinished_allocations:
            size_bytes = allocation.next_size_bytes()
            # The first item is always taken, or a reset that exceeds the budget could never be sent.
            is_first_item = spent_bytes == 0
            if not is_first_item and spent_bytes + size_bytes > budget_bytes:
                allocation.is_truncated = True
                continue
            spent_bytes += size_bytes
            allocation.take()
            if allocation.taken_count < len(allocation.delta.entries):
                still_unfinished.append(allocation)
        unfinished_allocations = still_unfinished

    # Leave out the deltas of which nothing fitted into the budget.
    trimmed_deltas = []
    for allocation in allocations:
        is_left_out = allocation.is_truncated and allocation.taken_count == 0
        if not is_left_out:
            trimmed_deltas.append(allocation.result())
    return tuple(trimmed_deltas), any(allocation.is_truncated for allocation in allocations)


class _DeltaAllocation(Struct):
    """The part of one delta that fits into the size budget so far."""

    delta: NodeDelta
    taken_count: int = 0
    """The number of writes taken from the start of the delta, which is sorted newest first."""
    is_truncated: bool = False
    """Whether the budget ran out before the whole delta was taken."""

    def next_size_bytes(self) -> int:
        """Return the size of the next write, or of the whole delta if it is a full copy, which can't be split."""
        entries = self.delta.entries
        if self.delta.reset:
            return NODE_OVERHEAD_BYTES + sum(map(_size_bytes, entries))
        overhead_bytes = 0 if self.taken_count else NODE_OVERHEAD_BYTES
        return overhead_bytes + (_size_bytes(entries[self.taken_count]) if entries else 0)

    def take(self) -> None:
        """Take the next write, or all writes if the delta is a full copy."""
        self.taken_count = len(self.delta.entries) if self.delta.reset else self.taken_count + 1

    def result(self) -> NodeDelta:
        """Return the delta with only the writes taken, and with its version ranges narrowed to those writes."""
        if not self.is_truncated or self.delta.reset:
            return self.delta
        entries = self.delta.entries[: self.taken_count]
        lowest_version = entries[-1].version
        spans = tuple((max(first, lowest_version), last) for first, last in self.delta.spans if last >= lowest_version)
        return replace(self.delta, spans=spans, entries=entries)


def _size_bytes(entry: RecordEntry) -> int:
    return ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"") + len(entry.signature)


SCHEDULED_MAX = 16
"""Maximum number of peers that wait for a triggered (not periodic) exchange."""
TRIGGERED_BATCH_MAX = 4
"""Maximum number of triggered exchanges that start at the same time."""
PARTNERS = 3
"""Regular exchange partners per node. With this many random ones, any two nodes are a few hops apart."""
ACCUSED_NOTIFIED_MAX = 128
"""Maximum number of peers that are told, per exchange, that the other side reports them as failed."""


class StateExchanger(GossipComponent):
    """The component that schedules and performs push-pull state exchanges."""

    def __init__(
        self,
        shared: SharedGossipState,
        liveness: LivenessTracker,
        records: RecordStore,
        record_publisher: RecordPublisher,
        decoder: PacketDecoder,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._liveness = liveness
        self._records = records
        self._record_publisher = record_publisher
        self._decoder = decoder
        self._shared = shared
        self._scheduled: dict[NodeId, Address] = {}
        """The peers that wait for a triggered exchange."""
        self._peer_ahead: tuple[NodeId, Address] | None = None
        """The peer most recently seen to have newer state than this node. It adds one exchange to the next batch."""
        self._partners: deque[NodeId] = deque(maxlen=PARTNERS)
        """The peers that this node catches up from in a large cluster, in rotation."""
        self._next_triggered_at = -inf
        """The earliest time for the next batch of exchanges that an event has triggered, as opposed to the timer."""
        self._next_periodic_at = now + self._random_interval_s()

    # Scheduling

    def schedule_exchange(self, node_id: NodeId, address: Address) -> None:
        """Schedule a state exchange with this peer soon."""
        if len(self._scheduled) < SCHEDULED_MAX and node_id != self._local.node_id:
            self._scheduled[node_id] = address

    def schedule_random_exchanges(self) -> None:
        """Schedule exchanges with a few random live peers."""
        for peer in self._members.random_live_peers(TRIGGERED_BATCH_MAX - 1):
            self.schedule_exchange(peer.node_id, peer.address)

    def catch_up(self, node_id: NodeId, address: Address) -> None:
        """Schedule a state exchange with a peer that has newer state.

        A later call replaces the peer, since one exchange brings most of the missing state.
        """
        self._peer_ahead = node_id, address

    def deadline(self) -> float:
        """Return the time at which the next exchange is due."""
        due = self._next_periodic_at if self._members.live else inf
        return min(due, self._next_triggered_at) if self._scheduled or self._peer_ahead else due

    def on_time(self, now: float) -> None:
        """Start the triggered and periodic exchanges that are due."""
        if (self._scheduled or self._peer_ahead) and now >= self._next_triggered_at:
            if self._peer_ahead:
                self.schedule_exchange(*self._choose_partner(*self._peer_ahead))
                self._peer_ahead = None
            gap_s = self._members.interval_scale_factor * self._cpu_backoff.multiplier * self._settings.exchange_gap_s
            self._next_triggered_at = now + gap_s
            for node_id in list(self._scheduled)[:TRIGGERED_BATCH_MAX]:
                self.start_exchange(self._scheduled.pop(node_id), now, node_id)

        # The periodic exchange goes to a random peer.
        if now >= self._next_periodic_at and self._members.live:
            self._next_periodic_at = now + self._random_interval_s()
            for peer in self._members.random_live_peers(1):
                self._partners.append(peer.node_id)
                self.start_exchange(peer.address, now, peer.node_id)

    def _choose_partner(self, node_id: NodeId, address: Address) -> tuple[NodeId, Address]:
        """Choose the peer to catch up from: in a large cluster, one of a few regular partners in rotation.

        Connecting to every peer that is ahead costs more than the exchanges, and most peers have the same state. Each
        periodic exchange replaces one partner.
        """
        # The factor is 1 in a small cluster, where this node contacts the given peer directly.
        if self._members.interval_scale_factor == 1:
            return node_id, address
        # Rotate to the next regular partner. The given peer becomes a partner instead if there are still too few, or if
        # that partner is unknown or has failed.
        partner = self._members.get(self._partners.popleft()) if len(self._partners) == PARTNERS else None
        if partner is not None and partner.liveness in LIVE:
            node_id = partner.node_id
            address = partner.address
        self._partners.append(node_id)
        return node_id, address

    def _random_interval_s(self) -> float:
        return self._members.interval_scale_factor * self._rng.uniform(
            self._settings.exchange_min_s, self._settings.exchange_max_s
        )

    # The three protocol steps

    def start_exchange(self, address: Address, now: float, receiver: NodeId | None = None) -> None:
        """Start a state exchange by sending this node's members and digests to an address."""
        digests = tuple(self._records.digest(entry.node_id) for entry in self._members.entries())
        state = ExchangeState(
            self._local.node_id, wants_response=True, members=self._member_claims(now), digests=digests
        )
        self._send_state(address, state, receiver)

    def on_request(self, payload: bytes, sender: NodeId | None, now: float) -> None:
        """Merge the state in a peer's request and emit the response."""
        state = self._decode_and_filter(payload, sender)
        reply = b""  # stays empty if the request is invalid or wants no response
        if state is not None:
            self._merge(state, now)
            if state.wants_response:
                requested_digests = self._digests_to_request(state.digests)
                deltas, is_truncated = self._deltas_for_peer(state.digests, include_unlisted_nodes=True)
                claims = self._member_claims(now)
                response = ExchangeState(
                    self._local.node_id,
                    wants_response=False,
                    members=claims,
                    digests=requested_digests,
                    deltas=deltas,
                    truncated=is_truncated,
                )
                reply = self._encode_state(response)
        self._effects.append(ExchangeReply(reply))

    def on_response(self, payload: bytes, sender: NodeId | None, now: float) -> None:
        """Merge a peer's response and send it the deltas that it lacks."""
        state = self._decode_and_filter(payload, sender) if payload else None
        if state is None:
            return
        self._merge(state, now)

        peer = self._members.get(state.sender)
        if peer is None:
            return
        deltas, is_truncated = self._deltas_for_peer(state.digests, include_unlisted_nodes=False)
        if deltas:
            self._send_state(
                peer.address, ExchangeState(self._local.node_id, wants_response=False, deltas=deltas), peer.node_id
            )
        # If either side omitted writes to stay within the size budget, another exchange transfers the rest.
        if state.truncated or is_truncated:
            self.schedule_exchange(peer.node_id, peer.address)

    def supersede_stale_own_records(self, generation: int, version: int, now: float) -> None:
        """Raise this node's generation if a peer has records of this node that seem newer than the current ones.

        Such records were written by an earlier run of the agent. A higher generation makes all peers discard them.
        """
        own = self._records.own
        local_generation = self._local.member.generation
        # Versions are comparable only within a generation. Just after a raise, the own records still have the old one.
        is_same_generation = generation == local_generation == own.generation
        if generation > local_generation or (is_same_generation and version > own.version):
            # The generation must rise even if the peer's equals ours: a new incarnation alone discards no records.
            self._local.raise_incarnation_above(max(generation, local_generation + 1), incarnation=0)
            self._liveness.announce(now)

    # Building and merging messages

    def _send_state(self, address: Address, state: ExchangeState, receiver: NodeId | None) -> None:
        """Emit the effect that sends a state exchange to a peer, unless the destination is this node itself."""
        # A known peer may have the same address as this node, if the two are in different private networks.
        if receiver or address != self._local.member.address:
            self._counters.exchanges += 1
            self._effects.append(StartPushPull(address, self._encode_state(state), receiver))

    def _encode_state(self, state: ExchangeState) -> bytes:
        version = self._members.common_protocol_version(self._local.versions)
        return encode_exchange(state, self._local.cluster, version, compress=True)

    def _decode_and_filter(self, payload: bytes, sender: NodeId | None) -> ExchangeState | None:
        """Decode a peer's state and drop its unauthorized claims. Return None if it is invalid or from this node."""
        state = self._decoder.decode_exchange_state(payload, sender)
        if state is not None and state.sender == self._local.node_id:
            self._counters.own_echoes += 1
            return None

        signers = self._local.signers
        if state is None or signers is None:
            return state
        claim_filter = UnauthorizedGossipFilter(self._shared, signers, self._records, state.sender)
        state = claim_filter.filter_exchange(state)

        # Fetch the records that lacked valid signatures from a trusted source: a Raft voter, or else their owner.
        if owners := claim_filter.unverified.incomplete:
            voters = [entry for entry in self._members.live if signers.is_voter(entry.node_id)]
            sources = voters or [entry for entry in self._members.live if entry.node_id in owners]
            for peer in self._members.sample(sources, 1):
                self.schedule_exchange(peer.node_id, peer.address)
        return state

    def _member_claims(self, now: float) -> tuple[MemberClaim, ...]:
        """Return the state of every known member, with the time since its liveness last changed."""
        return tuple(MemberClaim(entry.member, max(0.0, now - entry.changed_at)) for entry in self._members.entries())

    def _merge(self, state: ExchangeState, now: float) -> None:
        """Merge the members and records that a peer has sent into the local state."""
        # If most members are new to this node, it is joining. The others know those members, so don't rebroadcast.
        unknown_count = sum(claim.member.node_id not in self._members.view for claim in state.members)
        rebroadcast = unknown_count <= len(self._members.view)
        accused = []
        for claim in state.members:
            accuses_live_peer = self._liveness.merge(claim, state.sender, rebroadcast, now)
            if accuses_live_peer:
                accused.append(claim)
        # Tell the live peers that the sender reports as failed, so that they can refute the report.
        for claim in self._rng.sample(accused, min(ACCUSED_NOTIFIED_MAX, len(accused))):
            self._liveness.notify_accused(claim, state.sender)

        for delta in state.deltas:
            # Only this node writes its own records. A peer's copy of them is never merged, only checked for leftovers
            # of an earlier run of this agent.
            if delta.node_id == self._local.node_id:
                last_version = max((last for _, last in delta.spans), default=0)
                self.supersede_stale_own_records(delta.generation, last_version, now)
            else:
                self._record_publisher.merge(delta, state.sender, now)

    def _deltas_for_peer(
        self, digests: tuple[DigestEntry, ...], include_unlisted_nodes: bool
    ) -> tuple[tuple[NodeDelta, ...], bool]:
        """Return the record writes that the sender of the digests lacks, and whether some were omitted for size.

        With `include_unlisted_nodes`, the sender is assumed to have no records of the nodes for which it sent no
        digest.
        """
        peer_digests = {entry.node_id: entry for entry in digests}
        node_ids = set(peer_digests)
        if include_unlisted_nodes:
            node_ids.update(self._records.nodes())
        nodes = sorted(node_ids)
        # Shuffle so that the same nodes are not always delayed when the budget is exceeded.
        self._rng.shuffle(nodes)

        deltas = []
        for node_id in nodes:
            delta = self._records.get_copy(node_id).delta_for(peer_digests.get(node_id))
            if delta is not None:
                deltas.append(delta)
        return trim_deltas_to_budget(deltas, self._settings.deltas_size_bytes_max)

    def _digests_to_request(self, digests: tuple[DigestEntry, ...]) -> tuple[DigestEntry, ...]:
        """Return this node's digests of the records for which the sender has newer writes, to request those writes."""
        copies = ((self._records.get_copy(entry.node_id), entry) for entry in digests)
        return tuple(
            copy.digest() for copy, entry in copies if copy.node_id != self._local.node_id and copy.is_behind(entry)
        )


DIGESTS_PER_DATAGRAM = 4
"""Digests per datagram; few enough to leave most of the space for broadcasts."""
MISMATCHES_MAX = 64
"""Maximum number of digest mismatches that are tracked at the same time."""


class DigestMismatch(Struct, frozen=True):
    """A digest mismatch with a peer that triggers a state exchange if it persists until `due_at`."""

    entry: DigestEntry
    peer: NodeId
    due_at: float


class DigestComparer(GossipComponent):
    """Cheap detection of diverging records, using a few digests piggybacked on each probe and ack.

    The sender's own digest is always included. If a peer keeps having writes that this node lacks, an exchange is
    triggered; a brief mismatch is just a broadcast in flight. A copy that differs from its owner's records although it
    lacks no version is fetched again.
    """

    def __init__(self, shared: SharedGossipState, records: RecordStore, exchanger: StateExchanger) -> None:
        super().__init__(shared)
        self._records = records
        self._exchanger = exchanger
        self._mismatches: dict[NodeId, DigestMismatch] = {}

    def sample(self) -> Digest:
        """Return digests of this node's records and those of a few random peers."""
        own = self._records.own.digest()
        others = self._members.random_live_peers(DIGESTS_PER_DATAGRAM - 1)
        return Digest((own, *(self._records.digest(entry.node_id) for entry in others)))

    def on_digest(self, digest: Digest, sender: NodeId, now: float) -> None:
        """Compare received digests with the local copies and start tracking mismatches."""
        for entry in digest.entries:
            if entry.node_id == self._records.own.node_id:
                self._exchanger.supersede_stale_own_records(entry.generation, entry.top, now)
                continue

            copy = self._records.get_copy(entry.node_id)
            has_untrusted_peers = self._local.signers is not None  # only the simulator trusts every peer
            if has_untrusted_peers:
                # `compare_digest` excuses any difference in a copy that has hit its size limit (`overfull`). Withdraw
                # that excuse, because an untrusted peer may have filled the copy with old writes.
                copy.overfull = False
            is_copy_plausible = copy.compare_digest(entry, from_owner=sender == entry.node_id)
            if not is_copy_plausible:
                self._counters.copies_diverged += 1
                # This copy is wrong. Marking all versions as unseen makes the next exchange fetch everything again,
                # while the current values stay in use until then.
                copy.known.clear()
                copy.has_diverged = True
                # Only the owner's digest can prove a copy wrong, so the sender is the owner. Fetch from it directly.
                if has_untrusted_peers and (owner := self._members.get(sender)):
                    self._exchanger.schedule_exchange(sender, owner.address)

            # If the sender has newer writes, check again later, since their broadcast may still be on its way.
            is_new_mismatch = copy.is_behind(entry) and entry.node_id not in self._mismatches
            if is_new_mismatch and len(self._mismatches) < MISMATCHES_MAX:
                due_at = now + self._members.interval_scale_factor * self._settings.digest_patience_s
                self._mismatches[entry.node_id] = DigestMismatch(entry, sender, due_at)

    def deadline(self) -> float:
        """Return the time at which the oldest digest mismatch is rechecked."""
        return min((mismatch.due_at for mismatch in self._mismatches.values()), default=inf)

    def on_time(self, now: float) -> None:
        """Trigger a state exchange for each digest mismatch that has persisted."""
        for node_id, mismatch in list(self._mismatches.items()):
            if mismatch.due_at > now:
                continue
            del self._mismatches[node_id]
            peer = self._members.get(mismatch.peer)
            if peer is not None and peer.liveness in LIVE and self._records.get_copy(node_id).is_behind(mismatch.entry):
                self._exchanger.catch_up(peer.node_id, peer.address)
