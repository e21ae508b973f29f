"""The gossip core: events in, effects out, with no clock, socket or randomness of its own.

This module dispatches events and timers to the components: `detector` probes, `liveness` decides which peers are alive,
`dissemination` broadcasts updates, `exchange` synchronizes full state, `reconnect` joins and handles dead peers, and
`claim_filter` drops unauthorized claims. Each component reports its next deadline, so that the I/O shell (`Memberlist`)
can sleep until `next_deadline`.

Waking up much later than requested means that this agent stalled. All running timeouts are then extended by that time,
so that a paused node does not suspect everyone else.
"""

from collections.abc import Mapping
from random import Random

from swarmlet.cluster.gossip.core import events, messages
from swarmlet.cluster.gossip.core.claim_filter import UnauthorizedGossipFilter
from swarmlet.cluster.gossip.core.conflicts import PacketDecoder
from swarmlet.cluster.gossip.core.detector import FailureDetector
from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import Effect, Event
from swarmlet.cluster.gossip.core.exchange import DigestComparer, StateExchanger
from swarmlet.cluster.gossip.core.liveness import LivenessTracker, LivenessTransition
from swarmlet.cluster.gossip.core.reconnect import DeadMemberReaper, SeedJoiner
from swarmlet.cluster.gossip.core.records import RecordPublisher, RecordStore
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.cluster.gossip.core.signatures import NodeSignatures
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

PROBE_MESSAGES = (messages.Ping, messages.PingRequest, messages.Ack, messages.Nack)
SLEEP_S_MAX = 60.0
"""The longest time that the I/O loop around this state machine may sleep between two steps."""


