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
TIMEOUTS_PER_PROBE = 3
"""Length of a probe in round-trip timeouts: one for the direct ping, and two for a ping through another peer."""
NACK_TIMEOUT_FRACTION = 0.8
"""Fraction of the timeout after which a helper sends its nack, so that the nack arrives before the probe ends."""
LATE_ACK_PENALTY = 2
"""Added to the local health score for a late ack, which lengthens timeouts. Two timely acks take it back."""
HEALTH_CREDIT = -1
"""Change of the local health score after a successful probe. A lower score is healthier."""
CLOSED_PORT_PROBERS = 9
"""Many nodes may notice that a peer's port is closed. On average, only this many of them start a probe of it."""
STREAM_TIMEOUT_FRACTION = 0.9
"""Fraction of a probe's remaining time given to the stream probe, so that its outcome arrives in time."""


class Probe(Struct):
    """A probe of a peer that is in progress."""

    target: NodeId
    sequence: int
    started_at: float
    timeout_s: float
    indirect_at: float
    """When to ask other peers (helpers) to ping the target, if the direct ping is still unanswered."""
    ends_at: float
    refused: bool = False
    """Whether the target's host has reported that the gossip port is closed."""
    is_connection_accepted: bool = False
    """Whether the peer's host accepted a TCP connection."""
    stalled_since: float = inf
    """Since when consecutive probes have found the target's host up but its agent silent. Infinite if they haven't."""
    has_asked_helpers: bool = False
    """Whether the indirect phase of the probe has begun."""
    is_interrupted: bool = False
    """Whether this agent itself stalled during the probe, so that the duration is no valid round-trip time."""
    retry_sequence: int | None = None
    """Sequence number of the second ping, to tell a late ack from a lost one (RFC 3522)."""
    helpers: set[NodeId] = field(default_factory=set)
    """The peers that were asked to ping the target on behalf of this node."""
    nack_count: int = 0
    """How many helpers have reported that the target did not respond to them either."""

    @property
    def is_repeated(self) -> bool:
        """Whether this probe repeats an earlier one that found the peer's agent stalled."""
        return self.stalled_since < self.started_at

    @property
    def due_at(self) -> float:
        """The time of this probe's next timeout."""
        return self.ends_at if self.has_asked_helpers else min(self.indirect_at, self.ends_at)


