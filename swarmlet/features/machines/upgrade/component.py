"""Rolling upgrades of the cluster."""

import structlog
from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import sleep_until_next_interval, wait_until
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.errors import SwarmletError
from swarmlet.features.images.services import ImageServices
from swarmlet.features.machines.upgrade.driver import UPGRADE_REPORT, UpgradeDriver
from swarmlet.features.machines.upgrade.node import NodeUpgrader
from swarmlet.model.releases.upgrades import UpgradeState
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.node.config import Config
from swarmlet.node.loop import NodeReconciler

INTERVAL_S = 1.0
log = structlog.get_logger()


class UpgradesComponent(AgentComponent):
    """Follows this node's order in an upgrade, and gives the orders while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        self._cluster = cluster
        consensus = cluster.consensus
        grace_s = cluster.config.scheduling.agent_grace
        distributor = agent.get(ImageServices).distributor
        statuses = agent.get(NodeReconciler).statuses
        supervisor = agent.get(DataPlaneController).supervisor
        self._node = NodeUpgrader(consensus, distributor, grace_s, statuses, supervisor.is_current)
        self.driver = agent.provide(UpgradeDriver(consensus, cluster.network, cluster.clocks.now, grace_s))
        cluster.network.serve(UPGRADE_REPORT, self._node.report)

    @override
    def configure(self, config: Config) -> None:
        self._node.grace_s = self.driver.grace_s = config.scheduling.agent_grace

    @override
    def loops(self) -> list[Loop]:
        return [self._relay_orders]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self.driver.build_duty()]

    @override
    def problems(self) -> list[str]:
        if (stored := self._cluster.state.upgrade) is None:
            return []
        upgrade = stored.value
        if upgrade.state is not UpgradeState.SUCCEEDED:
            hint = "" if upgrade.is_active else "; upgrade again, or dismiss this: 'swarmlet cluster upgrade --abort'"
            return [upgrade.problem + hint] if upgrade.problem else []

        # A new host may have downloaded the old release during the upgrade, and joined only afterwards. Such a node
        # never got an order in the upgrade.
        newcomers = self._cluster.state.nodes.keys() - upgrade.orders.keys()
        problems = []
        for node in self._cluster.membership.observed().nodes.values():
            if node.id in newcomers and node.facts and node.facts.release not in ("", upgrade.release.id):
                mismatch = f"{node.name} runs {node.facts.release}, not {upgrade.release.id}"
                problems.append(f"{mismatch}: run 'swarmlet cluster upgrade'")
        return problems

    async def _relay_orders(self) -> None:
        """During an upgrade, pass the leader's order for this node to the local service that installs releases."""
        while True:
            await wait_until(lambda: self._cluster.state.upgrade, self._cluster.consensus.replica.changed)
            await sleep_until_next_interval(INTERVAL_S)
            try:
                await self._node.relay_order()
            except (SwarmletError, OSError, ValueError) as error:  # retried until the upgrade times out
                log.warning("upgrade_step_failed", error=f"{type(error).__name__}: {error}")
