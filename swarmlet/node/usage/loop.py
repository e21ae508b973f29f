"""Measure the resource usage of local tasks and publish significant changes.

Sampling is frequent only while a task is autoscaled, because an idle agent must stay below 1 % of a CPU.
"""

import asyncio
from collections.abc import Callable, Mapping

from swarmlet.model.encrypted_fields import TextSource
from swarmlet.model.ids import TaskId
from swarmlet.model.observed import NodeUsage, TaskStatus
from swarmlet.model.service.autoscale import PrometheusMetric
from swarmlet.node.runtime.interface import Runtime, log_and_suppress_errors
from swarmlet.node.usage.meter import MetricMeter, UsageMeter
from swarmlet.node.usage.scraper import ScrapeTarget, scrape
from swarmlet.node.usage.throttle import UsagePublishThrottle

FAST_INTERVAL_S = 5.0
SLOW_INTERVAL_S = 15.0

AutoscaledTasks = Mapping[TaskId, tuple[PrometheusMetric, ...]]
"""This node's autoscaled tasks, with the metrics to scrape from each."""


class UsageLoop:
    """Background loop that samples and publishes the usage of local tasks."""

    def __init__(
        self,
        runtime: Runtime,
        statuses: Callable[[], Mapping[TaskId, TaskStatus]],
        autoscaled: Callable[[], AutoscaledTasks],
        nodes: Callable[[], int],
        publish: Callable[[NodeUsage], None],
        texts: TextSource,
        clock: Callable[[], float],
    ) -> None:
        self._runtime = runtime
        self._get_statuses = statuses
        self._get_autoscaled_tasks = autoscaled
        self._get_node_count = nodes
        self._publish = publish
        self._clock = clock
        self._decryptor = texts
        self._usage_meter = UsageMeter()
        self._metric_meter = MetricMeter()
        self._throttle = UsagePublishThrottle()

    async def run(self) -> None:
        """Sample periodically until cancelled."""
        sampled_at = self._clock()
        while True:
            started_at = self._clock()
            autoscaled = self._get_autoscaled_tasks()
            # Sample in every round while a task is autoscaled, and otherwise only at the slow interval.
            if autoscaled or started_at >= sampled_at + SLOW_INTERVAL_S:
                sampled_at = started_at
                await self.sample_and_publish(autoscaled)
            await asyncio.sleep(max(0.0, started_at + FAST_INTERVAL_S - self._clock()))

    async def sample_and_publish(self, autoscaled: AutoscaledTasks) -> None:
        """Take one sample and publish it if it changed significantly."""
        with log_and_suppress_errors("usage_not_measured"):
            usage = await self._measure(autoscaled)
            if self._throttle.should_publish(usage, autoscaled.keys(), self._get_node_count(), self._clock()):
                self._publish(usage)

    async def _measure(self, autoscaled: AutoscaledTasks) -> NodeUsage:
        """Collect usage and scraped metrics. The runtime is not called if there are no tasks."""
        statuses = self._get_statuses()
        ready = {task: status for task, status in statuses.items() if status.ready}
        self._usage_meter.record_sample(await self._runtime.usage() if statuses else {}, ready.keys(), self._clock())
        usage = self._usage_meter.current_usage()

        # Scrape the Prometheus metrics on which the ready tasks are autoscaled.
        targets = []
        for task, task_metrics in autoscaled.items():
            if task in ready:
                stack = ready[task].service.partition(".")[0]
                targets.append(ScrapeTarget(task, ready[task].endpoints, task_metrics, stack, self._decryptor))
        scraped = await scrape(targets)

        metrics: dict[TaskId, dict[str, float]] = {}
        for (task, key), value in self._metric_meter.record_scrape(scraped.readings, self._clock()).items():
            metrics.setdefault(task, {})[key] = value
        return NodeUsage(
            tasks=usage,
            metrics={task: values for task, values in sorted(metrics.items()) if task in usage},
            problems={task: problem for task, problem in sorted(scraped.problems.items()) if task in usage},
        )
