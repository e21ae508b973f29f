"""The ledger: events follow from two observations of a container, never from a late word of the engine."""

from datetime import UTC, datetime

import pytest

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import ContainerEvent, ContainerId, ContainerState, EventKind
from swarmlet.node.runtime.podman.responses import ContainerInspection
from swarmlet.node.runtime.podman.state_cache import (
    ContainerObservation,
    ContainerStateCache,
    observation_from_inspection,
    parse_container_state,
)

ID = ContainerId("c1")
TASK = TaskId("t1")


def created() -> ContainerObservation:
    return ContainerObservation(ID, TASK, ContainerState.CREATED, None, None, 0, "", 15)


def running(since: float) -> ContainerObservation:
    return ContainerObservation(ID, TASK, ContainerState.RUNNING, None, since, 42, "10.88.0.2", 15)


def exited(since: float, exit_code: int) -> ContainerObservation:
    return ContainerObservation(ID, TASK, ContainerState.EXITED, exit_code, since, 0, "", 15)


STARTED = ContainerEvent(ID, TASK, EventKind.STARTED)


def ended(exit_code: int | None) -> ContainerEvent:
    return ContainerEvent(ID, TASK, EventKind.EXITED, exit_code)


def told(*observations: ContainerObservation) -> list[ContainerEvent]:
    ledger = ContainerStateCache()
    return [event for seen in observations for event in ledger.observe(seen)]


@pytest.mark.parametrize(
    ("observations", "events"),
    [
        ([created(), running(1.0), exited(1.0, 3)], [STARTED, ended(3)]),
        ([created(), running(1.0), running(1.0)], [STARTED]),
        ([created(), exited(1.0, 0)], [STARTED, ended(0)]),
        ([running(1.0), running(2.0)], [STARTED, ended(None), STARTED]),
        ([running(1.0), exited(2.0, 5)], [STARTED, ended(None), STARTED, ended(5)]),
        ([exited(1.0, 3), exited(1.0, 3)], []),
        ([exited(1.0, 3), running(2.0)], [STARTED]),
        ([created()], []),
    ],
)
def test_each_transition_is_told_once_in_order(
    observations: list[ContainerObservation], events: list[ContainerEvent]
) -> None:
    assert told(*observations) == events


def test_a_running_container_that_is_gone_has_ended() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(1.0))

    assert ledger.record_removal(ID) == [ended(None)]
    assert ledger.record_removal(ID) == []


def test_a_late_word_of_an_earlier_end_is_no_news() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.0))

    assert not ledger.is_new_event(ID, "died", at=99.9)
    assert ledger.is_new_event(ID, "died", at=100.5)
    assert not ledger.is_new_event(ID, "start", at=100.002)
    assert ledger.is_new_event(ContainerId("another"), "start", at=1.0)


def test_an_end_that_was_seen_is_not_looked_at_again() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.0))
    ledger.observe(exited(100.0, 1))

    assert not ledger.is_new_event(ID, "died", at=100.5)
    assert ledger.is_new_event(ID, "start", at=101.0)


def test_the_removal_of_a_container_that_is_known_to_be_gone_is_no_news() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.0))

    assert ledger.is_new_event(ID, "remove", at=101.0)
    ledger.record_removal(ID)
    assert not ledger.is_new_event(ID, "remove", at=101.0)


def test_a_row_of_the_list_agrees_by_state_and_whole_seconds() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.7))

    assert ledger.matches_listing(ID, ContainerState.RUNNING, 100)
    assert not ledger.matches_listing(ID, ContainerState.RUNNING, 101)
    assert not ledger.matches_listing(ID, ContainerState.EXITED, 100)


def test_the_engines_other_states_count_as_one_of_ours() -> None:
    assert parse_container_state("stopping") is ContainerState.RUNNING
    assert parse_container_state("configured") is ContainerState.CREATED
    assert parse_container_state("stopped") is ContainerState.EXITED
    assert parse_container_state("hibernating", is_there=True) is ContainerState.RUNNING
    assert parse_container_state("vaporised", is_there=False) is ContainerState.EXITED


def an_inspection(status: str, started: float, finished: float, exit_code: int = 0) -> ContainerInspection:
    run = {"Status": status, "ExitCode": exit_code, "StartedAt": _written(started), "FinishedAt": _written(finished)}
    return ContainerInspection.model_validate({"Id": ID, "State": run})


def _written(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat() if at else "0001-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("inspection", "exit_code"),
    [
        (an_inspection("exited", started=100.0, finished=101.0, exit_code=3), 3),
        (an_inspection("exited", started=100.0, finished=99.999, exit_code=3), 3),  # it ended within the same tick
        (an_inspection("exited", started=100.0, finished=50.0), None),  # the run before this one
        (an_inspection("exited", started=100.0, finished=0.0), None),
        (an_inspection("created", started=100.0, finished=0.0), None),
        (an_inspection("stopped", started=100.0, finished=101.0, exit_code=-1), None),
    ],
)
def test_an_exit_code_counts_only_with_an_end_after_the_start(
    inspection: ContainerInspection, exit_code: int | None
) -> None:
    seen = observation_from_inspection(inspection)

    assert (seen.state, seen.exit_code) == (ContainerState.EXITED, exit_code)


@pytest.mark.parametrize(
    ("exit_code", "finished", "told"),
    [(143, 150.0, None), (137, 150.0, None), (1, 150.0, 1), (0, 150.0, 0), (143, 250.0, 143)],
)
def test_the_signal_by_which_a_host_ended_all_says_nothing_of_a_program(
    exit_code: int, finished: float, told: int | None
) -> None:
    inspection = an_inspection("exited", started=100.0, finished=finished, exit_code=exit_code)

    assert observation_from_inspection(inspection, booted_at=200.0).exit_code == told


def test_an_end_that_is_new_counts_also_where_the_clock_was_set_back() -> None:
    before = observation_from_inspection(an_inspection("running", started=10_000.0, finished=50.0))

    assert (
        observation_from_inspection(
            an_inspection("exited", started=10_000.0, finished=6_400.0, exit_code=0), before
        ).exit_code
        == 0
    )
    assert (
        observation_from_inspection(
            an_inspection("exited", started=10_000.0, finished=50.0, exit_code=0), before
        ).exit_code
        is None
    )


def test_of_a_container_that_ended_at_once_the_engine_may_note_the_start_after_the_end() -> None:
    made = observation_from_inspection(an_inspection("created", started=0.0, finished=0.0))

    assert (
        observation_from_inspection(an_inspection("exited", started=100.3, finished=100.0, exit_code=0), made).exit_code
        == 0
    )
    assert observation_from_inspection(an_inspection("exited", started=100.3, finished=0.0), made).exit_code is None
