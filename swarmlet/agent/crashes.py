"""Wires the record of deaths: to this node's tasks, to what the cluster knows, and to the voters that ask for it."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from swarmlet._util.side_threads import to_side_thread
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.cluster.transport.errors import CallFailed
from swarmlet.model.evidence import DependencyState, EvidenceQuery, NodeEvidence, TaskEvidence
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import Desired, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.spec import Mode
from swarmlet.monitoring.crashes.archive import DEATHS_DIR, DeathArchive
from swarmlet.monitoring.crashes.recorder import DeathRecorder
from swarmlet.monitoring.crashes.snapshots import EvidenceSources
from swarmlet.network.proxy.call_notes import CallNoteRequests, Notes
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.secret_delivery import SecretDelivery

EVIDENCE = "node.evidence"
CALL_TIMEOUT_S = 5.0


class NoEvidence(CallFailed):
    """A node can't say what it knows."""


class CrashEvidence:
    def __init__(
        self,
        data_dir: Path,
        runtime: Runtime,
        network: PeerNetwork,
        membership: Memberlist,
        consensus: Consensus,
        secrets: SecretDelivery,
        recorded: Callable[[TaskEvidence], None],
        *,
        has_containers: bool,
    ) -> None:
        self._network, self._membership, self._consensus = network, membership, consensus
        self.call_notes: CallNoteRequests | None = None
        sources = EvidenceSources(runtime, str(data_dir), self._dependencies, secrets.contents, self._notes)
        self._signals = sources.signals if has_containers else None
        self.recorder = DeathRecorder(sources, DeathArchive(data_dir / DEATHS_DIR), recorded)
        network.on_call(EVIDENCE, self._on_asked)

    async def run(self) -> None:
        if self._signals is not None:
            await to_side_thread(self._signals.start)
        await self.recorder.run()

    async def ask(self, node: NodeId, query: EvidenceQuery) -> NodeEvidence:
        """Raises `CallFailed`."""
        if node == self._network.node_id:
            return await self.recorder.answer(query)
        seen = self._membership.observed().nodes.get(node)
        body = await self._network.call(node, EVIDENCE, query.model_dump_json().encode(), CALL_TIMEOUT_S)
        try:
            answer = await asyncio.to_thread(NodeEvidence.model_validate_json, body)
        except ValueError:
            raise NoEvidence(f"{seen.name if seen else node} answered in a form that this node can't read") from None
        believed = tuple(each for each in answer.tasks if self._is_believed(each, node, query))
        return answer.model_copy(update={"tasks": believed})

    def _is_believed(self, told: TaskEvidence, node: NodeId, query: EvidenceQuery) -> bool:
        """A node speaks of what it was asked, and not for the tasks of others."""
        stored = self._consensus.replica.state.tasks.get(told.task)
        is_its_own = stored is None or (stored.value.node, stored.value.service) == (node, told.service)
        return is_its_own and (told.task in query.tasks or query.covers(told.service))

    async def _on_asked(self, _sender: NodeId, body: bytes) -> bytes:
        answer = await self.recorder.answer(EvidenceQuery.model_validate_json(body))
        return answer.model_dump_json(exclude_defaults=True).encode()

    async def _notes(self, address: str, since: float) -> Notes | None:
        return await self.call_notes.ask(address, since) if self.call_notes else None

    def _dependencies(self, task: Task) -> tuple[DependencyState, ...]:
        stored = self._consensus.replica.state.services.get(task.service)
        if stored is None:
            return ()
        return tuple(self._state_of(ServiceId(f"{stored.value.stack}.{name}")) for name in stored.value.spec.depends_on)

    def _state_of(self, service: ServiceId) -> DependencyState:
        state, observed = self._consensus.replica.state, self._membership.observed()
        tasks, stored = [each.value for each in state.tasks_of(service)], state.services.get(service)
        alive = (each for each in tasks if observed.liveness(each.node) is Liveness.ALIVE)
        statuses = list(filter(None, (observed.status(each.node, each.id) for each in alive)))
        wanted = sum(each.desired is Desired.RUN for each in tasks)
        if stored is not None and stored.value.spec.mode is Mode.REPLICATED and stored.value.spec.job is None:
            wanted = stored.value.spec.replicas
        return DependencyState(
            service=service,
            ready=sum(each.ready for each in statuses),
            wanted=wanted,
            completed=sum(each.phase is Phase.EXITED and each.exit_code == 0 for each in statuses),
        )
