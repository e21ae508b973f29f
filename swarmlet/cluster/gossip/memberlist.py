"""The I/O shell of the gossip core, which also maintains the observed state of the cluster.

Consumers read `observed()` and wait on `changed` for updates.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import TypeVar

import structlog
from msgspec.structs import replace

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import ChangeSignal, DeadlineTimer, subscribe_to_signals
from swarmlet.cluster.gossip.core import events
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.shared import GossipCounters
from swarmlet.cluster.gossip.datagrams import PAYLOAD_SIZE_BYTES_MAX, DatagramEndpoint
from swarmlet.cluster.gossip.encryption.pairwise_cipher import PairwiseCipher
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.gossip.key_exchange import KeyExchange
from swarmlet.cluster.gossip.record_validation import find_invalid_field
from swarmlet.cluster.gossip.stream_probes import TcpProbeRunner
from swarmlet.cluster.transport import CallFailed, Notification, PeerNetwork, Rpc, TrustLevel
from swarmlet.cluster.transport.mux import StreamPriority
from swarmlet.model import observed as records
from swarmlet.model.frozen import FrozenModel, encode
from swarmlet.model.ids import NO_ADDRESS, NodeId, ServiceId, TaskId, VolumeId
from swarmlet.model.observed import Address, ObservedNode, ObservedState
from swarmlet.model.releases.features import FeatureLevel, downgrade_to_level
from swarmlet.model.releases.tolerant_decoding import DecodeResult, decode_tolerantly
from swarmlet.model.releases.versions import FIRST_LEVEL, SUPPORTED_LEVEL
from swarmlet.model.volumes import CopyReport
from swarmlet.model.voting import SMALL_CLUSTER_NODES_MAX

EXCHANGE = Rpc("gossip.exchange", bytes, bytes, TrustLevel.CERTIFIED, timeout_s=10.0)
"""The full state exchange, by which a new node becomes known. A seed node may serve a hundred at once."""
DATAGRAM = Notification("gossip.datagram", bytes, TrustLevel.CERTIFIED)
"""Carries a gossip datagram over the TCP peer connection, for nodes behind a NAT."""
EXCHANGES_MAX = 16
"""Maximum number of concurrent exchanges, one per peer. The core retries skipped ones later."""
STARTUP_PHASES = (records.Phase.PULLING, records.Phase.STARTING)
STARTUP_STATUS_DELAY_S = 1.0
"""How long a large cluster's node holds back a new task's status while the task is in one of `STARTUP_PHASES`."""
DISTANCES_INTERVAL_PER_NODE_S = 0.5
"""Multiplied by the cluster's size, the interval at which a node publishes its round-trip times to all members."""
FAULTS_MAX = 32
"""Maximum number of undecodable parts, such as values added by a newer release, that a record may have."""

log = structlog.get_logger()
RecordT = TypeVar("RecordT", bound=FrozenModel)


