"""This node's part in canary analysis: it polls the data plane for request counts, sums them and gossips the totals.

- Each poll lists all tasks to count, so a newly started data plane needs no other setup.
- While no analysis runs, the node polls and gossips nothing.
"""

import asyncio
import time
from collections.abc import Callable, Mapping

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.dataplane.ingress.canary_counter import CountsByTask
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import CanaryCounts
from swarmlet.model.state import ClusterState
from swarmlet.node.usage.throttle import GossipBudget
from swarmlet.workloads.controllers.services.canary_analysis import active_canary_analyses

POLL_EVERY_S = 1.0

Poll = Callable[[Mapping[TaskId, float]], None]
"""Requests the counts of tasks, given their latency limits. The responses must be passed to `add_counts`."""


class CanaryReporter:
    """Collector of this node's request counts for canary tasks, which it publishes by gossip."""

    def __init__(
        self,
        publish: Callable[[ServiceId, CanaryCounts | None], None],
        nodes: Callable[[], int],
    ) -> None:
        self._publish = publish
        self._nodes = nodes
        self._tasks: dict[TaskId, ServiceId] = {}
        self._counts: dict[ServiceId, CanaryCounts] = {}
        self._unpublished: set[ServiceId] = set()
        self._budget = GossipBudget()

    async def run(self, poll: Poll, state: Callable[[], ClusterState], changed: ChangeSignal) -> None:
        """Poll every second while an analysis is running, until cancelled."""
        with subscribe_to_signals(changed) as woken:
            while True:
                woken.clear()
                self.poll_and_publish(poll, state(), time.monotonic())
                await asyncio.sleep(POLL_EVERY_S)
                if not self._counts:
                    await woken.wait()

    def add_counts(self, counted: CountsByTask) -> None:
        """Add per-task request counts to their services' totals."""
        for task, counts in counted.items():
            if (service := self._tasks.get(task)) is not None:
                self._counts[service] = self._counts[service].plus(*counts)
                self._unpublished.add(service)

    def poll_and_publish(self, poll: Poll, state: ClusterState, now: float) -> None:
        """Drop finished analyses, poll for new counts, and publish changed totals within the gossip budget."""
        runs = active_canary_analyses(state)
        if not runs and not self._counts:
            return

        # Counts from an earlier window must not enter the next one.
        for service, counts in list(self._counts.items()):
            if service not in runs or runs[service].window != counts.window:
                del self._counts[service]
                self._unpublished.discard(service)
                self._publish(service, None)
        for service, run in runs.items():
            self._counts.setdefault(service, CanaryCounts(window=run.window))

        service_by_task: dict[TaskId, ServiceId] = {}
        for service, run in runs.items():
            service_by_task.update(dict.fromkeys(run.new_tasks(state), service))
        self._tasks = service_by_task
        poll({task: runs[service].limits.latency_s_max for task, service in self._tasks.items()})

        if self._budget.has_capacity(now):
            for service in self._unpublished:
                self._budget.spend(self._counts[service], self._nodes())
                self._publish(service, self._counts[service])
            self._unpublished.clear()
