"""The audit log: this node's records, queries across all nodes, and the optional external sink."""

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.cluster.audit.gathering import AuditAggregator
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.sink import AuditSink
from swarmlet.node.config import Config
from swarmlet.outbound.rules import OutboundRules


class AuditComponent(AgentComponent):
    """Writes this node's audit log and ships it to the configured sink."""

    def __init__(self, config: Config, cluster: ClusterComponent, outbound: OutboundRules) -> None:
        self.log = AuditLog(cluster.data.path, config.name, config.audit.size_max)
        self.calls = AuditAggregator(self.log, cluster.network)
        self._writers: list[AuditLog | AuditSink] = [self.log]
        if (url := config.audit.sink) is not None:
            sink = AuditSink(self.log, outbound, url, config.audit.sink_token_file, config.audit.sink_ca_file)
            self._writers.append(sink)

    @override
    def loops(self) -> list[Loop]:
        return [writer.run for writer in self._writers]

    @override
    def problems(self) -> list[str]:
        return [problem for writer in self._writers for problem in writer.problems()]