class IndirectProbe(Struct):
    """An indirect probe made on behalf of another node."""

    origin: NodeId
    """The node that requested the probe and gets the ack or nack."""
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
        liveness: LivenessTracker,
        broadcaster: Broadcaster,
        digest_comparer: DigestComparer,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._liveness = liveness
        self._broadcaster = broadcaster
        self._digest_comparer = digest_comparer
        # Sequence numbers match acks to pings. Both tables below are keyed by them.
        self._sequence = self._rng.getrandbits(24)
        self._next_probe_at = now + self._rng.random() * self._settings.probe_interval_s
        self._probes: dict[int, Probe] = {}
        self._indirect_probes: dict[int, IndirectProbe] = {}

    # Timers

    def deadline(self) -> float:
        """Return the time at which the next probe or probe timeout is due."""
        due = self._next_probe_at if self._members.live else inf
        for probe in self._probes.values():
            due = min(due, probe.due_at)
        for indirect_probe in self._indirect_probes.values():
            due = min(due, indirect_probe.due_at)
        return due

    def on_time(self, now: float) -> None:
        """Handle expired probe timeouts and start the next periodic probe."""
        due_probes = [probe for probe in self._probes.values() if probe.due_at <= now]
        for probe in due_probes:
            if probe.ends_at <= now:
                self._on_probe_failed(probe, now)
            else:
                self._probe_indirectly(probe, now)

        due_sequences = [
            sequence for sequence, indirect_probe in self._indirect_probes.items() if indirect_probe.due_at <= now
        ]
        for sequence in due_sequences:
            self._on_indirect_probe_timeout(sequence, now)

        if now >= self._next_probe_at and self._members.live:
            # Probe less often if this node is slow. CPU overload may lengthen the interval only in a large cluster,
            # where the probes of other nodes make up for the skipped ones.
            cpu_slowdown = min(self._cpu_backoff.multiplier, self._members.interval_scale_factor)
            slowdown = max(self._local_health.multiplier, cpu_slowdown)
            self._next_probe_at = now + self._settings.probe_interval_s * slowdown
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
            self._start_probe(entry, now)

    def on_port_unreachable(self, address: Address, now: float) -> None:
        """Handle a report that a peer's gossip port is closed: ask other peers to ping it, without waiting."""
        for entry in self._members.live_peers_at_address(address):
            self._counters.refused_ports += 1
            probe = self._find_running_probe(entry.node_id)
            # Many nodes may notice the closed port at once, so only a random few start a probe.
            if probe is None and self._members.is_randomly_selected(CLOSED_PORT_PROBERS):
                probe = self._start_probe(entry, now)
            if probe is not None:
                self._mark_refused(probe, now)

    def on_stream_probe_result(self, sequence: int, outcome: TcpProbeOutcome, now: float) -> None:
        """Apply the outcome of a TCP fallback probe, unless the probe has already ended."""
        if outcome is TcpProbeOutcome.ANSWERED:
            self._liveness.record_contact(now)
        probe = self._probes.get(sequence)
        if probe is None:
            return
        if outcome is TcpProbeOutcome.ANSWERED:
            del self._probes[sequence]
            self._counters.stream_rescues += 1
            self._local_health.apply(HEALTH_CREDIT)
            if (entry := self._members.get(probe.target)) is not None:
                # UDP to this peer seems to be blocked, so the next probe pings its agent over TCP right away.
                entry.needs_stream = True
        elif outcome is TcpProbeOutcome.REFUSED:
            self._mark_refused(probe, now)
        elif outcome is TcpProbeOutcome.ACCEPTED:
            # The kernel accepted the connection, which shows that the host is up but not that the agent works.
            probe.is_connection_accepted = True
            # The stall dates from this probe's start, unless an earlier probe has found it already.
            probe.stalled_since = min(probe.stalled_since, probe.started_at)

    def on_ack(self, sender: NodeId, ack: Ack, now: float) -> None:
        """Complete the probe that an ack belongs to, or forward the ack of an indirect probe."""
        # The target has responded to this node's own ping.
        probe = self._find_running_probe(sender)
        if probe is not None and ack.sequence in (probe.sequence, probe.retry_sequence):
            round_trip_s = None
            # Only the first ping was sent at `started_at`, so only its ack yields a round-trip time.
            if ack.sequence == probe.sequence:
                round_trip_s = now - probe.started_at
                if (entry := self._members.get(sender)) is not None:
                    entry.distance.add_sample(round_trip_s)
            self._on_probe_succeeded(probe, round_trip_s)
            return

        # A peer has reached the target on behalf of this node.
        probe = self._probes.get(ack.sequence)
        if probe is not None and sender in probe.helpers:
            self._on_probe_succeeded(probe, None)
            return

        # This node has reached the target on behalf of a peer.
        indirect_probe = self._indirect_probes.get(ack.sequence)
        if indirect_probe is not None and sender == indirect_probe.target:
            del self._indirect_probes[ack.sequence]
            self._broadcaster.send(
                indirect_probe.origin_address, indirect_probe.origin, [Ack(indirect_probe.origin_sequence)]
            )

    def on_nack(self, sender: NodeId, nack: Nack) -> None:
        """Count a negative response to an indirect probe, which shows that this node's own network works."""
        probe = self._probes.get(nack.sequence)
        if probe is not None and sender in probe.helpers:
            probe.nack_count += 1

    def _on_probe_succeeded(self, probe: Probe, round_trip_s: float | None) -> None:
        """Complete a successful probe. `round_trip_s` is None unless the first direct ping was acked."""
        del self._probes[probe.sequence]
        entry = self._members.get(probe.target)
        settings = self._settings
        if entry is None:
            return

        entry.needs_stream = False
        # Computed before the new sample is added, so that a slow ack does not raise its own threshold.
        timely_round_trip_s = max(settings.probe_timeout_max_s, entry.round_trip.response_time_s)
        if round_trip_s is not None and not probe.is_interrupted:
            # Late acks are sampled too. Otherwise a distant peer, whose first acks are all late, would never be
            # measured.
            entry.round_trip.add_sample(round_trip_s)

        # Update this node's own health score: a success lowers (improves) it, while a late ack may raise it.
        if round_trip_s is None:
            self._local_health.apply(HEALTH_CREDIT)
        elif probe.has_asked_helpers:  # the ack is late: it came after the direct ping's timeout
            self._counters.late_acks += 1
            # In a small cluster one peer may simply be distant, which must not slow failure detection for the others.
            is_large_cluster = self._members.interval_scale_factor > 1
            self._local_health.apply(LATE_ACK_PENALTY if is_large_cluster else HEALTH_CREDIT)
        elif round_trip_s <= timely_round_trip_s:
            # The ack would have been in time even if this node had not lengthened its timeouts.
            self._local_health.apply(HEALTH_CREDIT)

    def _probe_next(self, now: float) -> None:
        """Start the periodic probe of the next peer in the round-robin order."""
        node_id = self._members.probe_order.next([entry.node_id for entry in self._members.live], self._can_probe)
        if node_id is not None:
            self.probe(node_id, now)

    def _can_probe(self, node_id: NodeId) -> bool:
        """Return whether the node is a live member that is not being probed already."""
        entry = self._members.get(node_id)
        return entry is not None and entry.liveness in LIVE and self._find_running_probe(node_id) is None

    def _find_running_probe(self, node_id: NodeId) -> Probe | None:
        return next((probe for probe in self._probes.values() if probe.target == node_id), None)

    def _start_probe(self, entry: MemberEntry, now: float) -> Probe | None:
        """Ping a member and return the new probe, or None if the member is being probed or too many probes run."""
        if self._find_running_probe(entry.node_id) is not None or len(self._probes) >= PROBES_MAX:
            return None

        settings = self._settings
        slowdown = self._local_health.multiplier
        timeout_s = entry.round_trip.timeout_s(settings.probe_timeout_min_s, settings.probe_timeout_max_s, slowdown)
        # A probe ends within the probe interval, unless the peer is so distant that its round trips take longer.
        duration_s = min(slowdown * settings.probe_interval_s, TIMEOUTS_PER_PROBE * timeout_s)
        duration_s = max(duration_s, TIMEOUTS_PER_PROBE * entry.round_trip.response_time_s)

        sequence = self._next_sequence()
        probe = Probe(
            target=entry.node_id,
            sequence=sequence,
            started_at=now,
            timeout_s=timeout_s,
            indirect_at=now + timeout_s,
            ends_at=now + duration_s,
        )
        self._probes[sequence] = probe
        self._counters.probes += 1
        self._ping(entry.address, entry.node_id, sequence)
        return probe

    def _mark_refused(self, probe: Probe, now: float) -> None:
        """Shorten a probe whose target's port is closed, leaving just enough time for other peers to try the target."""
        if not probe.refused:
            probe.refused = True
            probe.ends_at = min(probe.ends_at, now + probe.timeout_s)
            self._probe_indirectly(probe, now)

    def _probe_indirectly(self, probe: Probe, now: float) -> None:
        """Ask a few other peers (helpers) to ping a target that has not acked. Runs at most once per probe."""
        if probe.has_asked_helpers:
            return
        probe.has_asked_helpers = True
        entry = self._members.get(probe.target)
        if entry is None:
            return

        helpers = self._members.random_live_peers(
            self._settings.indirect_probes, excluded=probe.target, alive_only=True
        )
        for peer in helpers:
            probe.helpers.add(peer.node_id)
            request = PingRequest(probe.sequence, probe.target, entry.address)
            self._broadcaster.send(peer.address, peer.node_id, [request])

        # Meanwhile, try the direct path again: by datagram, and over TCP.
        if not probe.refused:
            probe.retry_sequence = self._next_sequence()
            self._ping(entry.address, entry.node_id, probe.retry_sequence)
        if self._settings.stream_probes:
            self._counters.probes_by_stream += 1
            timeout_s = STREAM_TIMEOUT_FRACTION * (probe.ends_at - now)
            # A plain TCP connection tests only the host. Pinging the agent needs a costly TLS handshake, so that is
            # done only if a whole probe has failed or the peer was last reachable only over TCP.
            ping_agent = probe.is_repeated or entry.needs_stream
            self._effects.append(SendTcpProbe(probe.sequence, entry.node_id, entry.address, timeout_s, ping_agent))

    def _on_probe_failed(self, probe: Probe, now: float) -> None:
        """End an unanswered probe: probe again if the target's agent seems only stalled, or else suspect the target."""
        del self._probes[probe.sequence]
        self._counters.probes_failed += 1
        if not probe.refused:
            # Each helper that did not even send a nack suggests that the fault lies with this node.
            missing_nacks = len(probe.helpers) - probe.nack_count
            expects_nacks = bool(probe.helpers) and self._settings.nacks
            penalty = missing_nacks if expects_nacks else 1
            self._local_health.apply(penalty)

        # A host that accepts connections while its agent is silent has a stalled agent, which usually recovers.
        is_stalled = probe.is_connection_accepted and not probe.refused
        # If this node seems slow itself, it waits longer for the stalled agent, by a factor of at most `slowdown_max`.
        # That limit grows with the cost of a false suspicion: 1 in a small cluster, 4 at twice the size, then 9, 16…
        slowdown_max = self._members.interval_scale_factor**2
        patience_s = self._settings.stall_patience_s * min(self._local_health.multiplier, slowdown_max)
        has_patience_left = now - probe.stalled_since < patience_s
        # A stalled agent gets a second probe even without patience left, because that one also pings it over TCP.
        if is_stalled and (has_patience_left or not probe.is_repeated):
            self._probe_again(probe, now)
        else:
            self._liveness.mark_suspect(probe.target, probe.refused, now)

    def _probe_again(self, probe: Probe, now: float) -> None:
        """Start another probe of a stalled peer, carrying over the time at which the stall was first seen."""
        self._counters.stalled_probes += 1
        entry = self._members.get(probe.target)
        next_probe = self._start_probe(entry, now) if entry is not None and entry.liveness in LIVE else None
        if next_probe is not None:
            next_probe.stalled_since = probe.stalled_since

    # Incoming pings and indirect probe requests

    def on_ping(self, sender: NodeId, source: Address, ping: Ping) -> None:
        """Ack a ping that is addressed to this node."""
        if ping.target == self._local.node_id:
            self._broadcaster.send(source, sender, [Ack(ping.sequence), self._digest_comparer.sample()])

    def on_ping_request(self, sender: NodeId, source: Address, request: PingRequest, now: float) -> None:
        """Probe a target on behalf of the sender."""
        if request.target == self._local.node_id:
            self._broadcaster.send(source, sender, [Ack(request.sequence)])
            return
        if len(self._indirect_probes) >= INDIRECT_PROBES_MAX:
            return

        entry = self._members.get(request.target)
        settings = self._settings
        if entry is None:  # no round trip to this target has been measured
            timeout_s = settings.probe_timeout_max_s
        else:
            timeout_s = entry.round_trip.timeout_s(settings.probe_timeout_min_s, settings.probe_timeout_max_s)

        sequence = self._next_sequence()
        self._indirect_probes[sequence] = IndirectProbe(
            origin=sender,
            origin_address=source,
            origin_sequence=request.sequence,
            target=request.target,
            nack_at=now + NACK_TIMEOUT_FRACTION * timeout_s,
            # The probe outlasts its nack, so that a late ack from the target is still passed on.
            ends_at=now + max(settings.probe_interval_s, 2 * timeout_s),
        )
        self._ping(request.address, request.target, sequence)

    def _on_indirect_probe_timeout(self, sequence: int, now: float) -> None:
        """Handle the timeout of a probe made for another node: first send that node a nack, and later give up."""
        indirect_probe = self._indirect_probes[sequence]
        if indirect_probe.ends_at <= now:
            del self._indirect_probes[sequence]
            return
        indirect_probe.nack_at = inf  # the nack is sent only once
        if self._settings.nacks:
            self._broadcaster.send(
                indirect_probe.origin_address, indirect_probe.origin, [Nack(indirect_probe.origin_sequence)]
            )

    def _ping(self, address: Address, target: NodeId, sequence: int) -> None:
        """Send a ping, with a few record digests piggybacked so that the target can detect missing records."""
        self._broadcaster.send(address, target, [Ping(sequence, target), self._digest_comparer.sample()])

    def _next_sequence(self) -> int:
        self._sequence = (self._sequence + 1) % (1 << 32)
        return self._sequence
