"""Tests for a task whose host shuts down."""

import pytest

from swarmlet.model.evidence import TerminationCause
from swarmlet.model.observed import Phase
from swarmlet.model.spec import RestartCondition, RestartPolicy
from swarmlet.node.tasks.events import HostShuttingDown, StopContainer
from tests.node.node_builders import TaskHarness, a_task


def a_running_task(condition: RestartCondition) -> TaskHarness:
    task = a_task(port=80)
    rules = {"drain_s": 5.0, "stop_grace_period_s": 7.0, "restart": RestartPolicy(condition=condition)}
    bench = TaskHarness.of(task.model_copy(update={"template": task.template.model_copy(update=rules)})).run()
    assert bench.status.endpoints
    return bench


@pytest.mark.parametrize("condition", RestartCondition)
def test_task_is_drained_and_stopped_by_its_own_rules_and_does_not_count_as_exited(condition: RestartCondition) -> None:
    bench = a_running_task(condition)

    bench.feed(HostShuttingDown())

    assert not bench.status.endpoints
    bench.pass_time(4.9)
    assert bench.operation is None
    bench.pass_time(0.2)
    assert isinstance(bench.operation, StopContainer) and bench.operation.grace_s == 7.0
    bench.die(0)
    bench.settle(60)
    assert not bench.engine_runs
    assert (bench.status.phase, bench.status.message) == (Phase.PENDING, "its host is shutting down")
    end = bench.machine.task_state.last_end
    assert end is not None and end.by is TerminationCause.STOP


def test_task_that_finishes_before_it_is_told_to_stop_keeps_its_result() -> None:
    bench = a_running_task(RestartCondition.NEVER)
    bench.feed(HostShuttingDown())

    bench.die(0)
    bench.settle(60)

    assert (bench.status.phase, bench.status.exit_code) == (Phase.EXITED, 0)
