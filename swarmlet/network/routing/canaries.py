"""This node's part in canary analysis: it polls its traffic process for counts, adds them up and gossips the sums.

Rules:
- Each poll names all tasks that are to be counted, so a process that has just started needs nothing else.
- Without an analysis the node polls nothing and gossips nothing.

Decision record 0142.
"""

import asyncio
import time
from collections.abc import Callable, Mapping

from swarmlet._util.waiting import Signal, listening
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import CanaryCounts
from swarmlet.model.state import ClusterState
from swarmlet.network.ingress.canary_counter import CountsByTask
from swarmlet.node.usage.news import NewsBudget
from swarmlet.workloads.controllers.services.canary_analysis import running_analyses

POLL_EVERY_S = 1.0


class CanaryReporter:
    def __init__(
        self,
        poll: Callable[[Mapping[TaskId, float]], None],
        publish: Callable[[ServiceId, CanaryCounts | None], None],
        nodes: Callable[[], int],
    ) -> None:
        """`poll` gets the tasks with their latency limits; the answers come to `add`."""
        self._poll, self._publish, self._nodes = poll, publish, nodes
        self._tasks: dict[TaskId, ServiceId] = {}
        self._counts: dict[ServiceId, CanaryCounts] = {}
        self._unpublished: set[ServiceId] = set()
        self._budget = NewsBudget()

    async def run(self, state: Callable[[], ClusterState], changed: Signal) -> None:
        with listening(changed) as woken:
            while True:
                woken.clear()
                self.step(state(), time.monotonic())
                await asyncio.sleep(POLL_EVERY_S)
                if not self._counts:
                    await woken.wait()

    def add(self, counted: CountsByTask) -> None:
        for task, counts in counted.items():
            if (service := self._tasks.get(task)) is not None:
                self._counts[service] = self._counts[service].plus(*counts)
                self._unpublished.add(service)

    def step(self, state: ClusterState, now: float) -> None:
        runs = running_analyses(state)
        if not runs and not self._counts:
            return
        for service, counts in list(self._counts.items()):
            if service not in runs or runs[service].window != counts.window:
                del self._counts[service]
                self._unpublished.discard(service)
                self._publish(service, None)
        for service, run in runs.items():
            self._counts.setdefault(service, CanaryCounts(window=run.window))
        self._tasks = {task: service for service, run in runs.items() for task in run.new_tasks(state)}
        self._poll({task: runs[service].limits.latency_s_max for task, service in self._tasks.items()})
        if self._budget.allows(now):
            for service in self._unpublished:
                self._budget.spend(self._counts[service], self._nodes())
                self._publish(service, self._counts[service])
            self._unpublished.clear()
