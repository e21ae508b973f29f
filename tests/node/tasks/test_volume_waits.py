"""Tests for a task's state machine while its volumes cannot be mounted."""

from swarmlet.model.observed import Phase
from swarmlet.node.runtime.interface import VolumeUnavailable
from swarmlet.node.tasks.events import CreateContainer, StartContainer, VolumesChanged
from tests.node.node_builders import NEVER, TaskHarness, a_task, stopped


def waiting_to_start() -> TaskHarness:
    bench = TaskHarness.of(a_task(restart=NEVER))
    bench.assign(bench.task)
    bench.settle_until(StartContainer)
    bench.refuse(VolumeUnavailable, "volume data is missing")
    return bench


def test_waiting_is_no_crash_and_the_status_does_not_flap() -> None:
    bench = waiting_to_start()
    published = len(bench.statuses)

    for _ in range(20):
        bench.settle_until(StartContainer)
        bench.refuse(VolumeUnavailable, "volume data is missing")

    assert (bench.status.phase, bench.status.message) == (Phase.PENDING, "volume data is missing")
    assert len(bench.statuses) == published and bench.machine.task_state.last_end is None
    bench.settle(10)
    assert (bench.status.phase, bench.status.restarts, bench.status.message) == (Phase.RUNNING, 0, "")


def test_change_ends_the_wait() -> None:
    bench = waiting_to_start()
    assert bench.operation is None

    bench.feed(VolumesChanged())

    assert isinstance(bench.effects[-1], StartContainer)


def test_change_during_a_failing_check_causes_one_more() -> None:
    bench = TaskHarness.of(a_task())
    bench.assign(bench.task)
    bench.settle_until(CreateContainer)

    bench.feed(VolumesChanged())
    for _ in range(2):
        bench.refuse(VolumeUnavailable)

    assert bench.operation is None


def test_waiting_task_stops_at_once() -> None:
    bench = waiting_to_start()

    bench.assign(stopped(bench.task))

    assert (bench.status.phase, bench.status.message) == (Phase.STOPPED, "scaled down")
