"""A resumed task starts its own container exactly once, also if its agent restarts at any point."""

from pathlib import Path

import pytest

from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase
from swarmlet.model.spec import RestartCondition, RestartPolicy
from swarmlet.node.resumptions import StartedResumptions
from swarmlet.node.tasks.events import StartContainer, TaskAssigned
from tests.node.node_builders import TaskHarness, a_task, stopped

ONCE = a_task(restart=RestartPolicy(condition=RestartCondition.NEVER))
RESUMED = ONCE.model_copy(update={"resumptions": 1})


def a_stopped_task(exit_code: int | None) -> TaskHarness:
    """Return a task that was stopped while it ran, or after it had exited with a code."""
    harness = TaskHarness.of(ONCE).run()
    harness.settle(30)
    if exit_code is not None:
        harness.die(exit_code)
    harness.assign(stopped(ONCE))
    harness.settle(30)
    assert harness.status.phase is Phase.STOPPED
    return harness


def restart_agent(before: TaskHarness) -> TaskHarness:
    harness = TaskHarness.of(ONCE, absent=False)
    harness.held = before.held
    harness.made = before.made
    return harness


def resume(harness: TaskHarness, task: Task = RESUMED, *, is_start_owed: bool = True) -> int:
    """Assign the resumed task, and return how often its container is then started."""
    harness.effects.clear()
    harness.feed(TaskAssigned(task, is_start_owed=is_start_owed))
    harness.settle(30)
    return sum(isinstance(effect, StartContainer) for effect in harness.effects)


@pytest.mark.parametrize("has_agent_restarted", [False, True])
@pytest.mark.parametrize("exit_code", [None, 0, 3])
def test_the_earlier_exit_does_not_count_for_a_resumed_task(exit_code: int | None, has_agent_restarted: bool) -> None:
    harness = a_stopped_task(exit_code)
    if has_agent_restarted:
        harness = restart_agent(harness)

    assert resume(harness) == 1

    assert harness.status.ready and harness.made == 1
    resumed_statuses = [status for status in harness.statuses if status and status.resumptions == 1]
    assert {status.exit_code for status in resumed_statuses} == {None}
    assert Phase.EXITED not in {status.phase for status in resumed_statuses}


def test_an_exit_after_the_resumption_is_final_for_the_next_agent_too() -> None:
    harness = a_stopped_task(0)
    resume(harness)
    harness.die(3)
    assert (harness.status.phase, harness.status.exit_code) == (Phase.EXITED, 3)

    harness = restart_agent(harness)

    assert resume(harness, is_start_owed=False) == 0
    assert (harness.status.phase, harness.status.exit_code) == (Phase.EXITED, 3)


def test_a_run_from_before_the_resumption_is_stopped_and_started_again() -> None:
    harness = TaskHarness.of(ONCE).run()
    harness.settle(30)

    assert resume(harness) == 1
    assert harness.status.ready and harness.made == 1


def test_each_resumption_owes_one_start(tmp_path: Path) -> None:
    record = StartedResumptions(tmp_path)
    assert not record.is_start_owed(ONCE) and record.is_start_owed(RESUMED)

    record.record_start(RESUMED)

    assert not StartedResumptions(tmp_path).is_start_owed(RESUMED)
    assert record.is_start_owed(ONCE.model_copy(update={"resumptions": 2}))