class Gossip(GossipComponent):
    """The gossip state machine, holding one node's view of the cluster.

    `local` describes this node. Its generation numbers the runs of the agent and must increase with each start: the
    wall clock in milliseconds works, but a persisted counter is better. If peers' messages show that the generation is
    too low, it is raised. Without `signers`, messages are not signed and every peer is trusted.
    """

    def __init__(
        self,
        local: messages.Member,
        cluster: str,
        settings: GossipSettings,
        rng: Random,
        now: float,
        signers: NodeSignatures | None,
    ) -> None:
        shared = SharedGossipState(local, cluster, settings, rng, signers)
        self._shared = shared
        super().__init__(shared)
        self.counters = shared.counters
        self.records = RecordStore(local.node_id, local.generation, shared.counters, signers)
        """The key-value records that each node publishes about itself, such as the statuses of its tasks."""

        self._broadcaster = Broadcaster(shared)
        self._record_publisher = RecordPublisher(shared, self.records, self._broadcaster)
        self._decoder = PacketDecoder(shared)
        self._liveness = LivenessTracker(shared, self._broadcaster, self._record_publisher, self._decoder, now)
        self._exchanger = StateExchanger(
            shared, self._liveness, self.records, self._record_publisher, self._decoder, now
        )
        self._digest_comparer = DigestComparer(shared, self.records, self._exchanger)
        self._detector = FailureDetector(shared, self._liveness, self._broadcaster, self._digest_comparer, now)
        self._seed_joiner = SeedJoiner(shared, self._exchanger)
        self._reaper = DeadMemberReaper(shared, self.records, self._record_publisher, self._broadcaster, now)

        # The broadcaster runs last, so that it can send the updates that the other timers queue in the same step.
        self._components_with_timers = (
            self._seed_joiner,
            self._detector,
            self._liveness,
            self._digest_comparer,
            self._exchanger,
            self._reaper,
            self._broadcaster,
        )
        self._next_deadline_at = now
        """The earliest deadline of all components, at which the caller must run the next step."""
        self._liveness.announce(now)

    @property
    def node_id(self) -> NodeId:
        """The ID of this node."""
        return self._local.node_id

    def members(self) -> Mapping[NodeId, messages.Member]:
        """Return a live view of all known nodes, including this node and dead nodes."""
        return self._members.view

    def distances_ms(self) -> dict[NodeId, int]:
        """Return the network round-trip time to each peer that is measured as far away. Nearby peers are omitted."""
        entries = self._members.entries()
        return {entry.node_id: entry.distance.distance_ms for entry in entries if entry.distance.distance_ms}

    def last_heard_at(self, node_id: NodeId) -> float:
        """Return when the last datagram arrived directly from a node, or minus infinity if none has."""
        entry = self._members.get(node_id)
        return entry.heard_at if entry else float("-inf")

    def response_time_s(self, node_id: NodeId) -> float:
        """Return the time within which a node usually responds, or 0 if it has not been measured."""
        entry = self._members.get(node_id)
        return entry.round_trip.response_time_s if entry else 0.0

    def next_deadline(self, now: float) -> float:
        """Return when the next `GossipTick` is due. Any event may move it earlier."""
        return now + SLEEP_S_MAX if self._local.has_left else min(now + SLEEP_S_MAX, self._next_deadline_at)

    def step(self, event: Event, now: float) -> list[Effect]:
        """Process one event and return the resulting effects.

        Raises:
            RecordRefused: If a `SetRecord` exceeds a limit. Nothing else is raised.
        """
        if not self._local.has_left:
            self._compensate_for_stall(now)
            self._dispatch_event(event, now)
        elif isinstance(event, events.ExchangeRequested):
            # A node that has left ignores all events, but the caller needs a reply to every exchange request.
            self._effects.append(events.ExchangeReply(b""))

        # Check again, since the event may have been the request to leave.
        if not self._local.has_left:
            self._run_timers(now)
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    def _run_timers(self, now: float) -> None:
        """Run the components' timers if any is due, and compute the next deadline."""
        # The event may have raised this node's generation.
        self._republish_if_generation_changed()
        due_at = min([component.deadline() for component in self._components_with_timers])
        if due_at <= now:
            for component in self._components_with_timers:
                component.on_time(now)
            self._republish_if_generation_changed()
            due_at = min([component.deadline() for component in self._components_with_timers])
        self.counters.broadcasts_dropped = self._broadcaster.dropped
        self._next_deadline_at = max(now, min(now + SLEEP_S_MAX, due_at))

    def _compensate_for_stall(self, now: float) -> None:
        """Detect from a late wake-up that this process was paused or starved of CPU, and compensate for the delay."""
        late_s = now - self._next_deadline_at
        if late_s >= 0:
            self._cpu_backoff.record_timer_delay(late_s)
        if late_s >= self._settings.stall_s:
            self.counters.stalls += 1
            # Peers' responses may be waiting unread in the socket, so the lost time must not count against the peers.
            self._local_health.apply(1)  # a higher score lengthens this node's probe timeouts
            self._detector.extend_timeouts(late_s)
            self._liveness.extend_suspicions(late_s, now)

    def _dispatch_event(self, event: Event, now: float) -> None:
        """Dispatch an event. A `GossipTick` needs no handling beyond running the timers."""
        match event:
            case events.DatagramReceived(source, payload, sender):
                self._receive_datagram(source, payload, sender, now)
            case events.ExchangeRequested(payload, sender):
                self._liveness.record_contact(now)
                self._exchanger.on_request(payload, sender, now)
            case events.ExchangeResponseReceived(payload, sender):
                self._liveness.record_contact(now)
                self._exchanger.on_response(payload, sender, now)
            case events.ExchangeFailed():
                self.counters.exchanges_failed += 1
            case events.PortUnreachable() | events.PeerUnresponsive() | events.TcpProbeFinished():
                self._dispatch_to_detector(event, now)
            case events.SetRecord(key, value):
                fits_in_datagram = self._record_publisher.set_local_record(key, value, now)
                if not fits_in_datagram:
                    # The record can't be broadcast, so it spreads through full state exchanges over TCP instead.
                    self._exchanger.schedule_random_exchanges()
            case events.DeleteRecord(key):
                self._record_publisher.delete_local_record(key, now)
            case events.JoinCluster(addresses):
                self._seed_joiner.join(addresses)
            case events.TrustChanged():
                self._evict_removed_nodes(now)
            case events.AddressChanged() | events.LeaveCluster():
                self._announce_local_change(event, now)

    def _dispatch_to_detector(
        self, event: events.PortUnreachable | events.PeerUnresponsive | events.TcpProbeFinished, now: float
    ) -> None:
        """Pass evidence about a peer's reachability to the failure detector."""
        match event:
            case events.PortUnreachable(address):
                self._detector.on_port_unreachable(address, now)
            case events.PeerUnresponsive(node_id):
                self._detector.probe(node_id, now)
            case events.TcpProbeFinished(probe, outcome):
                self._detector.on_stream_probe_result(probe, outcome, now)

    def _announce_local_change(self, event: events.AddressChanged | events.LeaveCluster, now: float) -> None:
        """Tell the peers that this node is leaving or has a new address."""
        if isinstance(event, events.LeaveCluster):
            self._liveness.leave(now)
        else:
            self._local.change_address(event.address)
            self._liveness.announce(now)

    def _evict_removed_nodes(self, now: float) -> None:
        """Mark as dead, and then forget, every peer that has been removed from the cluster."""
        signers = self._local.signers
        local = self._local.member
        if signers is None:
            return
        for entry in self._members.entries():
            if signers.is_removed(entry.node_id) and entry.node_id != local.node_id:
                self._liveness.mark_removed(entry, now)
                self._reaper.forget(entry.node_id)

    # Datagrams

    def _receive_datagram(self, source: Address, payload: bytes, sender: NodeId | None, now: float) -> None:
        """Decode a datagram, drop the messages that its sender is not authorized to send, and apply the rest."""
        self.counters.received += 1
        packet = self._decoder.decode_datagram(payload, source, sender)
        if packet is None:
            return
        if packet.sender == self._local.node_id:
            self.counters.own_echoes += 1
            return

        self._note_sender(packet.sender, source, now)

        # Workers are not trusted about other nodes. If a worker reports a peer as failed, this node probes the peer.
        if signers := self._local.signers:
            claim_filter = UnauthorizedGossipFilter(self._shared, signers, self.records, packet.sender)
            packet = claim_filter.filter_packet(packet)
            for node_id in claim_filter.unverified.accused:
                self._detector.verify_accusation(node_id, now)

        # Apply state updates before responding to probes. If an update says that this node has failed, the ack then
        # already carries this node's announcement that it is alive.
        for message in packet.messages:
            if not isinstance(message, PROBE_MESSAGES):
                self._apply_message(message, packet.sender, now)
        self._republish_if_generation_changed()
        for message in packet.messages:
            self._handle_probe_message(message, packet, source, now)

    def _note_sender(self, sender: NodeId, source: Address, now: float) -> None:
        """Record that a peer was heard from. If the peer is unknown, schedule a state exchange to learn about it."""
        self._liveness.record_contact(now)
        entry = self._members.get(sender)
        if entry is None:
            self._exchanger.catch_up(sender, source)
        else:
            entry.heard_at = now

    def _apply_message(self, message: messages.Message, sender: NodeId, now: float) -> None:
        """Apply a message that carries state: a node's announcement, a liveness verdict, a record or a digest."""
        match message:
            case messages.Member(node_id):
                self._react_to_transition(self._liveness.on_alive(message, now), node_id, now)
            case messages.LivenessVerdict(node_id):
                self._react_to_transition(self._liveness.on_verdict(message, now), node_id, now)
            case messages.Record(node_id, generation, version):
                if node_id == self._local.node_id:
                    # A peer may still hold records that this node wrote before its agent restarted.
                    self._exchanger.supersede_stale_own_records(generation, version, now)
                else:
                    self._record_publisher.on_record(message, sender, now)
            case messages.Digest():
                self._digest_comparer.on_digest(message, sender, now)

    def _handle_probe_message(
        self, message: messages.Message, packet: messages.Packet, source: Address, now: float
    ) -> None:
        """Pass a ping, ping request, ack or nack to the failure detector. Ignore all other messages."""
        match message:
            case messages.Ping():
                self._detector.on_ping(packet.sender, source, message)
            case messages.PingRequest():
                self._detector.on_ping_request(packet.sender, source, message, now)
            case messages.Ack():
                self._detector.on_ack(packet.sender, message, now)
            case messages.Nack():
                self._detector.on_nack(packet.sender, message)

    def _react_to_transition(self, transition: LivenessTransition | None, node_id: NodeId, now: float) -> None:
        """Probe a peer that has become suspect, or exchange state with a peer that is alive again.

        All nodes see the same transition, so only a few randomly selected nodes act. Otherwise they would overload the
        peer.
        """
        if transition is LivenessTransition.SUSPECTED:
            self._detector.maybe_probe_suspect(node_id, now)
        elif transition is LivenessTransition.RETURNED:
            is_selected = self._members.is_randomly_selected(self._settings.prompted_peers)
            if is_selected:
                self._exchanger.schedule_exchange(node_id, self._members.view[node_id].address)

    def _republish_if_generation_changed(self) -> None:
        """Republish this node's records if its generation (the number of the agent's current run) was raised.

        Peers discard a node's records of earlier generations, so the records must be written again.
        """
        if self.records.own.generation != self._local.member.generation:
            self._record_publisher.republish(self._local.member.generation)
