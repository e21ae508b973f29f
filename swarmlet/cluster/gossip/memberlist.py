"""Drives the gossip core: datagrams, full exchanges over the peers' streams, the clock; keeps the observed state.

Whoever needs to know what really runs reads `observed()`; `changed` says that it is worth looking again.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import TypeVar

import structlog
from msgspec.structs import replace

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import Alarm, Signal, listening
from swarmlet.cluster.gossip.core import events
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.shared import GossipCounters
from swarmlet.cluster.gossip.datagrams import DatagramEndpoint
from swarmlet.cluster.gossip.plausibility import implausible_field
from swarmlet.cluster.gossip.stream_probes import StreamProbes
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.model import observed as records
from swarmlet.model.frozen import Frozen, encode
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.observed import Address, ObservedNode, ObservedState
from swarmlet.model.releases.features import FeatureLevel, at_level
from swarmlet.model.releases.reading import Reading, read
from swarmlet.model.releases.versions import FIRST_LEVEL, LEVEL
from swarmlet.model.voting import SMALL_CLUSTER

EXCHANGE = "gossip.exchange"
EXCHANGE_TIMEOUT_S = 10.0
"""A join address may have a hundred to answer at once."""
EXCHANGES_MAX = 16
"""Full exchanges under way at once, one with each address; the core asks again later for one that was not begun."""
FIRST_STEPS = (records.Phase.PULLING, records.Phase.STARTING)
FIRST_STEPS_HELD_S = 1.0
FAULTS_MAX = 32
"""Unknown parts of a record that is still read."""

log = structlog.get_logger()
RecordT = TypeVar("RecordT", bound=Frozen)


class Memberlist:
    def __init__(self, gossip: Gossip, datagrams: DatagramEndpoint, network: PeerNetwork) -> None:
        self.changed = Signal()
        self.liveness_changed = Signal()
        self.state_hashes_changed = Signal()
        self.state_hashes: dict[NodeId, records.StateHashes] = {}
        """Apart from `observed`: they change all the time, and concern nobody who looks at nodes and tasks."""
        self.twin_seen = Signal()
        """Gossip has just heard of another agent that runs as this node."""
        self.twin_address: Address | None = None
        """Where."""
        self.undecodable = 0
        self.unpublishable = 0
        self._gossip, self._datagrams, self._network = gossip, datagrams, network
        self._nodes: dict[NodeId, ObservedNode] = {}
        self._usage: dict[NodeId, records.NodeUsage] = {}
        self._uses: dict[NodeId, records.NodeUses] = {}
        self._observed: ObservedState | None = None
        self._own: dict[str, Frozen] = {}
        """This node's records, as they are meant."""
        self._held: dict[str, Frozen] = {}
        """Statuses that wait."""
        self._level = FIRST_LEVEL
        self._exchanges = TaskScope("gossip")
        self._asked: set[Address] = set()
        self._stream_probes = StreamProbes(network, self._step)
        self._alarm = Alarm()
        datagrams.on_datagram = lambda *received: self._step(events.DatagramReceived(*received))
        datagrams.on_unreachable = lambda address: self._step(events.PortUnreachable(address))
        network.on_call(EXCHANGE, self._on_exchange)
        self.publish(records.LEVEL_KEY, FeatureLevel(level=LEVEL))

    # What others ask

    @property
    def counters(self) -> GossipCounters:
        return self._gossip.counters

    def observed(self) -> ObservedState:
        if self._observed is None:
            self._observed = ObservedState(dict(self._nodes), dict(self._usage), dict(self._uses))
        return self._observed

    def members(self) -> Mapping[NodeId, Member]:
        return self._gossip.members()

    def address(self, node: NodeId) -> Address | None:
        member = self._gossip.members().get(node)
        return member.address if member else None

    def heard_at(self, node: NodeId) -> float:
        return self._gossip.heard_at(node)

    def join(self, addresses: tuple[Address, ...]) -> None:
        self._step(events.Join(addresses))

    def move(self, address: Address) -> None:
        """Tell the others that this agent is reached there from now on."""
        self._step(events.Moved(address))

    def miss(self, node: NodeId) -> None:
        """Have it probed now: its turn may be a second away."""
        self._step(events.Missed(node))

    def leave(self) -> None:
        """Tell the others that this agent stops on purpose. Its datagrams are out when this returns."""
        self._step(events.Leave())

    def reached(self, level: int) -> None:
        """All members understand this feature level by now: tell them what was left out for them."""
        if level != self._level:
            self._level = level
            for key, value in self._own.items():
                self.publish(key, value)

    def publish(self, key: str, value: Frozen | None) -> None:
        """A record of this node, by its key in `model.observed`; None takes it back."""
        if value is None:
            self._own.pop(key, None)
            self._step(events.DeleteRecord(key))
            return
        self._own[key] = value
        try:
            self._step(events.SetRecord(key, encode(at_level(value, self._level))))
        except events.RecordRefused as error:
            # Beyond a limit of the record: the task runs, but the others can't be told of it.
            self.unpublishable += 1
            log.error("gossip_record_refused", key=key, error=str(error))

    def publish_task(self, task: TaskId, status: records.TaskStatus | None) -> None:
        """In a large cluster a new task's first steps wait a moment: most are overtaken by then, and never travel."""
        key = records.TASK_KEY_PREFIX + task
        if status and status.phase in FIRST_STEPS and key not in self._own and len(self.members()) > SMALL_CLUSTER:
            if key not in self._held:
                asyncio.get_running_loop().call_later(FIRST_STEPS_HELD_S, self._publish_held, key)
            self._held[key] = status
        else:
            self._held.pop(key, None)
            self.publish(key, status)

    def _publish_held(self, key: str) -> None:
        if key in self._held:
            self.publish(key, self._held.pop(key))

    def publish_problem(self, service: ServiceId, problem: records.ServiceProblem | None) -> None:
        self.publish(records.PROBLEM_KEY_PREFIX + service, problem)

    def publish_canary(self, service: ServiceId, counts: records.CanaryCounts | None) -> None:
        self.publish(records.CANARY_KEY_PREFIX + service, counts)

    async def run(self) -> None:
        try:
            while True:
                self._step(events.GossipTick())
                await self._alarm.wait()
        finally:
            self._held.clear()
            await asyncio.gather(self._exchanges.close(), self._stream_probes.tasks.close())

    async def follow_trust(self, trust_changed: Signal) -> None:
        with listening(trust_changed) as changed:
            while True:
                changed.clear()
                self._step(events.TrustChanged())
                await changed.wait()

    # The core's effects

    def _step(self, event: events.Event) -> list[events.Effect]:
        """What came of it, and is carried out."""
        now = time.monotonic()
        effects = self._gossip.step(event, now)
        for effect in effects:
            self._carry_out(effect)
        self._alarm.set(self._gossip.next_deadline(now))
        return effects

    def _carry_out(self, effect: events.Effect) -> None:
        match effect:
            case events.SendDatagram(address, payload):
                self._datagrams.send(address, payload)
            case events.ProbeStream():
                self._stream_probes.begin(effect)
            case events.Exchange(address, payload):
                self._begin_exchange(address, payload)
            case events.LivenessChanged(member):
                self._take_member(member)
            case events.RecordChanged(node_id, key, value):
                self._take_record(node_id, key, value)
            case events.Forgotten(node_id):
                self._nodes.pop(node_id, None)
                self.state_hashes.pop(node_id, None)
                self._usage.pop(node_id, None)
                self._uses.pop(node_id, None)
                self._observed = None
                self.changed.set()
            case events.Conflict():
                log.error("node_conflict", conflict=str(effect))
            case events.TwinSeen(address):
                self.twin_address = address
                self.twin_seen.set()
            case events.Incompatible():
                log.error("node_incompatible", problem=str(effect))

    def _begin_exchange(self, address: Address, payload: bytes) -> None:
        if len(self._asked) >= EXCHANGES_MAX or address in self._asked:
            self._step(events.ExchangeFailed(address))
        else:
            self._asked.add(address)
            self._exchanges.spawn(self._exchange(address, payload))

    async def _exchange(self, address: Address, payload: bytes) -> None:
        outcome: events.Event = events.ExchangeFailed(address)
        try:
            sender, answer = await self._network.call_at(address, EXCHANGE, payload, EXCHANGE_TIMEOUT_S)
            outcome = events.ExchangeAnswered(answer, sender)
        except CallFailed as error:
            log.debug("gossip_exchange_failed", address=str(address), error=str(error))
        finally:
            self._asked.remove(address)
        self._step(outcome)

    async def _on_exchange(self, sender: NodeId, payload: bytes) -> bytes:
        effects = self._step(events.ExchangeRequested(payload, sender))
        return next(effect.payload for effect in effects if isinstance(effect, events.ExchangeReply))

    # Observed state

    def _take_member(self, member: Member) -> None:
        before = self._nodes.get(member.node_id)
        known = before or ObservedNode(member.node_id, member.name, member.address, member.liveness)
        self._replace(replace(known, name=member.name, address=member.address, liveness=member.liveness))
        if before is None or before.liveness is not member.liveness:
            log.info("node_liveness_changed", node=member.node_id, name=member.name, liveness=member.liveness)
        self.liveness_changed.set()

    def _take_record(self, node_id: NodeId, key: str, value: bytes | None) -> None:
        if key == records.STATE_HASHES_KEY:
            _set(self.state_hashes, node_id, self._decoded(records.StateHashes, value))
            self.state_hashes_changed.set()
        elif key == records.USAGE_KEY:
            # Whoever looks finds it; nobody is woken, since figures change all the time.
            _set(self._usage, node_id, self._decoded(records.NodeUsage, value))
            self._observed = None
        elif key == records.USES_KEY:
            _set(self._uses, node_id, self._decoded(records.NodeUses, value))
            self._observed = None
        elif (known := self._nodes.get(node_id)) is not None:
            self._replace(self._with_record(known, key, value))

    def _with_record(self, known: ObservedNode, key: str, value: bytes | None) -> ObservedNode:
        if key == records.FACTS_KEY:
            return replace(known, facts=self._decoded(records.NodeFacts, value))
        if key == records.LEVEL_KEY:
            said = self._decoded(FeatureLevel, value)
            return replace(known, level=said.level if said else FIRST_LEVEL)
        if key == records.HOST_PORTS_KEY:
            return replace(known, ports=self._decoded(records.HostPorts, value) or records.HostPorts())
        if key == records.NODE_PROBLEMS_KEY:
            return replace(known, own_problems=self._decoded(records.NodeProblems, value) or records.NodeProblems())
        if key.startswith(records.TASK_KEY_PREFIX):
            task, tasks = TaskId(key.removeprefix(records.TASK_KEY_PREFIX)), dict(known.tasks)
            _set(tasks, task, self._decoded(records.TaskStatus, value))
            return replace(known, tasks=tasks)
        if key.startswith(records.PROBLEM_KEY_PREFIX):
            service, problems = ServiceId(key.removeprefix(records.PROBLEM_KEY_PREFIX)), dict(known.problems)
            _set(problems, service, self._decoded(records.ServiceProblem, value))
            return replace(known, problems=problems)
        if key.startswith(records.CANARY_KEY_PREFIX):
            service, canaries = ServiceId(key.removeprefix(records.CANARY_KEY_PREFIX)), dict(known.canaries)
            _set(canaries, service, self._decoded(records.CanaryCounts, value))
            return replace(known, canaries=canaries)
        return known

    def _replace(self, node: ObservedNode) -> None:
        self._nodes[node.id] = node
        self._observed = None
        self.changed.set()

    def _decoded(self, kind: type[RecordT], value: bytes | None) -> RecordT | None:
        """As much as can be read of a record that a newer agent may have written."""
        if value is None:
            return None
        found = read(kind, value, faults_max=FAULTS_MAX)
        if found.value is not None and (field := implausible_field(found.value)):
            found = Reading(None, f"{field}: no agent writes such a value")
        if found.problem:
            self.undecodable += 1
            log.warning("gossip_record_undecodable", kind=kind.__name__, error=found.problem)
        return found.value


KeyT = TypeVar("KeyT")
ValueT = TypeVar("ValueT")


def _set(mapping: dict[KeyT, ValueT], key: KeyT, value: ValueT | None) -> None:
    """None removes it."""
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