class Memberlist:
    """The gossip service: runs the gossip core on the network and exposes the observed cluster state."""

    def __init__(self, gossip: Gossip, listen: Address, signers: GossipSigners, network: PeerNetwork) -> None:
        self.changed = ChangeSignal()
        self.liveness_changed = ChangeSignal()
        self.connectivity_changed = ChangeSignal()
        """Set when a node's addresses or liveness may have changed."""
        self.seed_addresses: dict[NodeId, Address] = {}
        """The seed addresses at which nodes have responded."""
        self.unanswered_listeners: list[Callable[[NodeId], None]] = []
        """Called when a node does not ack a ping in time."""
        self.state_hashes_changed = ChangeSignal()
        self.state_hashes: dict[NodeId, records.StateHashes] = {}
        """Each node's hashes of its Raft state. They change constantly, so they are not part of `observed()`."""
        self.duplicate_node_seen = ChangeSignal()
        """Set when gossip detects another agent with this node's ID."""
        self.duplicate_node_address: Address | None = None
        """The address of that duplicate agent."""
        self.undecodable = 0
        """The number of received records that could not be decoded completely."""
        self.unpublishable = 0
        """The number of this node's records that exceeded a size limit."""
        self._gossip = gossip
        self._network = network
        self._nodes: dict[NodeId, ObservedNode] = {}
        self._usage: dict[NodeId, records.NodeUsage] = {}
        self._service_use_counts: dict[NodeId, records.ServiceUseCounts] = {}
        self._observed: ObservedState | None = None
        """The cached result of `observed()`, or None after a change."""
        self._own_records: dict[str, FrozenModel] = {}
        """This node's records in full, before fields that older agents in the cluster don't know are removed."""
        self._delayed_statuses: dict[str, FrozenModel] = {}
        """Task statuses whose publication is delayed."""
        self._feature_level = FIRST_LEVEL
        self._exchanges = TaskScope("gossip")
        self._exchanging_with: set[NodeId | Address] = set()
        self._stream_probes = TcpProbeRunner(network, self._step)
        # The lambda defers the lookup of `_key_exchange`, which needs this cipher and so is created after it.
        cipher = PairwiseCipher(signers, lambda address: self._key_exchange.start_fetch(address))  # noqa: PLW0108
        self.datagrams = DatagramEndpoint(
            listen,
            cipher,
            on_datagram=lambda *received: self._step(events.DatagramReceived(*received)),
            on_unreachable=lambda address: self._step(events.PortUnreachable(address)),
        )
        """The UDP endpoint. The owner of this service opens and closes it."""
        self._key_exchange: KeyExchange = KeyExchange(self.datagrams, network)
        self._deadline_timer = DeadlineTimer()
        network.serve(EXCHANGE, self._on_exchange)
        network.serve(DATAGRAM, self._on_streamed_datagram)
        self.publish(records.LEVEL_KEY, FeatureLevel(level=SUPPORTED_LEVEL))

    # Public interface

    @property
    def counters(self) -> GossipCounters:
        """The event counts of the gossip core."""
        return self._gossip.counters

    def observed(self) -> ObservedState:
        """Return a snapshot of the nodes and tasks as reported by gossip."""
        if self._observed is None:
            self._observed = ObservedState(dict(self._nodes), dict(self._usage), dict(self._service_use_counts))
        return self._observed

    def find_level(self, node: NodeId) -> int | None:
        """Return the feature level that a node supports, or None if its records have not arrived."""
        observed = self._nodes.get(node)
        return observed.level if observed and observed.facts else None

    def members(self) -> Mapping[NodeId, Member]:
        """Return a live view of all known nodes, including this node and dead nodes."""
        return self._gossip.members()

    def address(self, node: NodeId) -> Address | None:
        """Return a node's advertised address, or None if the node is unknown."""
        member = self._gossip.members().get(node)
        return member.address if member else None

    def route(self, node: NodeId) -> Address | None:
        """Return the address at which to dial a node, `NO_ADDRESS` if there is none, or None if it is unknown."""
        observed = self._nodes.get(node)
        return observed.route if observed else None

    def set_route(self, node: NodeId, address: Address) -> None:
        """Set the address at which this node dials a known peer. `NO_ADDRESS` means that it can't be dialled."""
        observed = self._nodes[node]
        # `verified_address` overrides the advertised address, so it is set only if the two differ.
        verified = None if address == observed.address else address
        if verified != observed.verified_address:
            self._store_node(replace(observed, verified_address=verified))

    @property
    def is_outbound_only(self) -> bool:
        """Whether this node has announced that it accepts no connections."""
        return self._nodes[self._network.node_id].connectivity.is_outbound_only

    def last_heard_at(self, node: NodeId) -> float:
        """Return the monotonic time of the last datagram received directly from a node."""
        return self._gossip.last_heard_at(node)

    def response_time_s(self, node: NodeId) -> float:
        """Return the time within which a node usually responds, or 0 if it has not been measured."""
        return self._gossip.response_time_s(node)

    def join(self, addresses: tuple[Address, ...]) -> None:
        """Start joining the cluster through the seed addresses."""
        self._step(events.JoinCluster(addresses))

    def change_address(self, address: Address) -> None:
        """Announce a new address for this agent."""
        self._step(events.AddressChanged(address))

    def probe_now(self, node: NodeId) -> None:
        """Probe an unresponsive node now instead of waiting for its regular probe."""
        self._step(events.PeerUnresponsive(node))

    def leave(self) -> None:
        """Announce a graceful shutdown. The datagrams have been sent when this returns."""
        self._step(events.LeaveCluster())

    def set_feature_level(self, level: int) -> None:
        """Set the feature level, the newest data format that all members can read, and republish records in it."""
        if level != self._feature_level:
            self._feature_level = level
            for key, value in self._own_records.items():
                self.publish(key, value)

    def publish(self, key: str, value: FrozenModel | None) -> None:
        """Publish a record of this node under a key from `model.observed`, or delete it if `value` is None."""
        if value is None:
            self._own_records.pop(key, None)
            self._step(events.DeleteRecord(key))
            return
        self._own_records[key] = value
        try:
            self._step(events.SetRecord(key, encode(downgrade_to_level(value, self._feature_level))))
        except events.RecordRefused as error:
            # The record exceeds a limit. This node carries on, but other nodes won't receive the record.
            self.unpublishable += 1
            log.error("gossip_record_refused", key=key, error=str(error))

    def publish_task(self, task: TaskId, status: records.TaskStatus | None) -> None:
        """Publish a task's status, or delete it if `status` is None.

        In a large cluster a new task's `pulling` and `starting` statuses are delayed, so most are replaced before being
        sent. A status with an address is not delayed, because the task's names must resolve before its program runs.
        """
        key = records.TASK_KEY_PREFIX + task
        is_first_status = key not in self._own_records
        is_delayable = is_first_status and status is not None and status.phase in STARTUP_PHASES and not status.address
        if status and is_delayable and len(self.members()) > SMALL_CLUSTER_NODES_MAX:
            if key not in self._delayed_statuses:
                asyncio.get_running_loop().call_later(STARTUP_STATUS_DELAY_S, self._publish_delayed_status, key)
            self._delayed_statuses[key] = status
        else:
            self._delayed_statuses.pop(key, None)
            self.publish(key, status)

    def _publish_delayed_status(self, key: str) -> None:
        """Publish a delayed task status, unless a later status has been published in the meantime."""
        if key in self._delayed_statuses:
            self.publish(key, self._delayed_statuses.pop(key))

    def publish_problem(self, service: ServiceId, problem: records.ServiceProblem | None) -> None:
        """Publish this node's problem with a service, or clear it with None."""
        self.publish(records.PROBLEM_KEY_PREFIX + service, problem)

    def publish_canary(self, service: ServiceId, counts: records.CanaryCounts | None) -> None:
        """Publish this node's canary request counts for a service, or clear them with None."""
        self.publish(records.CANARY_KEY_PREFIX + service, counts)

    async def run(self) -> None:
        """Run the gossip timers until cancelled."""
        try:
            while True:
                self._step(events.GossipTick())
                await self._deadline_timer.wait()
        # Clean up only on cancellation. After any other exception, the agent restarts this loop.
        except asyncio.CancelledError:
            self._delayed_statuses.clear()
            await asyncio.gather(
                self._exchanges.close(), self._stream_probes.tasks.close(), self._key_exchange.tasks.close()
            )
            raise

    async def publish_distances(self) -> None:
        """Publish the distances to this node's peers whenever they have changed, until cancelled."""
        while True:
            # Every member receives the record, so a larger cluster publishes it less often.
            await asyncio.sleep(DISTANCES_INTERVAL_PER_NODE_S * len(self.members()))
            distances_ms = self._gossip.distances_ms()
            record = records.NodeDistances(round_trips_ms=distances_ms) if distances_ms else None
            if record != self._own_records.get(records.DISTANCES_KEY):
                self.publish(records.DISTANCES_KEY, record)

    async def watch_trust_changes(self, trust_changed: ChangeSignal) -> None:
        """Notify the gossip core of every trust store change, until cancelled."""
        with subscribe_to_signals(trust_changed) as changed:
            while True:
                changed.clear()
                self._step(events.TrustChanged())
                await changed.wait()

    # Effects

    def _step(self, event: events.Event) -> list[events.Effect]:
        """Feed an event to the core, then execute and return its effects.

        An effect that fails at once, such as a skipped exchange, re-enters this method to report the failure.
        """
        now = time.monotonic()
        effects = self._gossip.step(event, now)
        for effect in effects:
            self._execute(effect)
        self._deadline_timer.set(self._gossip.next_deadline(now))
        return effects

    def _execute(self, effect: events.Effect) -> None:
        """Carry out an effect of the gossip core: send something, or update the observed state."""
        match effect:
            case events.SendDatagram():
                self._send_datagram(effect)
            case events.SendTcpProbe(node_id=node_id):
                # The core asks for a TCP probe when a node has not acked a UDP ping in time.
                for listener in self.unanswered_listeners:
                    listener(node_id)
                self._stream_probes.begin(replace(effect, address=self.route(node_id) or effect.address))
            case events.StartPushPull():
                self._begin_exchange(effect)
            case events.LivenessChanged(member):
                self._apply_member(member)
            case events.RecordChanged(node_id, key, value):
                self._apply_record(node_id, key, value)
            case events.MemberForgotten(node_id):
                self._nodes.pop(node_id, None)
                self.state_hashes.pop(node_id, None)
                self._usage.pop(node_id, None)
                self._service_use_counts.pop(node_id, None)
                self.seed_addresses.pop(node_id, None)
                self._observed = None
                self.changed.notify()
            case events.NodeIdentityConflict():
                log.error("node_conflict", conflict=str(effect))
            case events.DuplicateNodeSeen(address):
                self.duplicate_node_address = address
                self.duplicate_node_seen.notify()
            case events.IncompatiblePeer():
                log.error("node_incompatible", problem=str(effect))

    def _send_datagram(self, datagram: events.SendDatagram) -> None:
        """Send by UDP, or over the peer connection if either node is behind a NAT that UDP may not pass."""
        node = self._nodes.get(datagram.receiver) if datagram.receiver else None
        address = datagram.address
        if node and (self.is_outbound_only or node.connectivity.is_outbound_only):
            self._network.notify(node.id, DATAGRAM, datagram.payload, StreamPriority.URGENT)
        elif address != NO_ADDRESS:
            # Replace a node's advertised address with the address at which it is actually reachable. Any other address,
            # such as the source of a ping that is being acked, is used as it is.
            destination = node.route if node and address == node.address else address
            self.datagrams.send(destination, datagram.payload)

    def _on_streamed_datagram(self, sender: NodeId, payload: bytes) -> None:
        """Process a gossip datagram that has arrived over a TCP peer connection instead of UDP."""
        if len(payload) <= PAYLOAD_SIZE_BYTES_MAX:
            self._step(events.DatagramReceived(self.address(sender) or NO_ADDRESS, payload, sender))

    def _begin_exchange(self, request: events.StartPushPull) -> None:
        """Start a state exchange in the background, unless one with the same peer or too many are running."""
        peer = request.receiver or request.address  # a seed is known only by its address
        if len(self._exchanging_with) >= EXCHANGES_MAX or peer in self._exchanging_with:
            self._step(events.ExchangeFailed(request.address))
        else:
            self._exchanging_with.add(peer)
            self._exchanges.spawn(self._exchange(request))

    async def _exchange(self, request: events.StartPushPull) -> None:
        """Send this node's state to a peer, and feed the response or the failure to the gossip core."""
        address = request.address
        payload = request.payload
        peer = request.receiver
        outcome: events.Event
        try:
            if peer is not None:
                response = await self._network.call(peer, EXCHANGE, payload)
            else:
                # This is a seed address, so the peer's ID is learned only from its TLS certificate.
                peer, response = await self._network.call_address(address, EXCHANGE, payload)
                self.seed_addresses[peer] = address
            outcome = events.ExchangeResponseReceived(response, peer)
        except CallFailed as error:
            log.debug("gossip_exchange_failed", address=str(address), error=str(error))
            outcome = events.ExchangeFailed(address)
        finally:
            self._exchanging_with.remove(request.receiver or address)  # the entry that `_begin_exchange` has added
        self._step(outcome)

    async def _on_exchange(self, sender: NodeId, payload: bytes) -> bytes:
        """Serve a peer's state exchange request, and return the gossip core's encoded reply."""
        effects = self._step(events.ExchangeRequested(payload, sender))
        return next(effect.payload for effect in effects if isinstance(effect, events.ExchangeReply))

    # Observed state

    def _apply_member(self, member: Member) -> None:
        """Copy a member's name, address and liveness into the observed state, and notify the listeners."""
        before = self._nodes.get(member.node_id)
        node = before or ObservedNode(member.node_id, member.name, member.address, member.liveness)
        self._store_node(replace(node, name=member.name, address=member.address, liveness=member.liveness))
        if before is None or before.liveness is not member.liveness:
            log.info("node_liveness_changed", node=member.node_id, name=member.name, liveness=member.liveness)
        self.liveness_changed.notify()
        self.connectivity_changed.notify()

    def _apply_record(self, node_id: NodeId, key: str, value: bytes | None) -> None:
        """Update the observed state with a node's changed record. A `value` of None means that it was deleted."""
        if key == records.STATE_HASHES_KEY:
            _set_or_remove(self.state_hashes, node_id, self._decode_record(records.StateHashes, value))
            self.state_hashes_changed.notify()
        elif key == records.USAGE_KEY:
            # Don't signal `changed`, since metrics change constantly.
            _set_or_remove(self._usage, node_id, self._decode_record(records.NodeUsage, value))
            self._observed = None
        elif key == records.USES_KEY:
            _set_or_remove(self._service_use_counts, node_id, self._decode_record(records.ServiceUseCounts, value))
            self._observed = None
        elif (node := self._nodes.get(node_id)) is not None:
            self._store_node(self._with_record(node, key, value))

    def _with_record(self, node: ObservedNode, key: str, value: bytes | None) -> ObservedNode:
        """Return a copy of the node with the field for this record key updated, or reset if the record is gone."""
        if key == records.FACTS_KEY:
            return replace(node, facts=self._decode_record(records.NodeFacts, value))
        if key == records.LEVEL_KEY:
            feature_level = self._decode_record(FeatureLevel, value)
            return replace(node, level=feature_level.level if feature_level else FIRST_LEVEL)
        if key == records.HOST_PORTS_KEY:
            return replace(node, ports=self._decode_record(records.HostPorts, value) or records.HostPorts())
        if key == records.HOST_PATHS_KEY:
            report = self._decode_record(records.HostPathReport, value)
            return replace(node, host_paths=report.has_content if report else {})
        if key == records.EXCEEDED_LIMITS_KEY:
            limits = self._decode_record(records.ExceededLimits, value)
            return replace(node, exceeded_limits=limits.items if limits else {})
        if key == records.PULLS_KEY:
            pulls = self._decode_record(records.NodePulls, value)
            return replace(node, pulls=pulls.items if pulls else {})
        if key == records.CONNECTIVITY_KEY:
            self.connectivity_changed.notify()
            connectivity = self._decode_record(records.NodeConnectivity, value)
            return replace(node, connectivity=connectivity or records.NodeConnectivity())
        if key == records.DISTANCES_KEY:
            distances = self._decode_record(records.NodeDistances, value)
            return replace(node, distances_ms=distances.round_trips_ms if distances else {})
        if key == records.POOL_DECISIONS_KEY:
            decisions = self._decode_record(records.PoolDecisions, value)
            return replace(node, pool_decisions=decisions.items if decisions else ())
        if key == records.NODE_PROBLEMS_KEY:
            return replace(
                node, node_problems=self._decode_record(records.NodeProblems, value) or records.NodeProblems()
            )
        return self._with_prefixed_record(node, key, value)

    def _with_prefixed_record(self, node: ObservedNode, key: str, value: bytes | None) -> ObservedNode:
        """Return a copy of the node updated with a record about one task, service or volume. Ignore unknown keys."""
        if key.startswith(records.TASK_KEY_PREFIX):
            task = TaskId(key.removeprefix(records.TASK_KEY_PREFIX))
            tasks = dict(node.tasks)
            _set_or_remove(tasks, task, self._decode_record(records.TaskStatus, value))
            return replace(node, tasks=tasks)
        if key.startswith(records.PROBLEM_KEY_PREFIX):
            service = ServiceId(key.removeprefix(records.PROBLEM_KEY_PREFIX))
            problems = dict(node.problems)
            _set_or_remove(problems, service, self._decode_record(records.ServiceProblem, value))
            return replace(node, problems=problems)
        if key.startswith(records.CANARY_KEY_PREFIX):
            service = ServiceId(key.removeprefix(records.CANARY_KEY_PREFIX))
            canaries = dict(node.canaries)
            _set_or_remove(canaries, service, self._decode_record(records.CanaryCounts, value))
            return replace(node, canaries=canaries)
        if key.startswith(records.VOLUME_KEY_PREFIX):
            volume = VolumeId(key.removeprefix(records.VOLUME_KEY_PREFIX))
            volumes = dict(node.volumes)
            _set_or_remove(volumes, volume, self._decode_record(CopyReport, value))
            return replace(node, volumes=volumes)
        return node

    def _store_node(self, node: ObservedNode) -> None:
        """Store a node's new observed state, and notify the listeners."""
        self._nodes[node.id] = node
        self._observed = None
        self.changed.notify()

    def _decode_record(self, kind: type[RecordT], value: bytes | None) -> RecordT | None:
        """Decode as much as possible of a record that a newer agent may have written."""
        if value is None:
            return None
        decoded = decode_tolerantly(kind, value, faults_max=FAULTS_MAX)
        if decoded.value is not None and (field := find_invalid_field(decoded.value)):
            decoded = DecodeResult(None, f"{field}: invalid value")
        if decoded.problem:
            self.undecodable += 1
            log.warning("gossip_record_undecodable", kind=kind.__name__, error=decoded.problem)
        return decoded.value


KeyT = TypeVar("KeyT")
ValueT = TypeVar("ValueT")


def _set_or_remove(mapping: dict[KeyT, ValueT], key: KeyT, value: ValueT | None) -> None:
    """Set a key, or remove it if the value is None."""
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
