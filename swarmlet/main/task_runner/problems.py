"""Publishes this node's problems through gossip. The local API reports additional ones."""

import time
from math import inf

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import sleep_until_next_interval
from swarmlet.agent.alert_readings import LatestAlertReadings
from swarmlet.agent.component import AgentComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.logs.component import LogsComponent
from swarmlet.model.observed import NODE_PROBLEMS_KEY, NodeProblems
from swarmlet.network.routing.reports import DataPlaneReports
from swarmlet.node.loop import NodeReconciler

PROBLEMS_INTERVAL_S = 1.0
"""How often this node checks its problems and publishes changes."""
DISK_STEADY_S = 10.0
"""How long a disk must accept writes before the node gets new tasks. A nearly full disk fails intermittently."""


class NodeProblemsComponent(AgentComponent):
    """Publishes this node's problems and readings whenever they change."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._tasks = agent.get(NodeReconciler)
        self._reports = agent.get(DataPlaneReports)
        self._readings = agent.get(LatestAlertReadings)

    @override
    def loops(self) -> list[Loop]:
        return [self._publish_changes]

    async def _publish_changes(self) -> None:
        agent = self._agent
        published = NodeProblems()
        disk_failed_at = -inf
        while True:
            if not agent.consensus.is_participating:  # a node suspends Raft while its disk rejects writes
                disk_failed_at = time.monotonic()
            firewall = self._reports.firewall_problems
            disk = agent.consensus.disk_problems()
            current = NodeProblems(
                messages=(*self._tasks.problems(), *agent.gossiped_problems(), *disk, *firewall),
                engine=self._tasks.engine_problem,
                damaged_images=self._tasks.damage.image_hashes,
                firewall=firewall,
                ports={problem.published.port: problem.reason for problem in self._reports.port_problems},
                disk_failed=time.monotonic() - disk_failed_at < DISK_STEADY_S,
                log_sink=agent.get(LogsComponent).shipper.failure,
                readings=self._readings.current,
            )
            if current != published:
                is_empty = current == NodeProblems()
                agent.membership.publish(NODE_PROBLEMS_KEY, None if is_empty else current)  # None withdraws the record
                published = current
            await sleep_until_next_interval(PROBLEMS_INTERVAL_S)
