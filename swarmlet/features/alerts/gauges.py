"""Measures this node's disks, clock and task memory for the alert rules.

Only readings beyond their thresholds are gossiped, and their values are refreshed once a minute.

Host clock: this module measures how far it is from the voters' clocks.
"""

import asyncio
import shutil
import time
from collections.abc import Iterable
from itertools import islice
from math import inf
from pathlib import Path

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.features.alerts.core.readings import (
    CLOCK_SKEW_THRESHOLD_S,
    DiskFullForecast,
    estimate_clock_skew_s,
    tasks_near_memory_limit,
)
from swarmlet.model.ids import TaskId
from swarmlet.model.observed import DiskReading, NodeAlertReadings
from swarmlet.node.runtime.interface import Runtime, log_and_suppress_errors

REFRESH_INTERVAL_S = 60.0
MEMORY_TIMEOUT_S = 2.0
TASKS_MAX = 16
"""The most tasks to report, so that the readings fit into a datagram."""


class NodeGauges:
    """Sampler of this node's disk space, task memory and clock skew."""

    def __init__(
        self, consensus: Consensus, clocks: VoterClocks, runtime: Runtime, disks: Iterable[Path], horizon_s: float
    ) -> None:
        self._consensus = consensus
        self._clocks = clocks
        self._runtime = runtime
        self._trends = {path: DiskFullForecast(horizon_s) for path in disks}
        self._renewed_at = self._recheck_clock_until = -inf
        self._epoch = time.time() - time.monotonic()
        self.readings = NodeAlertReadings()
        self.problems: list[str] = []

    def set_horizon(self, horizon_s: float) -> None:
        """Change how far ahead a full disk is predicted."""
        for trend in self._trends.values():
            trend.horizon_s = horizon_s

    async def sample(self) -> None:
        """Take new measurements, and update `readings` if a threshold was crossed or they are a minute old."""
        is_old = time.monotonic() >= self._renewed_at + REFRESH_INTERVAL_S
        readings = NodeAlertReadings(
            disk=await asyncio.to_thread(self._disk),
            memory_percent=await self._memory(),
            clock_ahead_s=await self._clock(is_old),
        )
        if is_old or _threshold_state(readings) != _threshold_state(self.readings):
            self.readings = readings
            self._renewed_at = time.monotonic()

    def _disk(self) -> DiskReading | None:
        """Return the reading of the disk that will be full first."""
        readings = []
        problems = []
        for path, trend in self._trends.items():
            try:
                usage = shutil.disk_usage(path)
            except FileNotFoundError:
                continue  # the default path does not exist on every host
            except OSError as error:
                problems.append(f"alerts.disks: {path} can't be measured: {error.strerror}")
                continue
            if (
                full_in_s := trend.forecast_full_in_s(usage.free, usage.used + usage.free, time.monotonic())
            ) is not None:
                readings.append(DiskReading(path=str(path), free_bytes=usage.free, full_in_s=full_in_s))
        self.problems = problems
        return min(readings, key=lambda reading: reading.full_in_s, default=None)

    async def _memory(self) -> dict[TaskId, int]:
        tasks = self._consensus.replica.state.tasks_on(self._consensus.node_id)
        limits = {}
        for task in tasks:
            if limit_bytes := task.template.limits.memory_bytes:
                limits[task.id] = limit_bytes

        percents = self.readings.memory_percent
        with log_and_suppress_errors("memory_not_measured"):
            async with asyncio.timeout(MEMORY_TIMEOUT_S):
                usages = await self._runtime.usage() if limits else {}
            used_bytes = {task_id: usage.memory_bytes for task_id, usage in usages.items()}
            percents = tasks_near_memory_limit(used_bytes, limits, percents)
        return dict(islice(percents.items(), TASKS_MAX))

    async def _clock(self, is_old: bool) -> int:
        """Measure clock skew: once a minute, and on every call while it is skewed or for a minute after a jump."""
        before, self._epoch = self._epoch, time.time() - time.monotonic()
        if abs(self._epoch - before) > CLOCK_SKEW_THRESHOLD_S / 2:
            self._recheck_clock_until = time.monotonic() + REFRESH_INTERVAL_S  # a voter may miss the first query
        if not (is_old or self.readings.clock_ahead_s or time.monotonic() < self._recheck_clock_until):
            return 0
        return estimate_clock_skew_s(
            await self._clocks.fetch_clock_offsets_s(), len(self._consensus.raft.membership.voters)
        )


def _threshold_state(readings: NodeAlertReadings) -> object:
    return readings.disk is None, set(readings.memory_percent), not readings.clock_ahead_s
