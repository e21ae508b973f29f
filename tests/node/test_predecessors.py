"""Tests for finding a task's predecessors, whose anonymous volumes it inherits."""

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.service.job import RunId
from swarmlet.node.loop import previous_tasks_in_slot
from tests.node.node_builders import a_task


def of_generation(number: int, slot: int = 1) -> Task:
    return a_task(f"t{number}", slot=slot).model_copy(update={"generation": number})


def test_predecessors_are_the_consecutive_local_tasks_of_the_slot() -> None:
    here = [of_generation(number) for number in (1, 3, 4, 5)]

    assert previous_tasks_in_slot(here[-1], here) == ("t4", "t3"), (
        "the second was elsewhere, and may have left newer data"
    )
    assert previous_tasks_in_slot(here[0], here) == ()
    assert previous_tasks_in_slot(of_generation(6, slot=2), here) == ()


def test_job_tasks_have_no_predecessors() -> None:
    before, retry = (of_generation(number).model_copy(update={"run": RunId("1")}) for number in (0, 1))

    assert previous_tasks_in_slot(retry, [before]) == ()
    assert previous_tasks_in_slot(of_generation(1), [before]) == (TaskId("t0"),)


def test_a_one_off_command_neither_inherits_nor_passes_on_volumes() -> None:
    first, second = (of_generation(n).model_copy(update={"run": RunId("1"), "is_one_off": True}) for n in (0, 1))
    replica = a_task("replica", slot=1)

    assert previous_tasks_in_slot(second, [replica]) == ()
    assert previous_tasks_in_slot(of_generation(1), [replica, first]) == (replica.id,)
