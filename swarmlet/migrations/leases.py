"""Keep exclusive tasks and the writers of replicated volumes running while the agents only migrate."""

from collections.abc import Mapping

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.model.ids import TaskId
from swarmlet.model.observed import TaskStatus
from swarmlet.node.exclusive_leases import ExclusiveLeases
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.runtime.lease_files import LEASES_DIR, LeaseFiles


class _UnwatchedTasks:
    """The tasks of an agent that runs none. Their guards read the lease files."""

    def statuses(self) -> Mapping[TaskId, TaskStatus]:
        return {}

    def extend_lease(self, task: TaskId, duration_s: float) -> None:
        pass


class LeaseComponent(AgentComponent):
    """Renews and grants leases as a full agent does."""

    def __init__(self, context: AgentContext) -> None:
        cluster = context.get(ClusterComponent)
        files = LeaseFiles(cluster.data.path / LEASES_DIR)
        runtime = context.get(Runtime)
        self._leases = ExclusiveLeases(cluster.consensus, cluster.network, _UnwatchedTasks(), runtime, files)

    @override
    def loops(self) -> list[Loop]:
        return [self._renew]

    async def _renew(self) -> None:
        # A task that is missing from the state may only be in the old format.
        await self._leases.run(removes_stale_files=False)
