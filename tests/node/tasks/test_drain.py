"""Tests for how long a stopping task is drained."""

import pytest
from msgspec.structs import replace

from swarmlet.node.tasks.events import StopContainer
from tests.node.node_builders import SETTINGS, TaskHarness, a_task, stopped


def assert_stops_after(bench: TaskHarness, drain_s: float) -> None:
    bench.pass_time(drain_s - 0.1)
    assert bench.operation is None
    bench.pass_time(0.2)
    assert isinstance(bench.operation, StopContainer)


@pytest.mark.parametrize(("is_removed", "drain_s"), [(False, 20.0), (True, 1.0)])
def test_task_drain_time_applies_unless_the_task_is_deleted(is_removed: bool, drain_s: float) -> None:
    task = a_task(port=80)
    task = task.model_copy(update={"template": task.template.model_copy(update={"drain_s": 20.0})})
    bench = TaskHarness.of(task, drain_s=1.0).run()

    bench.assign(None if is_removed else stopped(task))

    assert_stops_after(bench, drain_s)


def test_task_without_ports_is_drained_when_service_discovery_is_on() -> None:
    bench = TaskHarness.of(a_task(), drain_s=1.0, settings=replace(SETTINGS, has_names=True)).run()
    bench.held = replace(bench.held, address="10.210.1.2")
    bench.resync()
    bench.settle(SETTINGS.steady_s + 1)
    assert bench.status.ready and bench.status.address and not bench.status.endpoints

    bench.assign(stopped(bench.task))

    assert_stops_after(bench, 1.0)


@pytest.mark.parametrize("stack", ["rehearsal--shop-3f2b69", "restore-test--shop-3f2b69"])
def test_a_temporary_clone_has_no_clients_to_drain(stack: str) -> None:
    task = a_task(port=80).model_copy(update={"service": f"{stack}.web"})
    bench = TaskHarness.of(task, drain_s=1.0).run()

    bench.assign(stopped(task))

    assert isinstance(bench.operation, StopContainer)
