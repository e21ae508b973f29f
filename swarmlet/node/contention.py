"""Measure how long a busy node keeps some tasks waiting, so that their timeouts can leave that time out.

A temporary clone yields the CPU and the disk to production. Its *own time* passes while it runs or sleeps, and not
while it waits for its turn. A program that hangs or spins therefore still reaches its timeouts, on any node.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from statistics import fmean
from typing import NamedTuple

from swarmlet.model.ids import NodeId, StackName, TaskId, stack_of
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import Runtime

SAMPLE_INTERVAL_S = 0.05
DELAY_SAMPLE_COUNT = 6
DELAY_SHARE_MIN = 0.25
"""A smaller share is the noise of so few samples."""
SLOWDOWN_MAX = 20
"""Own time never passes more slowly than this, so that every timeout ends."""
DELAY_SHARE_MAX = 1 - 1 / SLOWDOWN_MAX
MEASUREMENTS_PER_TIMEOUT = 5

DelayMeter = Callable[[], Awaitable[float]]
"""Returns the share of the next moment for which some tasks wait for their turn, up to `DELAY_SHARE_MAX`."""


class Demand(NamedTuple):
    """What some tasks have asked of a node in a moment."""

    used_cores: float
    thread_counts: list[int]
    """Samples of the threads that run, or wait for a CPU or a disk."""

    @property
    def wanted_cores(self) -> float:
        """The cores that the tasks have used or waited for."""
        return max(self.used_cores, fmean(self.thread_counts))

    @property
    def delay_share(self) -> float:
        """The share of the time in which the tasks had work, and none of it ran."""
        share = fmean(map(bool, self.thread_counts)) - self.used_cores
        return min(share, DELAY_SHARE_MAX) if share >= DELAY_SHARE_MIN else 0.0


def list_local_tasks(state: ClusterState, node: NodeId, stack: StackName) -> set[TaskId]:
    """Return the ids of a stack's tasks on one node."""
    return {task.id for task in state.tasks_on(node) if stack_of(task.service) == stack}


async def measure_demand(runtime: Runtime, task_ids: Collection[TaskId], sample_count: int) -> Demand:
    """Watch some tasks for `sample_count` times `SAMPLE_INTERVAL_S`."""
    began_at = time.monotonic()
    before = await runtime.usage()
    thread_counts = []
    for _ in range(sample_count):
        await asyncio.sleep(SAMPLE_INTERVAL_S)
        thread_counts.append(await runtime.count_active_threads(task_ids))
    after = await runtime.usage()

    cpu_s = 0.0
    for task in before.keys() & after.keys() & set(task_ids):
        cpu_s += max(0.0, after[task].cpu_s - before[task].cpu_s)
    return Demand(cpu_s / (time.monotonic() - began_at), thread_counts)


async def measure_delay_share(runtime: Runtime, task_ids: Collection[TaskId]) -> float:
    """Return the share of the next moment for which some tasks wait for their turn."""
    return (await measure_demand(runtime, task_ids, DELAY_SAMPLE_COUNT)).delay_share


async def sleep_own_time(duration_s: float, measure_delay: DelayMeter) -> None:
    """Return once some tasks have had `duration_s` of their own time. The first measurement comes after a pause."""
    remaining_s = duration_s
    while remaining_s > 0:
        began_at = time.monotonic()
        await asyncio.sleep(duration_s / MEASUREMENTS_PER_TIMEOUT)
        own_share = 1 - await measure_delay()
        remaining_s -= own_share * (time.monotonic() - began_at)


@asynccontextmanager
async def timeout_in_own_time(timeout_s: float, measure_delay: DelayMeter) -> AsyncIterator[None]:
    """Act like `asyncio.timeout`, but count only the own time of some tasks. `measure_delay` must not raise."""
    async with asyncio.timeout(2 * SLOWDOWN_MAX * max(timeout_s, 1.0)) as deadline:

        async def expire() -> None:
            await sleep_own_time(timeout_s, measure_delay)
            deadline.reschedule(0)

        timer = asyncio.create_task(expire())
        try:
            yield
        finally:
            timer.cancel()
