"""The own time of a task that a busy node keeps waiting."""

import asyncio

import pytest

from swarmlet.model.observed import Health
from swarmlet.model.spec import CommandProbe, HealthCheck
from swarmlet.node.contention import DELAY_SHARE_MAX, MEASUREMENTS_PER_TIMEOUT, Demand, timeout_in_own_time
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.health import HealthTracker, ProbeVerdict


@pytest.mark.parametrize(
    ("used_cores", "thread_counts", "share"),
    [
        (0, [0] * 6, 0),
        (1, [1] * 6, 0),
        (2, [8] * 6, 0),
        (0, [1, *[0] * 5], 0),
        (0.25, [3] * 6, 0.75),
        (0, [1] * 6, 0.95),
    ],
    ids=["hangs", "spins", "many threads", "noise", "waits", "starves"],
)
def test_only_work_that_does_not_run_is_delayed(used_cores: float, thread_counts: list[int], share: float) -> None:
    assert Demand(used_cores, thread_counts).delay_share == pytest.approx(share)


async def test_a_timeout_ends_later_under_a_delay_but_always_ends() -> None:
    async def count_measurements(share: float) -> int:
        shares = []

        async def measure() -> float:
            shares.append(share)
            return share

        with pytest.raises(TimeoutError):
            async with timeout_in_own_time(0.05, measure):
                await asyncio.Event().wait()
        return len(shares)

    assert await count_measurements(0.0) <= MEASUREMENTS_PER_TIMEOUT < await count_measurements(DELAY_SHARE_MAX)


@pytest.mark.parametrize("has_passed", [False, True])
def test_failures_count_in_own_time(has_passed: bool) -> None:
    def find_unhealthy_time(delay_share: float) -> float:
        check = HealthCheck(probe=CommandProbe(argv=("check",)), interval_s=10, retries=5)
        tracker = HealthTracker(check, NodeSettings(), now=0.0)
        now = 0.0
        if has_passed:
            tracker.record_probe_result(ProbeVerdict.PASSED, "", now)
        while tracker.health is not Health.UNHEALTHY:
            assert tracker.probe_at is not None
            now = tracker.probe_at
            tracker.record_probe_result(ProbeVerdict.FAILED, "", now, delay_share)
        return now

    assert find_unhealthy_time(0.75) / find_unhealthy_time(0.0) == pytest.approx(4, rel=0.2)
