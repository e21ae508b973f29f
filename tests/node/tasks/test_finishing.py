"""Tests for tasks that start slowly, and for tasks whose work is done."""

import pytest

from swarmlet.model.objects import Task
from swarmlet.model.observed import Health, Phase
from swarmlet.model.spec import RestartPolicy
from swarmlet.node.tasks.events import StopContainer
from swarmlet.node.tasks.health import ProbeVerdict
from tests.node.node_builders import ON_FAILURE, TaskHarness, a_task, an_http_check


def a_checked_task() -> TaskHarness:
    return TaskHarness.of(a_task(port=80, check=an_http_check(), restart=ON_FAILURE))


def was_stopped(harness: TaskHarness) -> bool:
    return any(isinstance(effect, StopContainer) for effect in harness.effects)


def test_failing_health_check_lets_a_starting_task_finish_its_start() -> None:
    harness = a_checked_task()
    harness.verdict = ProbeVerdict.FAILED
    harness.run().settle(300)
    assert harness.status.health is Health.UNHEALTHY

    harness.verdict = ProbeVerdict.PASSED
    harness.settle(10)

    assert harness.status.ready and not was_stopped(harness)


def test_failing_health_check_does_not_interrupt_the_recovery_after_a_crash() -> None:
    harness = a_checked_task().run()
    harness.settle(60)

    harness.verdict = ProbeVerdict.FAILED
    harness.die(None)
    harness.settle(300)

    assert harness.status.restarts == 1 and not was_stopped(harness)


@pytest.mark.parametrize(
    ("task", "run_s", "restart_count"),
    [
        (a_task(check=an_http_check(), restart=RestartPolicy()), 60, 1),
        (a_task(port=80, restart=RestartPolicy()), 60, 1),
        (a_task(restart=RestartPolicy()), 60, 0),
        (a_task(check=an_http_check(), restart=RestartPolicy()), 3, 0),
        (a_task(check=an_http_check(), restart=ON_FAILURE), 60, 0),
    ],
    ids=["health check", "port", "long script", "short script with a check", "explicit policy"],
)
def test_only_a_server_is_restarted_by_default_after_status_0(task: Task, run_s: float, restart_count: int) -> None:
    harness = TaskHarness.of(task).run()
    harness.settle(run_s)

    harness.die(0)
    harness.settle(60)

    assert (harness.status.restarts, harness.status.ready) == (restart_count, bool(restart_count))


def test_task_with_a_stored_success_does_not_start_although_its_container_is_gone() -> None:
    task = a_task(restart=ON_FAILURE).model_copy(update={"final_exit_code": 0})
    harness = TaskHarness.of(task, absent=False).run()

    harness.settle(60)

    assert harness.held is None
    assert (harness.status.phase, harness.status.exit_code) == (Phase.EXITED, 0)


def test_message_of_an_inconclusive_probe_ends_with_the_next_result() -> None:
    harness = TaskHarness.of(a_task(port=80))
    harness.verdict = ProbeVerdict.INCONCLUSIVE
    harness.run()
    assert "can't be run" in harness.status.message

    harness.verdict = ProbeVerdict.FAILED
    harness.settle(1)

    assert harness.status.message == "waiting for port 80 to accept connections"
