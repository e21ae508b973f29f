"""The audit log of an agent: this node's records, the calls that gather all nodes' records, and the sink."""

import asyncio

from swarmlet.cluster.audit.gathering import AuditCalls
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.sink import AuditSink
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.node.config import Config


class AuditParts:
    def __init__(self, config: Config, audit: AuditLog, network: PeerNetwork) -> None:
        self.calls = AuditCalls(audit, network)
        self._parts: list[AuditLog | AuditSink] = [audit]
        if (url := config.audit.sink) is not None:
            self._parts.append(AuditSink(audit, url, config.audit.sink_token_file, config.audit.sink_ca_file))

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for part in self._parts:
                group.create_task(part.run())

    def problems(self) -> list[str]:
        return [problem for part in self._parts for problem in part.problems()]
