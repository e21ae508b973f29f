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
        self._count_nodes = nodes
        self._service_by_task: dict[TaskId, ServiceId] = {}
        self._counts: dict[ServiceId, CanaryCounts] = {}
        self._unpublished: set[ServiceId] = set()
        """The services whose totals have changed since they were last gossiped."""
        self._budget = GossipBudget()

    async def run(self, poll: Poll, state: Callable[[], ClusterState], changed: ChangeSignal) -> None:
        """Poll every second while an analysis is running, until cancelled."""
        with subscribe_to_signals(changed) as woken:
            while True:
                woken.clear()
                self.poll_and_publish(poll, state(), time.monotonic())
                await asyncio.sleep(POLL_EVERY_S)
                if not self._counts:  # no analysis is running, and only a state change can start one
                    await woken.wait()

    def add_counts(self, counts_by_task: CountsByTask) -> None:
        """Add per-task request counts to their services' totals."""
        for task, counts in counts_by_task.items():
            if (service := self._service_by_task.get(task)) is not None:
                self._counts[service] = self._counts[service].plus(*counts)
                self._unpublished.add(service)

    def poll_and_publish(self, poll: Poll, state: ClusterState, now: float) -> None:
        """Drop finished analyses, poll for new counts, and publish changed totals within the gossip budget."""
        analyses = active_canary_analyses(state)
        if not analyses and not self._counts:
            return

        # Reset a service's totals when its analysis has ended or has begun a new measurement window.
        for service, counts in list(self._counts.items()):
            if service not in analyses or analyses[service].window != counts.window:
                del self._counts[service]
                self._unpublished.discard(service)
                self._publish(service, None)
        for service, analysis in analyses.items():
            self._counts.setdefault(service, CanaryCounts(window=analysis.window))

        # Ask the data plane for the counts of the tasks of each new revision.
        service_by_task: dict[TaskId, ServiceId] = {}
        for service, analysis in analyses.items():
            service_by_task.update(dict.fromkeys(analysis.new_tasks(state), service))
        self._service_by_task = service_by_task
        poll({task: analyses[service].limits.latency_s_max for task, service in self._service_by_task.items()})

        # Gossip reaches every node, so changed totals wait until the bandwidth budget allows them.
        if self._budget.has_capacity(now):
            for service in self._unpublished:
                self._budget.spend(self._counts[service], self._count_nodes())
                self._publish(service, self._counts[service])
            self._unpublished.clear()
