"""The metrics history of this node's tasks, volumes, ingress and host."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.metrics.history.points import Metric
from swarmlet.features.metrics.history.rates import IngressReading, Reading, Source, attribute_usage
from swarmlet.features.metrics.history.service import SAMPLE_DELAY_S_MAX, MetricsHistory
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.volumes import CopyRole
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.node.runtime.interface import Runtime, log_and_suppress_errors


class HistoryComponent(AgentComponent):
    """Feeds the metrics history from the runtime, the volume reports and the data plane."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        self._cluster = cluster
        self._data_plane = agent.get(DataPlaneController)
        self._runtime = agent.get(Runtime)
        self.history = agent.provide(MetricsHistory(cluster.data.path, cluster.network))

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.callback(self.history.close)

    @override
    def loops(self) -> list[Loop]:
        return [partial(self.history.run, self.read_workloads)]

    @override
    def counters(self) -> CounterGroups:
        return {"history": self.history.counters}

    async def read_workloads(self) -> Reading:
        """Read the gauges and counters of this node's tasks, volumes and ingress routes."""
        tasks = sorted(self._cluster.state.tasks_on(self._cluster.node_id), key=lambda task: task.service)
        values = self._read_volumes(tasks)
        services: dict[TaskId, str] = {task.id: task.service for task in tasks}
        with log_and_suppress_errors("usage_not_measured"):
            async with asyncio.timeout(SAMPLE_DELAY_S_MAX):
                usages = await self._runtime.usage(with_io=True) if tasks else {}
                values |= attribute_usage(usages, services)
        return Reading(time.monotonic(), values, self._read_ingress(tasks))

    def _read_volumes(self, tasks: list[Task]) -> dict[Source, float]:
        """Return the sizes of the tasks' volumes. A shared volume counts once, for the first task."""
        observed = self._cluster.membership.observed()
        node = self._cluster.node_id
        service_by_volume = {}
        for task in reversed(tasks):  # earlier tasks overwrite later ones, so the first task wins
            for volume in task.volumes.values():
                service_by_volume[volume.id] = task.service

        sizes: dict[Source, float] = {}
        for volume_id, service in service_by_volume.items():
            report = observed.copy_report(node, volume_id)
            if report and report.role is CopyRole.PRIMARY and report.used_bytes is not None:
                sizes[Source(service, Metric.DISK_USED_BYTES, volume_id)] = report.used_bytes
        return sizes

    def _read_ingress(self, tasks: list[Task]) -> IngressReading | None:
        reports = self._data_plane.reports
        pid = self._data_plane.supervisor.pid
        if reports.ingress_metrics_at is None or not pid:
            return None  # the data plane has not reported yet, or is not running

        routed_services = set()
        for task in tasks:
            service = self._cluster.state.services.get(task.service)
            if service and service.value.spec.ingress:
                routed_services.add(service.value.id)
        return IngressReading(reports.ingress_metrics_at, pid, reports.ingress_metrics, frozenset(routed_services))
