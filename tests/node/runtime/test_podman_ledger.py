"""Tests for the container state cache, which derives events from observations rather than from late engine events."""

from datetime import UTC, datetime

import pytest

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import STOPPED_WITH_HOST, ContainerEvent, ContainerId, ContainerState, EventKind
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


def events_for(*observations: ContainerObservation) -> list[ContainerEvent]:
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
def test_each_transition_is_emitted_once_in_order(
    observations: list[ContainerObservation], events: list[ContainerEvent]
) -> None:
    assert events_for(*observations) == events


def test_removal_of_a_running_container_emits_an_exit() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(1.0))

    assert ledger.record_removal(ID) == [ended(None)]
    assert ledger.record_removal(ID) == []


def test_late_event_from_an_earlier_run_is_ignored() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.0))

    assert not ledger.is_new_event(ID, "died", at=99.9)
    assert ledger.is_new_event(ID, "died", at=100.5)
    assert not ledger.is_new_event(ID, "start", at=100.002)
    assert ledger.is_new_event(ContainerId("another"), "start", at=1.0)


def test_event_for_an_already_observed_exit_is_ignored() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.0))
    ledger.observe(exited(100.0, 1))

    assert not ledger.is_new_event(ID, "died", at=100.5)
    assert ledger.is_new_event(ID, "start", at=101.0)


def test_repeated_removal_event_is_ignored() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.0))

    assert ledger.is_new_event(ID, "remove", at=101.0)
    ledger.record_removal(ID)
    assert not ledger.is_new_event(ID, "remove", at=101.0)


def test_listing_matches_by_state_and_start_second() -> None:
    ledger = ContainerStateCache()
    ledger.observe(running(100.7))

    assert ledger.matches_listing(ID, ContainerState.RUNNING, 100)
    assert not ledger.matches_listing(ID, ContainerState.RUNNING, 101)
    assert not ledger.matches_listing(ID, ContainerState.EXITED, 100)


def test_podman_states_map_to_container_states() -> None:
    assert parse_container_state("stopping") is ContainerState.RUNNING
    assert parse_container_state("configured") is ContainerState.CREATED
    assert parse_container_state("stopped") is ContainerState.EXITED
    assert parse_container_state("hibernating", has_process=True) is ContainerState.RUNNING
    assert parse_container_state("vaporised", has_process=False) is ContainerState.EXITED


def an_inspection(status: str, started: float, finished: float, exit_code: int = 0) -> ContainerInspection:
    run = {"Status": status, "ExitCode": exit_code, "StartedAt": _written(started), "FinishedAt": _written(finished)}
    return ContainerInspection.model_validate({"Id": ID, "State": run})


def _written(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat() if at else "0001-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("inspection", "exit_code"),
    [
        (an_inspection("exited", started=100.0, finished=101.0, exit_code=3), 3),
        (an_inspection("exited", started=100.0, finished=99.999, exit_code=3), 3),  # exited within the same clock tick
        (an_inspection("exited", started=100.0, finished=50.0), None),  # the previous run's finish time
        (an_inspection("exited", started=100.0, finished=0.0), None),
        (an_inspection("created", started=100.0, finished=0.0), None),
        (an_inspection("stopped", started=100.0, finished=101.0, exit_code=-1), None),
    ],
)
def test_exit_code_is_valid_only_if_the_finish_follows_the_start(
    inspection: ContainerInspection, exit_code: int | None
) -> None:
    seen = observation_from_inspection(inspection)

    assert (seen.state, seen.exit_code) == (ContainerState.EXITED, exit_code)


@pytest.mark.parametrize("exit_code", [0, 1, 137, 143])
def test_exit_code_from_before_a_reboot_counts_only_if_it_was_witnessed(exit_code: int) -> None:
    inspection = an_inspection("exited", started=100.0, finished=150.0, exit_code=exit_code)
    unseen = observation_from_inspection(inspection, booted_at=200.0)

    assert (unseen.exit_code, unseen.exit_reason) == (None, STOPPED_WITH_HOST)
    assert observation_from_inspection(inspection, unseen, booted_at=200.0) == unseen
    assert observation_from_inspection(inspection, booted_at=200.0, is_witnessed=True).exit_code == exit_code
    assert observation_from_inspection(inspection, booted_at=50.0).exit_code == exit_code


def test_new_exit_is_accepted_after_the_clock_was_set_back() -> None:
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


def test_instant_exit_is_accepted_although_its_start_is_recorded_later() -> None:
    created = observation_from_inspection(an_inspection("created", started=0.0, finished=0.0))

    assert (
        observation_from_inspection(
            an_inspection("exited", started=100.3, finished=100.0, exit_code=0), created
        ).exit_code
        == 0
    )
    assert observation_from_inspection(an_inspection("exited", started=100.3, finished=0.0), created).exit_code is None


def test_exit_code_of_a_very_short_run_stays_known() -> None:
    ended_before_its_start = an_inspection("exited", started=100.3, finished=100.0, exit_code=0)
    first = observation_from_inspection(ended_before_its_start, created())

    assert observation_from_inspection(ended_before_its_start, first).exit_code == first.exit_code == 0
    assert observation_from_inspection(ended_before_its_start, is_witnessed=True).exit_code == 0


def test_container_that_is_prepared_for_a_restart_has_not_succeeded() -> None:
    seen = observation_from_inspection(an_inspection("initialized", started=100.0, finished=150.0, exit_code=0))

    assert (seen.state, seen.exit_code) == (ContainerState.EXITED, None)
