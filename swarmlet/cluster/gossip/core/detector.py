"""Failure detector: SWIM's probe protocol (section 3.1) with Lifeguard's nacks.

One peer is pinged per interval. If it does not ack within its usual round-trip time, it is pinged again, other peers
probe it indirectly, and the shell tries TCP. If nothing reaches it before the probe ends, it is suspected. Helpers that
get no ack send a `Nack`; if even that is missing, the fault may be local and the local health score rises. A peer whose
host accepts connections while its agent is silent is stalled: it is probed again, and suspected only if the stall
lasts. A received suspicion makes a few peers probe the suspect at once, which either confirms the suspicion or informs
the suspect.

Late acks must not cause extra work that delays more acks. So in a large cluster they also raise the local health score,
and the agent is pinged over a stream, whose handshake costs as much as a dozen datagrams, only after a whole probe has
failed.
"""

from math import inf

from msgspec import Struct, field

from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import SendTcpProbe, TcpProbeOutcome
from swarmlet.cluster.gossip.core.exchange import DigestComparer
from swarmlet.cluster.gossip.core.liveness import LivenessTracker
from swarmlet.cluster.gossip.core.members import LIVE, MemberEntry
from swarmlet.cluster.gossip.core.messages import Ack, Nack, Ping, PingRequest
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

PROBES_MAX = 64
INDIRECT_PROBES_MAX = 256
"""Limits on concurrent probes, direct and on behalf of peers. Excess probes are skipped, which gossip tolerates."""
PROBE_TIMEOUTS = 3
"""The timeouts in a probe (one direct, one each way through a helper); for a near peer, within an interval."""
NACK_AT = 0.8
"""Fraction of the timeout after which a nack is sent, so that it arrives before the probe ends."""
LATE_ACK_PENALTY = 2
"""Local health penalty for a late ack. It outweighs a timely ack's credit, so that late acks stay rare."""
REFUSED_PROBERS = 9
"""Average number of nodes that probe a peer whose port is closed. Each involves three helpers."""
STREAM_TIMEOUT_FRACTION = 0.9
"""Fraction of a probe's remaining time given to the stream probe, so that its outcome arrives in time."""


class Probe(Struct):
    """A probe of a peer that is in progress."""

    target: NodeId
    sequence: int
    started_at: float
    timeout_s: float
    indirect_at: float
    ends_at: float
    refused: bool = False
    accepted: bool = False
    """Whether the peer's host accepted a TCP connection."""
    stalled_since: float = inf
    """Start of the first of the consecutive probes that found the peer stalled."""
    asked: bool = False
    is_interrupted: bool = False
    """This agent stalled meanwhile, so the probe's duration says nothing about the peer."""
    retry_sequence: int | None = None
    """Sequence number of the second ping, to tell a late ack from a lost one (RFC 3522)."""
    relays: set[NodeId] = field(default_factory=set)
    nacks: int = 0

    @property
    def is_repeated(self) -> bool:
        """Whether this probe repeats an earlier one that found the peer's agent stalled."""
        return self.stalled_since < self.started_at

    @property
    def due_at(self) -> float:
        """The time of this probe's next timeout."""
        return self.ends_at if self.asked else min(self.indirect_at, self.ends_at)


class IndirectProbe(Struct):
    """An indirect probe made on behalf of another node."""

    origin: NodeId
    origin_address: Address
    origin_sequence: int
    target: NodeId
    nack_at: float
    ends_at: float

    @property
    def due_at(self) -> float:
        """The time at which to send the nack or give up."""
        return min(self.nack_at, self.ends_at)


