"""Back-off and the restart policy."""

from hypothesis import given
from hypothesis import strategies as st

from swarmlet.model.ids import TaskId
from swarmlet.model.spec import RestartPolicy
from swarmlet.node.settings import Backoff, NodeSettings
from swarmlet.node.tasks.restarts import RestartTracker
from tests.node.node_builders import ALWAYS, NEVER, ON_FAILURE, SETTINGS

TASK = TaskId("t1")


def test_the_delay_between_restarts_doubles_from_100_ms() -> None:
    assert [SETTINGS.restart.delay_s(n) for n in range(1, 6)] == [0.1, 0.2, 0.4, 0.8, 1.6]


@given(first_s=st.floats(0.001, 10), factor=st.floats(1, 1e6), failures=st.integers(1, 10**9))
def test_a_delay_never_leaves_its_bounds_nor_shrinks(first_s: float, factor: float, failures: int) -> None:
    backoff = Backoff(first_s, first_s * factor)

    delay_s = backoff.delay_s(failures)

    assert first_s <= delay_s <= first_s * factor
    assert delay_s <= backoff.delay_s(failures + 1)


def _due_after(
    restarts: RestartTracker, policy: RestartPolicy, healthy_for_s: float = 0.0, failed: bool = True
) -> float:
    restarts.record_exit(policy, failed, healthy_for_s, "exited with status 1", now=50.0)
    due_at = restarts.due_at
    assert due_at is not None
    restarts.record_start()
    return round(due_at - 50.0, 6)


def test_backoff_resets_after_ten_healthy_minutes() -> None:
    restarts = RestartTracker(SETTINGS, TASK)
    assert [_due_after(restarts, ALWAYS) for _ in range(3)] == [0.1, 0.2, 0.4]

    assert _due_after(restarts, ALWAYS, healthy_for_s=599.0) == 0.8
    assert _due_after(restarts, ALWAYS, healthy_for_s=600.0) == 0.1

    assert restarts.count == 5


def test_restarts_stop_when_the_policy_s_attempts_are_used_up() -> None:
    restarts = RestartTracker(SETTINGS, TASK)
    policy = RestartPolicy(attempts_max=2)
    _due_after(restarts, policy)
    _due_after(restarts, policy)

    restarts.record_exit(policy, True, 0.0, "exited with status 1", now=60.0)

    assert restarts.has_given_up
    assert restarts.message == "exited with status 1; all 2 attempts of its restart policy are used up"


def test_on_failure_policy_does_not_restart_after_a_clean_exit() -> None:
    restarts = RestartTracker(SETTINGS, TASK)

    restarts.record_exit(ON_FAILURE, False, 0.0, "exited with status 0", now=60.0)

    assert restarts.has_given_up


def test_never_policy_does_not_restart() -> None:
    restarts = RestartTracker(SETTINGS, TASK)
    assert not restarts.can_restart(NEVER)

    restarts.record_exit(NEVER, True, 0.0, "exited with status 1", now=60.0)

    assert restarts.has_given_up and restarts.due_at is None


def test_restart_delays_are_jittered_per_task() -> None:
    settings = NodeSettings()
    delays = [
        [_due_after(restarts, ALWAYS) for _ in range(5)]
        for restarts in (RestartTracker(settings, TaskId(f"t{number}")) for number in range(20))
    ]

    for in_a_row, due in zip((0.1, 0.2, 0.4, 0.8, 1.6), zip(*delays, strict=True), strict=True):
        assert len(set(due)) > 15
        assert all(0.8 * in_a_row <= delay_s <= 1.2 * in_a_row for delay_s in due)


def test_a_task_that_fails_ten_times_in_a_row_is_parked_with_a_reason() -> None:
    restarts = RestartTracker(SETTINGS, TASK)
    for _ in range(9):
        _due_after(restarts, ALWAYS)
        assert not restarts.parked

    assert _due_after(restarts, ALWAYS) == 60.0
    assert restarts.parked
    assert restarts.message == "exited with status 1; parked after 10 failures in a row, for 60 s"
    assert [_due_after(restarts, ALWAYS) for _ in range(6)] == [120.0, 240.0, 480.0, 960.0, 1800.0, 1800.0]
    assert _due_after(restarts, ALWAYS, healthy_for_s=600.0) == 0.1
    assert not restarts.parked


def test_a_program_that_cant_be_run_at_all_is_parked_sooner() -> None:
    restarts = RestartTracker(SETTINGS, TASK)
    for attempt in range(1, 7):
        restarts.record_exit(ALWAYS, True, 0.0, "exec: no-such-file: not found", now=50.0, unrunnable=True)
        restarts.record_start()
        assert restarts.parked is (attempt == 6)


def test_repeated_clean_exits_never_park_a_task() -> None:
    restarts = RestartTracker(SETTINGS, TASK)

    assert [_due_after(restarts, ALWAYS, failed=False) for _ in range(20)][-1] == 300.0
    assert not restarts.parked


def test_refused_start_is_not_a_restart_and_retry_unparks_the_task() -> None:
    restarts = RestartTracker(SETTINGS, TASK)
    for _ in range(6):
        restarts.record_exit(ALWAYS, True, 0.0, "the name is taken", now=50.0, refused=True)
    assert restarts.parked and restarts.due_at == 110.0

    restarts.retry(now=51.0)

    assert restarts.due_at == 51.0 and not restarts.parked
    restarts.record_start()
    assert restarts.count == 0
    assert _due_after(restarts, ALWAYS) == 0.1
