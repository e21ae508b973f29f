"""The leader's duties: confirming node failures and running the controllers."""

from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.features.volumes.controller import VolumeController
from swarmlet.main.task_runner.tasks import TasksComponent
from swarmlet.node.config import Config
from swarmlet.workloads.controllers.outcome import ControllerSettings
from swarmlet.workloads.leader.downtimes import NodeDowntimeTracker
from swarmlet.workloads.leader.failure_quorum import FailureQuorum, HostProbes
from swarmlet.workloads.leader.leadership import ServiceController
from swarmlet.workloads.leader.members import MemberController


class LeaderComponent(AgentComponent):
    """Runs the controllers while this node leads, and votes on node failures while it is a voter."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        tasks = agent.get(TasksComponent)
        config = cluster.config
        consensus = cluster.consensus
        membership = cluster.membership
        self._membership = membership
        self._ranges = tasks.ranges
        self._failure_quorum = FailureQuorum(consensus, membership, cluster.network)
        self._hosts = HostProbes(membership, config.scheduling.agent_grace, lambda: consensus.is_voter)
        self._volumes = VolumeController(consensus, membership, tasks.exclusive.leases)
        self._downtimes = NodeDowntimeTracker(cluster.node_id)
        self._members = MemberController(consensus, membership, self._failure_quorum, self._downtimes)
        self._services = ServiceController(
            consensus, membership, self._failure_quorum, self._hosts, self._downtimes, tasks.exclusive.leases
        )

    @override
    def configure(self, config: Config) -> None:
        # An empty range of service IPs turns service discovery off, and with it the cluster's allocation of task IPs.
        service_ip_range = self._ranges.virtual
        settings = ControllerSettings(
            agent_grace_s=config.scheduling.agent_grace,
            replace_after_s=config.scheduling.replace_after,
            rebalance=config.scheduling.rebalance == "gentle",
            service_addresses=service_ip_range,
            task_addresses=config.proxy.task_addresses if service_ip_range else "",
        )
        self._services.settings = settings
        self._volumes.settings = settings
        self._hosts.presence.agent_grace_s = config.scheduling.agent_grace

    @override
    def loops(self) -> list[Loop]:
        return [
            self._failure_quorum.run,
            self._hosts.run,
            partial(self._downtimes.run, self._membership),
        ]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self._members.build_duty(), self._services.build_duty(), self._volumes.build_duty()]

    @override
    def problems(self) -> list[str]:
        return self._failure_quorum.problems()
