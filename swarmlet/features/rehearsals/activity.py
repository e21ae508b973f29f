"""Measure how busy a clone is. A task without a health check is ready long before its migration has ended.

A clone yields the CPU and the disk to production, so on a busy node a migration uses next to no CPU time. Its threads
still wait for their turn, and are therefore sampled too, as for the load average.
"""

import asyncio
import time
from math import inf
from statistics import fmean

from msgspec import Struct

from swarmlet._util.channel import run_all
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork, PeerTimeout, Rpc, TrustLevel
from swarmlet.model.ids import NO_NODE, NodeId, StackName, stack_of
from swarmlet.node.runtime.interface import Runtime

WINDOW_S = 1.5
SAMPLE_COUNT = 30


class ActivityQuery(Struct, frozen=True):
    """A request for the number of cores that a stack's tasks use or wait for on a node during the next `WINDOW_S`."""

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
        """Return the number of cores that a stack uses or waits for on all nodes. Raises `CallFailed`.

        The result is infinite if a node is too busy to measure that in time.
        """
        tasks = [stored.value for stored in self._consensus.replica.state.tasks.values()]
        nodes = {task.node for task in tasks if stack_of(task.service) == stack} - {NO_NODE}
        cores: list[float] = await run_all(*(self._ask(node, stack) for node in nodes))
        return sum(cores)

    async def _ask(self, node: NodeId, stack: StackName) -> float:
        try:
            return await self._network.call(node, CPU_USE, ActivityQuery(stack))
        except PeerTimeout:
            return inf

    async def _measure_local_tasks(self, _voter: NodeId, query: ActivityQuery) -> float:
        local_tasks = self._consensus.replica.state.tasks_on(self._consensus.node_id)
        task_ids = {task.id for task in local_tasks if stack_of(task.service) == query.stack}

        began_at = time.monotonic()
        before = await self._runtime.usage()
        thread_counts = []
        for _ in range(SAMPLE_COUNT):
            await asyncio.sleep(WINDOW_S / SAMPLE_COUNT)
            thread_counts.append(await self._runtime.count_active_threads(task_ids))
        after = await self._runtime.usage()

        cpu_s = 0.0
        for task in task_ids & before.keys() & after.keys():
            cpu_s += max(0.0, after[task].cpu_s - before[task].cpu_s)
        used_cores = cpu_s / (time.monotonic() - began_at)
        return max(used_cores, fmean(thread_counts))
