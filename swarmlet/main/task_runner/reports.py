"""The measurements that this node gossips for the scheduler and the autoscaler."""

import time
from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.dataplane.host.privileges import find_data_plane_uid
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.main.task_runner.tasks import TasksComponent
from swarmlet.model.observed import HOST_PATHS_KEY, HOST_PORTS_KEY, USAGE_KEY
from swarmlet.node.config import Config
from swarmlet.node.config.rules import PEER_PORTS
from swarmlet.node.host_reports import HostPortsLoop, ImageCacheLoop, allocated_tcp_ports
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.usage.loop import UsageLoop
from swarmlet.workloads.controllers.scaling.autoscale import autoscale_scrape_targets


class HostReportsComponent(AgentComponent):
    """Gossips the tasks' resource usage, the cached images, and the host's busy ports, paths and devices."""

    def __init__(self, agent: AgentContext) -> None:
        self._cluster = cluster = agent.get(ClusterComponent)
        self._config = config = cluster.config
        membership = cluster.membership
        runtime = agent.get(Runtime)
        tasks = agent.get(TasksComponent)
        self._host_paths = tasks.mounter.host_paths
        self._image_cache = ImageCacheLoop(
            runtime, lambda: tasks.loop.changes, tasks.facts.update_cache, time.monotonic
        )
        self._usage = UsageLoop(
            runtime,
            tasks.loop.statuses,
            lambda: autoscale_scrape_targets(cluster.node_id, cluster.state),
            lambda: len(membership.members()),
            partial(membership.publish, USAGE_KEY),
            agent.get(SecretsComponent).texts,
            time.monotonic,
        )
        peer_ports = range(config.address.port, config.address.port + PEER_PORTS)
        agent_ports = (*peer_ports, config.api.listen.port)
        self._host_ports = HostPortsLoop(
            agent_ports,
            lambda: allocated_tcp_ports(cluster.state, cluster.node_id, self._config.ingress.ports),
            partial(membership.publish, HOST_PORTS_KEY),
            config.proxy.listen_address,
            find_data_plane_uid(),
        )

    @override
    def configure(self, config: Config) -> None:
        self._config = config

    @override
    def loops(self) -> list[Loop]:
        return [self._usage.run, self._image_cache.run, self._host_ports.run, self._report_host_paths]

    async def _report_host_paths(self) -> None:
        cluster = self._cluster
        publish = partial(cluster.membership.publish, HOST_PATHS_KEY)
        await self._host_paths.report(lambda: cluster.state, cluster.consensus.replica.changed, publish)
