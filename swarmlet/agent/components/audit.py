"""The audit log: this node's records, and queries across all nodes."""

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.cluster.audit.gathering import AuditAggregator
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.node.config import Config


class AuditComponent(AgentComponent):
    """Writes this node's audit log."""

    def __init__(self, config: Config, cluster: ClusterComponent) -> None:
        self.log = AuditLog(cluster.data.path, config.name, config.audit.size_max)
        self.calls = AuditAggregator(self.log, cluster.network)

    @override
    def loops(self) -> list[Loop]:
        return [self.log.run]

    @override
    def problems(self) -> list[str]:
        return self.log.problems()
