"""The gossip core: events in, effects out, with no clock, socket or randomness of its own.

This module dispatches events and timers to the components: `detector` probes, `verdicts` decides liveness,
`dissemination` broadcasts updates, `exchange` synchronizes full state, `reconnect` joins and handles dead peers, and
`screening` filters unauthorized claims. Each reports its next deadline, so the shell can sleep until `next_deadline`.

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
"""The longest sleep that the shell is asked for."""


class Gossip(GossipComponent):
    """The gossip state machine, holding one node's view of the cluster.

    `local` describes this node. Its generation must increase with each start of the agent: the wall clock in
    milliseconds works, a persisted counter is better. A generation that is too low is detected from peers' messages and
    raised. Without `signers`, every peer is trusted.
    """

    def __init__(
        self,
        local: messages.Member,
        cluster: str,
        settings: GossipSettings,
        rng: Random,
        now: float,
        signers: NodeSignatures | None = None,
    ) -> None:
        self._shared = shared = SharedGossipState(local, cluster, settings, rng, signers)
        super().__init__(shared)
        self.counters = shared.counters
        self.records = records = RecordStore(local.node_id, local.generation, shared.counters, signers)
        self._broadcaster = broadcaster = Broadcaster(shared)
        self._record_news = news = RecordPublisher(shared, records, broadcaster)
        self._decoder = decoder = PacketDecoder(shared)
        self._verdicts = verdicts = LivenessTracker(shared, broadcaster, news, decoder, now)
        self._exchanger = exchanger = StateExchanger(shared, verdicts, records, news, decoder, now)
        self._digests = digests = DigestComparer(shared, records, exchanger)
        self._detector = FailureDetector(shared, verdicts, broadcaster, digests, now)
        self._joining = SeedJoiner(shared, exchanger)
        self._reaper = reaper = DeadMemberReaper(shared, records, news, broadcaster, now)
        self._timed = (self._joining, self._detector, verdicts, digests, exchanger, reaper, broadcaster)
        self._due_at = now
        verdicts.announce(now)

    @property
    def node_id(self) -> NodeId:
        """The ID of this node."""
        return self._local.node_id

    def members(self) -> Mapping[NodeId, messages.Member]:
        """Return a live view of all known nodes, including this node and dead nodes."""
        return self._members.view

    def distances_ms(self) -> dict[NodeId, int]:
        """Return the round-trip times to the peers that are known to be distant."""
        entries = self._members.entries()
        return {entry.node_id: entry.distance.distance_ms for entry in entries if entry.distance.distance_ms}

    def last_heard_at(self, node_id: NodeId) -> float:
        """Return when the last datagram arrived directly from a node."""
        entry = self._members.get(node_id)
        return entry.heard_at if entry else float("-inf")

    def response_time_s(self, node_id: NodeId) -> float:
        """Return the time within which a node usually responds, or 0 if it has not been measured."""
        entry = self._members.get(node_id)
        return entry.round_trip.response_time_s if entry else 0.0

    def next_deadline(self, now: float) -> float:
        """Return when the next `GossipTick` is due. Any event may move it earlier."""
        return now + SLEEP_S_MAX if self._local.has_left else min(now + SLEEP_S_MAX, self._due_at)

    def step(self, event: Event, now: float) -> list[Effect]:
        """Process one event and return the resulting effects.

        Raises:
            RecordRefused: If a `SetRecord` exceeds a limit. Nothing else is raised.
        """
        if not self._local.has_left:
            self._notice_stall(now)
            self._handle(event, now)
        elif isinstance(event, events.ExchangeRequested):
            self._effects.append(events.ExchangeReply(b""))
        if not self._local.has_left:
            self._run_timers(now)
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    def _run_timers(self, now: float) -> None:
        self._align_generation()
        due_at = min([part.deadline() for part in self._timed])
        if due_at <= now:
            for part in self._timed:
                part.on_time(now)
            self._align_generation()
            due_at = min([part.deadline() for part in self._timed])
        self.counters.broadcasts_dropped = self._broadcaster.dropped
        self._due_at = max(now, min(now + SLEEP_S_MAX, due_at))

    def _notice_stall(self, now: float) -> None:
        late_s = now - self._due_at
        if late_s >= 0:
            self._pace.record_timer_delay(late_s)
        if late_s >= self._settings.stall_s:
            self.counters.stalls += 1
            self._awareness.apply(1)
            self._detector.extend_timeouts(late_s)
            self._verdicts.extend_suspicions(late_s, now)

    def _handle(self, event: Event, now: float) -> None:
        """Dispatch an event. A `GossipTick` needs no handling beyond running the timers."""
        match event:
            case events.DatagramReceived(source, payload, sender):
                self._receive(source, payload, sender, now)
            case events.ExchangeRequested(payload, sender):
                self._verdicts.record_contact(now)
                self._exchanger.on_request(payload, sender, now)
            case events.ExchangeResponseReceived(payload, sender):
                self._verdicts.record_contact(now)
                self._exchanger.on_response(payload, sender, now)
            case events.ExchangeFailed():
                self.counters.exchanges_failed += 1
            case events.PortUnreachable() | events.PeerUnresponsive() | events.TcpProbeFinished():
                self._dispatch_to_detector(event, now)
            case events.SetRecord(key, value):
                if not self._record_news.set_local_record(key, value, now):
                    self._exchanger.schedule_random_exchanges()
            case events.DeleteRecord(key):
                self._record_news.delete_local_record(key, now)
            case events.JoinCluster(addresses):
                self._joining.join(addresses)
            case events.TrustChanged():
                self._evict_removed_nodes(now)
            case events.AddressChanged() | events.LeaveCluster():
                self._announce_local_change(event, now)

    def _dispatch_to_detector(
        self, event: events.PortUnreachable | events.PeerUnresponsive | events.TcpProbeFinished, now: float
    ) -> None:
        match event:
            case events.PortUnreachable(address):
                self._detector.on_port_unreachable(address, now)
            case events.PeerUnresponsive(node_id):
                self._detector.probe(node_id, now)
            case events.TcpProbeFinished(probe, outcome):
                self._detector.on_stream_probe_result(probe, outcome, now)

    def _announce_local_change(self, event: events.AddressChanged | events.LeaveCluster, now: float) -> None:
        if isinstance(event, events.LeaveCluster):
            self._verdicts.leave(now)
        else:
            self._local.change_address(event.address)
            self._verdicts.announce(now)

    def _evict_removed_nodes(self, now: float) -> None:
        signers = self._local.signers
        local = self._local.member
        if signers is None:
            return
        for entry in self._members.entries():
            if signers.is_removed(entry.node_id) and entry.node_id != local.node_id:
                self._verdicts.mark_removed(entry, now)
                self._reaper.forget(entry.node_id)

    # Datagrams

    def _receive(self, source: Address, payload: bytes, sender: NodeId | None, now: float) -> None:
        self.counters.received += 1
        packet = self._decoder.decode_datagram(payload, source, sender)
        if packet is None:
            return
        if packet.sender == self._local.node_id:
            self.counters.own_echoes += 1
            return

        self._note_sender(packet.sender, source, now)
        if signers := self._local.signers:
            screening = UnauthorizedGossipFilter(self._shared, signers, self.records, packet.sender)
            packet = screening.filter_packet(packet)
            for node_id in screening.unverified.accused:
                self._detector.verify_accusation(node_id, now)
        # Apply updates before responding to probes, so that the ack carries them, especially a refutation.
        for message in packet.messages:
            if not isinstance(message, PROBE_MESSAGES):
                self._apply_message(message, packet.sender, now)
        self._align_generation()
        for message in packet.messages:
            self._handle_probe_message(message, packet, source, now)

    def _note_sender(self, sender: NodeId, source: Address, now: float) -> None:
        self._verdicts.record_contact(now)
        entry = self._members.get(sender)
        if entry is None:
            self._exchanger.catch_up(sender, source)
        else:
            entry.heard_at = now

    def _apply_message(self, message: messages.Message, sender: NodeId, now: float) -> None:
        match message:
            case messages.Member(node_id):
                self._react(self._verdicts.on_alive(message, now), node_id, now)
            case messages.LivenessVerdict(node_id):
                self._react(self._verdicts.on_verdict(message, now), node_id, now)
            case messages.Record(node_id, generation, version):
                if node_id == self._local.node_id:
                    self._exchanger.supersede_stale_own_records(generation, version, now)
                else:
                    self._record_news.on_record(message, sender, now)
            case messages.Digest():
                self._digests.on_digest(message, sender, now)

    def _handle_probe_message(
        self, message: messages.Message, packet: messages.Packet, source: Address, now: float
    ) -> None:
        match message:
            case messages.Ping():
                self._detector.on_ping(packet.sender, source, message)
            case messages.PingRequest():
                self._detector.on_ping_request(packet.sender, source, message, now)
            case messages.Ack():
                self._detector.on_ack(packet.sender, message, now)
            case messages.Nack():
                self._detector.on_nack(packet.sender, message)

    def _react(self, transition: LivenessTransition | None, node_id: NodeId, now: float) -> None:
        if transition is LivenessTransition.SUSPECTED:
            self._detector.maybe_probe_suspect(node_id, now)
        elif transition is LivenessTransition.RETURNED and self._members.is_randomly_selected(
            self._settings.prompted_peers
        ):
            self._exchanger.schedule_exchange(node_id, self._members.view[node_id].address)

    def _align_generation(self) -> None:
        """Republish this node's records if its generation has changed."""
        if self.records.own.generation != self._local.member.generation:
            self._record_news.republish(self._local.member.generation)
