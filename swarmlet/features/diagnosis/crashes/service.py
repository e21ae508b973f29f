"""Connects the crash recorder to this node's tasks, the cluster state, and the voters that query it.

Host clock: evidence is compared with the times of this node's containers, logs and data plane.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.dataplane.protocol.messages import ControlKind
from swarmlet.dataplane.protocol.port_stats import PortStats
from swarmlet.dataplane.protocol.table import TCP
from swarmlet.dataplane.proxy.call_log import CallRecords
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis.crashes.archive import CRASHES_DIR, CrashArchive
from swarmlet.features.diagnosis.crashes.recorder import CrashRecorder
from swarmlet.features.diagnosis.crashes.snapshots import EvidenceSources
from swarmlet.features.secrets.delivery import SecretDelivery
from swarmlet.model.evidence import ITEMS_MAX, DependencyState, EvidenceQuery, NodeEvidence, PortOutcomes, TaskEvidence
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.spec import ServiceMode
from swarmlet.network.routing.reports import DataPlaneReports
from swarmlet.node.runtime.interface import Runtime

EVIDENCE_RPC = Rpc("node.evidence", EvidenceQuery, NodeEvidence, TrustLevel.VOTER, timeout_s=5.0)


class CrashReportService:
    """Records this node's task crashes, and queries any node for its crash reports."""

    def __init__(
        self,
        data_dir: Path,
        runtime: Runtime,
        network: PeerNetwork,
        membership: Memberlist,
        consensus: Consensus,
        secrets: SecretDelivery,
        reports: DataPlaneReports,
        fetch_ports: Callable[[NodeId], Awaitable[list[PortStats]]],
        recorded: Callable[[TaskEvidence], None],
    ) -> None:
        self._network = network
        self._membership = membership
        self._consensus = consensus
        self._reports = reports
        self._fetch_ports = fetch_ports
        sources = EvidenceSources(
            runtime, str(data_dir), self._dependencies, secrets.plaintext_secrets, self._fetch_calls
        )
        self.recorder = CrashRecorder(sources, CrashArchive(data_dir / CRASHES_DIR), recorded)
        network.serve(EVIDENCE_RPC, self._collect)

    async def run(self) -> None:
        """Record task crashes until cancelled."""
        await self.recorder.run()

    async def query_node(self, node: NodeId, query: EvidenceQuery) -> NodeEvidence:
        """Fetch crash reports and task snapshots from a node. Raises `CallFailed`."""
        # The node may spend `query.timeout_s` on a task's evidence, so the call must wait well beyond that.
        timeout_s = EVIDENCE_RPC.timeout_s + 2 * query.timeout_s
        evidence = await self._network.call(node, EVIDENCE_RPC, query, timeout_s)
        accepted = tuple(task for task in evidence.tasks if self._is_acceptable(task, node, query))
        return evidence.model_copy(update={"tasks": accepted})

    def _is_acceptable(self, evidence: TaskEvidence, node: NodeId, query: EvidenceQuery) -> bool:
        """Return True if the evidence was requested and is not about another node's task."""
        stored = self._consensus.replica.state.tasks.get(evidence.task)
        belongs_to_node = stored is None or (stored.value.node, stored.value.service) == (node, evidence.service)
        return belongs_to_node and (evidence.task in query.tasks or query.matches_service(evidence.service))

    async def _collect(self, _sender: NodeId, query: EvidenceQuery) -> NodeEvidence:
        """Serve `EVIDENCE_RPC`: return this node's task evidence, with its request and connection counts by service."""
        evidence, ports = await asyncio.gather(
            self.recorder.query_evidence(query), self._fetch_port_outcomes(tuple(query.requests_of), query.timeout_s)
        )
        # The data plane has sent its latest requests with the ports.
        requests = {}
        for id_, age_s_max in query.requests_of.items():
            outcome = self._reports.recent_requests.summarize(id_, time.monotonic(), age_s_max)
            if outcome.requests:
                requests[id_] = outcome
        return evidence.model_copy(update={"requests": requests, "ports": ports})

    async def _fetch_port_outcomes(
        self, services: tuple[str, ...], timeout_s: float
    ) -> dict[str, tuple[PortOutcomes, ...]] | None:
        """Return the services' used TCP ports, failing ones first, or None if the data plane does not respond."""
        try:
            async with asyncio.timeout(timeout_s):
                ports = await self._fetch_ports(self._network.node_id) if services else []
        except (SwarmletError, TimeoutError):
            return None
        by_service: dict[str, list[PortOutcomes]] = {id_: [] for id_ in services}
        for port in sorted(ports, key=lambda port: -port.failures.last_failed_at):
            if port.protocol == TCP and port.service in by_service and len(by_service[port.service]) < ITEMS_MAX:
                by_service[port.service].append(_port_outcomes(port))
        return {id_: tuple(outcomes) for id_, outcomes in by_service.items() if outcomes}

    async def _fetch_calls(self, address: str, since: float) -> CallRecords | None:
        records: CallRecords | None = await self._reports.query(ControlKind.CALL_LOG_REQUEST, address, since)
        return records

    def _dependencies(self, task: Task) -> tuple[DependencyState, ...]:
        """Return the current state of each service in a task's `depends_on`."""
        stored = self._consensus.replica.state.services.get(task.service)
        if stored is None:
            return ()
        return tuple(
            self._summarize_dependency(ServiceId(f"{stored.value.stack}.{name}"))
            for name in stored.value.spec.depends_on
        )

    def _summarize_dependency(self, service: ServiceId) -> DependencyState:
        """Count a service's ready, desired and completed tasks. Statuses from unreachable nodes are ignored."""
        state = self._consensus.replica.state
        observed = self._membership.observed()
        tasks = [stored_task.value for stored_task in state.tasks_of(service)]
        statuses = []
        for task in tasks:
            if observed.liveness(task.node) is not Liveness.ALIVE:
                continue
            if status := observed.status_of(task):
                statuses.append(status)

        stored = state.services.get(service)
        if stored is not None and stored.value.spec.mode is ServiceMode.REPLICATED and stored.value.spec.job is None:
            desired = stored.value.spec.replicas  # includes the tasks that are not placed yet
        else:
            desired = sum(task.desired is DesiredTaskState.RUN for task in tasks)
        return DependencyState(
            service=service,
            ready=sum(status.ready for status in statuses),
            desired=desired,
            completed=sum(status.phase is Phase.EXITED and status.exit_code == 0 for status in statuses),
        )


def _port_outcomes(port: PortStats) -> PortOutcomes:
    return PortOutcomes(
        port=port.port,
        proxied=sum(endpoint.connected for endpoint in port.endpoints),
        last_failure_age_s=max(time.time() - port.failures.last_failed_at, 0),
        **port.failures._asdict(),
    )
