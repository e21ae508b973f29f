"""Measures this node's disks, clock and task memory for the alert rules.

Only readings beyond their thresholds are gossiped, and their values are refreshed once a minute.

Host clock: this module measures how far the host's clock is from the voters' clocks.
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
        self._forecasts = {path: DiskFullForecast(horizon_s) for path in disks}
        self._refreshed_at = -inf
        self._recheck_clock_until = -inf
        self._wall_clock_offset_s = time.time() - time.monotonic()
        """Unix time minus monotonic time. It changes only when the host's clock is adjusted."""
        self.readings = NodeAlertReadings()
        self.problems: list[str] = []

    def set_horizon(self, horizon_s: float) -> None:
        """Change how far ahead a full disk is predicted."""
        for forecast in self._forecasts.values():
            forecast.horizon_s = horizon_s

    async def sample(self) -> None:
        """Take new measurements, and update `readings` if a threshold was crossed or they are a minute old."""
        is_refresh_due = time.monotonic() >= self._refreshed_at + REFRESH_INTERVAL_S
        readings = NodeAlertReadings(
            disk=await asyncio.to_thread(self._measure_disks),
            memory_percent=await self._measure_memory(),
            clock_ahead_s=await self._measure_clock_skew(is_refresh_due),
        )
        if is_refresh_due or _threshold_state(readings) != _threshold_state(self.readings):
            self.readings = readings
            self._refreshed_at = time.monotonic()

    def _measure_disks(self) -> DiskReading | None:
        """Return the reading of the disk that will be full first."""
        readings = []
        problems = []
        for path, forecast in self._forecasts.items():
            try:
                usage = shutil.disk_usage(path)
            except FileNotFoundError:
                continue  # the default path does not exist on every host
            except OSError as error:
                problems.append(f"alerts.disks: {path} can't be measured: {error.strerror}")
                continue
            full_in_s = forecast.forecast_full_in_s(usage.free, usage.used + usage.free, time.monotonic())
            if full_in_s is not None:
                readings.append(
                    DiskReading(path=str(path), free_bytes=usage.free, full_in_s=full_in_s, capacity_bytes=usage.total)
                )
        self.problems = problems
        return min(readings, key=lambda reading: reading.full_in_s, default=None)

    async def _measure_memory(self) -> dict[TaskId, int]:
        """Return the memory usage in percent of each task near its limit, or the previous result if measuring fails."""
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

    async def _measure_clock_skew(self, is_refresh_due: bool) -> int:
        """Return how many seconds this clock is ahead of the voters' clocks, or 0 if they agree or were not asked.

        The voters are asked once a minute. They are asked on every call while the clock is skewed, and for a minute
        after the clock has jumped, because a voter may miss the first query.
        """
        # The distance between the wall clock and the monotonic clock changes abruptly when the wall clock is set.
        previous_offset_s = self._wall_clock_offset_s
        self._wall_clock_offset_s = time.time() - time.monotonic()
        has_clock_jumped = abs(self._wall_clock_offset_s - previous_offset_s) > CLOCK_SKEW_THRESHOLD_S / 2
        if has_clock_jumped:
            self._recheck_clock_until = time.monotonic() + REFRESH_INTERVAL_S
        is_skewed = self.readings.clock_ahead_s != 0
        must_ask_voters = is_refresh_due or is_skewed or time.monotonic() < self._recheck_clock_until
        if not must_ask_voters:
            return 0
        return estimate_clock_skew_s(
            await self._clocks.fetch_clock_offsets_s(), len(self._consensus.raft.membership.voters)
        )


def _threshold_state(readings: NodeAlertReadings) -> object:
    """Reduce readings to which thresholds are crossed, so that a mere change of a value is not gossiped at once."""
    return readings.disk is None, set(readings.memory_percent), not readings.clock_ahead_s
