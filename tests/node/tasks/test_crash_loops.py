"""Tests for crash loop detection and the crash loop policy on the node."""

import pytest

from swarmlet.model.ids import TaskId
from swarmlet.model.spec import RestartCondition, RestartPolicy
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.restarts import RestartTracker
from tests.node.node_builders import TaskHarness, a_task


def after(ends: int, failed: bool = True, healthy_s: float = 0.0, action: str = "park") -> RestartTracker:
    restarts = RestartTracker(NodeSettings(), TaskId("t"))
    for _ in range(ends):
        restarts.record_exit(
            RestartPolicy(condition=RestartCondition.ALWAYS, on_crash_loop=action), failed, healthy_s, "it ended", 0.0
        )
    return restarts


@pytest.mark.parametrize(
    ("ends", "failed", "healthy_s", "loops"),
    [(3, True, 0, False), (4, True, 120, True), (9, True, 600, False), (4, False, 1, True), (9, False, 60, False)],
)
def test_four_consecutive_bad_exits_are_a_crash_loop(ends: int, failed: bool, healthy_s: float, loops: bool) -> None:
    assert (after(ends, failed, healthy_s).crash_loop_until is not None) is loops


def test_page_policy_never_parks_the_task() -> None:
    paged = after(30, action="page")

    assert (after(30).parked, after(30, action="rollback").parked, paged.parked) == (True, True, False)
    assert paged.due_at <= 36
    assert "on_crash_loop: page" in paged.message


def test_a_crash_loop_is_reported_until_the_task_has_been_healthy_for_a_while() -> None:
    bench = TaskHarness.of(a_task()).run()
    for _ in range(4):
        bench.die(1)
        bench.settle(5)
    assert bench.status.ready and bench.status.crash_looping

    bench.settle(30)
    bench.die(1)

    assert not bench.status.crash_looping
