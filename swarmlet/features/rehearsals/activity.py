"""Measure how busy a clone is, and how long its nodes keep it waiting.

A task without a health check is ready long before its migration has ended. A clone yields the CPU and the disk to
production, so on a busy node a migration uses next to no CPU time. Its threads still wait for their turn, and are
therefore sampled too, as for the load average.
"""

from math import inf

from msgspec import Struct

from swarmlet._util.channel import run_all
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import CallFailed, PeerNetwork, PeerTimeout, Rpc, TrustLevel
from swarmlet.model.ids import NO_NODE, NodeId, StackName, TaskId, stack_of
from swarmlet.model.state import ClusterState
from swarmlet.node import contention
from swarmlet.node.runtime.interface import Runtime

SAMPLE_COUNT = 30


class ActivityQuery(Struct, frozen=True):
    """A request to watch a stack's tasks on a node for a moment."""

    stack: StackName


CPU_USE = Rpc("rehearsals.cpu-use", ActivityQuery, float, TrustLevel.VOTER, timeout_s=30.0)
DELAY_SHARE = Rpc("rehearsals.delay-share", ActivityQuery, float, TrustLevel.VOTER, timeout_s=10.0)


class ActivityMeter:
    """Both ends of `CPU_USE`, and the server of `DELAY_SHARE`."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, runtime: Runtime) -> None:
        self._consensus = consensus
        self._network = network
        self._runtime = runtime
        network.serve(CPU_USE, self._measure_local_cores)
        network.serve(DELAY_SHARE, self._measure_local_delay)

    async def measure_cores(self, stack: StackName) -> float:
        """Return the number of cores that a stack uses or waits for on all nodes. Raises `CallFailed`.

        The result is infinite if a node is too busy to measure that in time.
        """
        nodes = _list_nodes(self._consensus.replica.state, stack)
        cores: list[float] = await run_all(*(self._ask(node, stack) for node in nodes))
        return sum(cores)

    async def _ask(self, node: NodeId, stack: StackName) -> float:
        try:
            return await self._network.call(node, CPU_USE, ActivityQuery(stack))
        except PeerTimeout:
            return inf

    async def _measure_local_cores(self, _voter: NodeId, query: ActivityQuery) -> float:
        demand = await contention.measure_demand(self._runtime, self._list_local_tasks(query), SAMPLE_COUNT)
        return demand.wanted_cores

    async def _measure_local_delay(self, _voter: NodeId, query: ActivityQuery) -> float:
        return await contention.measure_delay_share(self._runtime, self._list_local_tasks(query))

    def _list_local_tasks(self, query: ActivityQuery) -> set[TaskId]:
        return contention.list_local_tasks(self._consensus.replica.state, self._consensus.node_id, query.stack)


async def measure_delay_share(state: ClusterState, network: PeerNetwork, stack: StackName) -> float:
    """Return the share of the next moment for which a stack waits for its turn, on the busiest of its nodes."""

    async def ask(node: NodeId) -> float:
        try:
            return await network.call(node, DELAY_SHARE, ActivityQuery(stack))
        except PeerTimeout:
            return contention.DELAY_SHARE_MAX
        except CallFailed:
            return 0.0  # the loss of a node ends a rehearsal anyway

    shares: list[float] = await run_all(*map(ask, _list_nodes(state, stack)))
    return min(max([0.0, *shares]), contention.DELAY_SHARE_MAX)


def _list_nodes(state: ClusterState, stack: StackName) -> set[NodeId]:
    tasks = [stored.value for stored in state.tasks.values()]
    return {task.node for task in tasks if stack_of(task.service) == stack} - {NO_NODE}
