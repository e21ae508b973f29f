"""Measure how busy a clone is. A task without a health check is ready long before its migration has ended."""

import asyncio
import time

from msgspec import Struct

from swarmlet._util.channel import run_all
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.model.ids import NO_NODE, NodeId, StackName, stack_of
from swarmlet.node.runtime.interface import Runtime

WINDOW_S = 1.5


class ActivityQuery(Struct, frozen=True):
    """A request for the number of cores that a stack's tasks use on a node during the next `WINDOW_S`."""

    stack: StackName


CPU_USE = Rpc("rehearsals.cpu-use", ActivityQuery, float, TrustLevel.VOTER, timeout_s=30.0)


class ActivityMeter:
    """Both ends of `CPU_USE`."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, runtime: Runtime) -> None:
        self._consensus = consensus
        self._network = network
        self._runtime = runtime
        network.serve(CPU_USE, self._measure_local_tasks)

    async def measure_cores(self, stack: StackName) -> float:
        """Return the number of cores that a stack uses on all nodes. Raises `CallFailed`."""
        tasks = [stored.value for stored in self._consensus.replica.state.tasks.values()]
        nodes = {task.node for task in tasks if stack_of(task.service) == stack} - {NO_NODE}
        cores: list[float] = await run_all(*(self._network.call(node, CPU_USE, ActivityQuery(stack)) for node in nodes))
        return sum(cores)

    async def _measure_local_tasks(self, _voter: NodeId, query: ActivityQuery) -> float:
        began_at = time.monotonic()
        before = await self._runtime.usage()
        await asyncio.sleep(WINDOW_S)
        after = await self._runtime.usage()

        cpu_s = 0.0
        for task in self._consensus.replica.state.tasks_on(self._consensus.node_id):
            if stack_of(task.service) == query.stack and task.id in before and task.id in after:
                cpu_s += max(0.0, after[task.id].cpu_s - before[task.id].cpu_s)
        return cpu_s / (time.monotonic() - began_at)
