"""The floating IPs that this node may hold."""

import asyncio
from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.main.task_runner.tasks import TasksComponent
from swarmlet.network.floating_ips.binding import KernelFloatingIpBinding
from swarmlet.network.floating_ips.controller import NO_INGRESS, FloatingIpController, floating_ip_ineligibility_reason
from swarmlet.network.floating_ips.rpc import FloatingIpLeaseRpc, keep_voters_connected
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.node.config import Config


class FloatingIpsComponent(AgentComponent):
    """Competes for the configured floating IPs while this node can serve the ingress."""

    def __init__(self, agent: AgentContext) -> None:
        self._cluster = cluster = agent.get(ClusterComponent)
        self._config = cluster.config
        self._data_plane = agent.get(DataPlaneController)
        facts = agent.get(TasksComponent).facts
        calls = FloatingIpLeaseRpc(cluster.consensus, cluster.network)
        self._vips = [
            FloatingIpController(
                address, KernelFloatingIpBinding(address), calls, self._floating_ip_blocker, facts.update_floating_ip
            )
            for address in cluster.config.ingress.vip
        ]

    @override
    def configure(self, config: Config) -> None:
        self._config = config

    @override
    def loops(self) -> list[Loop]:
        loops: list[Loop] = [vip.run for vip in self._vips]
        if self._config.ingress.vip:
            # Only a leader renews a floating IP's short lease, so a new leader must be elected quickly. That is faster
            # if the voters are already connected to each other.
            loops.append(partial(keep_voters_connected, self._cluster.consensus, self._cluster.network))
        return loops

    @override
    async def stop(self) -> None:
        await asyncio.gather(*(vip.stop() for vip in self._vips))

    @override
    def problems(self) -> list[str]:
        problems: list[str] = []
        for vip in self._vips:
            problems += vip.problems()
        return problems

    def _floating_ip_blocker(self, address: str) -> str:
        """Return why this node must not hold the floating IP now, or "" if it may."""
        if not self._config.serves_ingress:
            return NO_INGRESS
        cluster = self._cluster
        reason = floating_ip_ineligibility_reason(
            address, cluster.node_id, cluster.state, cluster.membership.observed()
        )
        return reason or self._data_plane.ingress_unavailable_reason()