class FailureDetector(GossipComponent):
    """The SWIM failure detector, which probes peers and suspects those that don't respond."""

    def __init__(
        self,
        shared: SharedGossipState,
        verdicts: LivenessTracker,
        broadcaster: Broadcaster,
        digests: DigestComparer,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._verdicts = verdicts
        self._broadcaster = broadcaster
        self._digests = digests
        self._sequence = self._rng.getrandbits(24)
        self._probe_at = now + self._rng.random() * self._settings.probe_interval_s
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, IndirectProbe] = {}

    # Timers

    def deadline(self) -> float:
        """Return the time at which the next probe or probe timeout is due."""
        due = self._probe_at if self._members.live else inf
        for probe in self._probes.values():
            due = min(due, probe.due_at)
        for relay in self._relays.values():
            due = min(due, relay.due_at)
        return due

    def on_time(self, now: float) -> None:
        """Handle expired probe timeouts and start the next periodic probe."""
        due_probes = [probe for probe in self._probes.values() if probe.due_at <= now]
        for probe in due_probes:
            if probe.ends_at <= now:
                self._fail(probe, now)
            else:
                self._probe_indirectly(probe, now)

        due_relays = [sequence for sequence, relay in self._relays.items() if relay.due_at <= now]
        for sequence in due_relays:
            self._relay_due(sequence, now)

        if now >= self._probe_at and self._members.live:
            # In a large cluster, the probes of other nodes make up for those that an overloaded node skips.
            stretch = max(self._awareness.multiplier, min(self._pace.multiplier, self._members.interval_scale_factor))
            self._probe_at = now + self._settings.probe_interval_s * stretch
            self._probe_next(now)

    def extend_timeouts(self, delay_s: float) -> None:
        """Extend running probes after this agent stalled, since their acks may be waiting in the socket."""
        for probe in self._probes.values():
            probe.indirect_at += delay_s
            probe.ends_at += delay_s
            probe.is_interrupted = True

    # Outgoing probes

    def maybe_probe_suspect(self, node_id: NodeId, now: float) -> None:
        """Probe a newly suspected node, with a probability such that only a few peers do so."""
        if self._members.is_randomly_selected(self._settings.prompted_peers):
            self.probe(node_id, now)

    def verify_accusation(self, node_id: NodeId, now: float) -> None:
        """Probe a node that an untrusted worker reports as failed, unless it was heard from recently."""
        entry = self._members.get(node_id)
        if entry is not None and now - entry.heard_at >= self._settings.evidence_s:
            self.probe(node_id, now)

    def probe(self, node_id: NodeId, now: float) -> None:
        """Probe a node now, unless it is dead, has left or is already being probed."""
        entry = self._members.get(node_id)
        if entry is not None and entry.liveness in LIVE:
            self._start(entry, now)

    def on_port_unreachable(self, address: Address, now: float) -> None:
        """Handle a closed port at the address by going straight to indirect probes."""
        for entry in self._members.live_peers_at_address(address):
            self._counters.refused_ports += 1
            probe = self._probe_of(entry.node_id)
            if probe is None and self._members.is_randomly_selected(REFUSED_PROBERS):
                probe = self._start(entry, now)
            if probe is not None:
                self._mark_refused(probe, now)

    def on_stream_probe_result(self, sequence: int, outcome: TcpProbeOutcome, now: float) -> None:
        """Apply the outcome of a TCP fallback probe, unless the probe has already ended."""
        if outcome is TcpProbeOutcome.ANSWERED:
            self._verdicts.record_contact(now)
        probe = self._probes.get(sequence)
        if probe is None:
            return
        if outcome is TcpProbeOutcome.ANSWERED:
            del self._probes[sequence]
            self._counters.stream_rescues += 1
            self._awareness.apply(-1)
            if (entry := self._members.get(probe.target)) is not None:
                entry.needs_stream = True
        elif outcome is TcpProbeOutcome.REFUSED:
            self._mark_refused(probe, now)
        elif outcome is TcpProbeOutcome.ACCEPTED:
            probe.accepted = True
            probe.stalled_since = min(probe.stalled_since, probe.started_at)

    def on_ack(self, sender: NodeId, ack: Ack, now: float) -> None:
        """Complete the probe that an ack belongs to, or forward the ack of an indirect probe."""
        # The target has responded to this node's own ping.
        probe = self._probe_of(sender)
        if probe is not None and ack.sequence in (probe.sequence, probe.retry_sequence):
            round_trip_s = None
            if ack.sequence == probe.sequence:
                round_trip_s = now - probe.started_at
                if (entry := self._members.get(sender)) is not None:
                    entry.distance.add_sample(round_trip_s)
            self._succeed(probe, round_trip_s)
            return

        # A peer has reached the target on behalf of this node.
        probe = self._probes.get(ack.sequence)
        if probe is not None and sender in probe.relays:
            self._succeed(probe, None)
            return

        # This node has reached the target on behalf of a peer.
        relay = self._relays.get(ack.sequence)
        if relay is not None and sender == relay.target:
            del self._relays[ack.sequence]
            self._broadcaster.send(relay.origin_address, relay.origin, [Ack(relay.origin_sequence)])

    def on_nack(self, sender: NodeId, nack: Nack) -> None:
        """Count a negative response to an indirect probe, which shows that this node's own network works."""
        probe = self._probes.get(nack.sequence)
        if probe is not None and sender in probe.relays:
            probe.nacks += 1

    def _succeed(self, probe: Probe, round_trip_s: float | None) -> None:
        """Complete a successful probe. `round_trip_s` is None unless the first direct ping was acked."""
        del self._probes[probe.sequence]
        entry = self._members.get(probe.target)
        settings = self._settings
        if entry is None:
            return

        entry.needs_stream = False
        timely_s = max(settings.probe_timeout_max_s, entry.round_trip.response_time_s)
        if round_trip_s is not None and not probe.is_interrupted:
            entry.round_trip.add_sample(round_trip_s)  # also a late one, or a distant peer would never be measured

        # The outcome also tells how healthy this node is.
        if round_trip_s is None:
            self._awareness.apply(-1)
        elif probe.asked:
            self._counters.late_acks += 1
            # In a small cluster one peer may simply be distant, which must not slow failure detection for the others.
            self._awareness.apply(LATE_ACK_PENALTY if self._members.interval_scale_factor > 1 else -1)
        elif round_trip_s <= timely_s:  # otherwise only the stretched timeout made it timely
            self._awareness.apply(-1)

    def _probe_next(self, now: float) -> None:
        node_id = self._members.probe_order.next([entry.node_id for entry in self._members.live], self._probeable)
        if node_id is not None:
            self.probe(node_id, now)

    def _probeable(self, node_id: NodeId) -> bool:
        entry = self._members.get(node_id)
        return entry is not None and entry.liveness in LIVE and self._probe_of(node_id) is None

    def _probe_of(self, node_id: NodeId) -> Probe | None:
        return next((probe for probe in self._probes.values() if probe.target == node_id), None)

    def _start(self, entry: MemberEntry, now: float) -> Probe | None:
        if self._probe_of(entry.node_id) is not None or len(self._probes) >= PROBES_MAX:
            return None

        settings = self._settings
        stretch = self._awareness.multiplier
        timeout_s = entry.round_trip.timeout_s(settings.probe_timeout_min_s, settings.probe_timeout_max_s, stretch)
        length_s = min(stretch * settings.probe_interval_s, PROBE_TIMEOUTS * timeout_s)
        length_s = max(length_s, PROBE_TIMEOUTS * entry.round_trip.response_time_s)

        sequence = self._next_sequence()
        probe = Probe(entry.node_id, sequence, now, timeout_s, now + timeout_s, now + length_s)
        self._probes[sequence] = probe
        self._counters.probes += 1
        self._ping(entry.address, entry.node_id, sequence)
        return probe

    def _mark_refused(self, probe: Probe, now: float) -> None:
        """Shorten a probe whose port is closed: it only remains to see whether helpers reach the node."""
        if not probe.refused:
            probe.refused = True
            probe.ends_at = min(probe.ends_at, now + probe.timeout_s)
            self._probe_indirectly(probe, now)

    def _probe_indirectly(self, probe: Probe, now: float) -> None:
        if probe.asked:
            return
        probe.asked = True
        entry = self._members.get(probe.target)
        if entry is None:
            return

        helpers = self._members.random_live_peers(
            self._settings.indirect_probes, excluded=probe.target, alive_only=True
        )
        for peer in helpers:
            probe.relays.add(peer.node_id)
            request = PingRequest(probe.sequence, probe.target, entry.address)
            self._broadcaster.send(peer.address, peer.node_id, [request])

        # Meanwhile, try the direct path again: by datagram, and over TCP.
        if not probe.refused:
            probe.retry_sequence = self._next_sequence()
            self._ping(entry.address, entry.node_id, probe.retry_sequence)
        if self._settings.stream_probes:
            self._counters.probes_by_stream += 1
            timeout_s = STREAM_TIMEOUT_FRACTION * (probe.ends_at - now)
            asks_agent = probe.is_repeated or entry.needs_stream
            self._effects.append(SendTcpProbe(probe.sequence, entry.node_id, entry.address, timeout_s, asks_agent))

    def _fail(self, probe: Probe, now: float) -> None:
        del self._probes[probe.sequence]
        self._counters.probes_failed += 1
        if not probe.refused:
            missing = len(probe.relays) - probe.nacks
            self._awareness.apply(missing if probe.relays and self._settings.nacks else 1)
        is_stalled = probe.accepted and not probe.refused
        # A false suspicion is costly in a large cluster, so a node that seems slow itself waits longer there.
        patience_s = self._settings.stall_patience_s * min(
            self._awareness.multiplier, self._members.interval_scale_factor**2
        )
        # the retry pings the agent
        if is_stalled and (not probe.is_repeated or now - probe.stalled_since < patience_s):
            self._probe_again(probe, now)
        else:
            self._verdicts.mark_suspect(probe.target, probe.refused, now)

    def _probe_again(self, probe: Probe, now: float) -> None:
        self._counters.stalled_probes += 1
        entry = self._members.get(probe.target)
        following = self._start(entry, now) if entry is not None and entry.liveness in LIVE else None
        if following is not None:
            following.stalled_since = probe.stalled_since

    # Incoming pings and indirect probe requests

    def on_ping(self, sender: NodeId, source: Address, ping: Ping) -> None:
        """Ack a ping that is addressed to this node."""
        if ping.target == self._local.node_id:
            self._broadcaster.send(source, sender, [Ack(ping.sequence), self._digests.sample()])

    def on_ping_request(self, sender: NodeId, source: Address, request: PingRequest, now: float) -> None:
        """Probe a target on behalf of the sender."""
        if request.target == self._local.node_id:
            self._broadcaster.send(source, sender, [Ack(request.sequence)])
            return
        if len(self._relays) >= INDIRECT_PROBES_MAX:
            return

        entry = self._members.get(request.target)
        settings = self._settings
        timeout_s = settings.probe_timeout_max_s
        if entry is not None:
            timeout_s = entry.round_trip.timeout_s(settings.probe_timeout_min_s, settings.probe_timeout_max_s)

        sequence = self._next_sequence()
        self._relays[sequence] = IndirectProbe(
            sender,
            source,
            request.sequence,
            request.target,
            now + NACK_AT * timeout_s,
            now + max(settings.probe_interval_s, 2 * timeout_s),
        )
        self._ping(request.address, request.target, sequence)

    def _relay_due(self, sequence: int, now: float) -> None:
        relay = self._relays[sequence]
        if relay.ends_at <= now:
            del self._relays[sequence]
            return
        relay.nack_at = inf
        if self._settings.nacks:
            self._broadcaster.send(relay.origin_address, relay.origin, [Nack(relay.origin_sequence)])

    def _ping(self, address: Address, target: NodeId, sequence: int) -> None:
        self._broadcaster.send(address, target, [Ping(sequence, target), self._digests.sample()])

    def _next_sequence(self) -> int:
        self._sequence = (self._sequence + 1) % (1 << 32)
        return self._sequence
