"""Scheduled jobs: at most one run per scheduled time, missed runs, concurrency policies and DST changes."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import hypothesis.strategies as st
import pytest
from hypothesis import given

from swarmlet.model.service.job import ConcurrencyPolicy, RunState
from swarmlet.model.service.schedule import MISSED_RUNS_MAX, BadSchedule, parse_schedule
from tests.workloads.controllers.controllers_builders import START
from tests.workloads.controllers.job_builders import WORK, JobCluster, a_job

MINUTE = 60 * (START // 60 + 1)
"""The first full minute after the start."""


def a_cluster(**policy: object) -> JobCluster:
    cluster = JobCluster()
    cluster.add_node("n1")
    cluster.add_node("n2")
    cluster.deploy(a_job(**{"schedule": "* * * * *", **policy}))
    cluster.reconcile()
    return cluster


def at(cluster: JobCluster, moment: float) -> JobCluster:
    cluster.now = moment
    cluster.reconcile()
    return cluster


def job(cluster: JobCluster) -> tuple[int, int]:
    found = cluster.state.jobs[WORK].value
    return found.missed, found.skipped


def test_scheduled_job_runs_on_schedule_and_not_on_deploy() -> None:
    cluster = a_cluster()
    assert cluster.runs() == []
    assert cluster.decide().wake_at == MINUTE

    at(cluster, MINUTE)
    assert cluster.run().scheduled_at == MINUTE
    cluster.until_over()
    at(cluster, MINUTE + 60)

    assert [run.scheduled_at for run in cluster.runs()] == [MINUTE, MINUTE + 60]
    assert job(cluster) == (0, 0)


def test_scheduled_time_runs_once_despite_a_stale_leader() -> None:
    cluster = a_cluster()
    cluster.now = MINUTE + 0.5
    slow = cluster.decide().transactions
    cluster.reconcile()

    assert [cluster.commit(run) for run in slow] == [False]
    cluster.now -= 3  # a leader whose clock is behind
    cluster.reconcile()
    assert len(cluster.runs()) == 1


def test_only_the_latest_recent_missed_run_starts_and_the_rest_are_counted() -> None:
    cluster = at(a_cluster(), MINUTE + 3 * 60 + 5)
    assert [run.scheduled_at for run in cluster.runs()] == [MINUTE + 180]
    assert job(cluster) == (3, 0)

    cluster.until_over()
    cluster = a_cluster(schedule="0 0 * * *")
    cluster.now += 5 * 86_400
    cluster.reconcile()
    assert cluster.runs() == []
    assert job(cluster)[0] == 5


def test_a_long_outage_is_counted_up_to_a_limit_and_the_schedule_goes_on() -> None:
    cluster = at(a_cluster(), MINUTE + 60 * (MISSED_RUNS_MAX + 500))

    assert job(cluster)[0] == MISSED_RUNS_MAX
    assert [run.scheduled_at for run in cluster.runs()] == [cluster.now]


def test_forbid_skips_the_overlapping_run() -> None:
    cluster = a_cluster(concurrency=ConcurrencyPolicy.FORBID)
    cluster.endless = True
    at(cluster, MINUTE)
    cluster.tick()
    at(cluster, MINUTE + 60)

    assert [run.scheduled_at for run in cluster.runs()] == [MINUTE]
    assert job(cluster) == (0, 1)


def test_replace_cancels_the_earlier_run_and_waits_for_its_end() -> None:
    cluster = a_cluster(concurrency=ConcurrencyPolicy.REPLACE)
    cluster.endless = True
    at(cluster, MINUTE)
    for _ in range(4):
        cluster.tick()
    at(cluster, MINUTE + 60)
    cluster.reconcile()

    earlier, later = cluster.runs()
    assert (earlier.state, earlier.reason) == (RunState.CANCELLED, "replaced by a later run")
    assert later.state is RunState.PENDING
    for _ in range(4):
        cluster.tick()
        assert len(cluster.alive_tasks()) <= 1
    assert cluster.run().state is RunState.RUNNING


def test_allow_runs_jobs_concurrently() -> None:
    cluster = a_cluster(concurrency=ConcurrencyPolicy.ALLOW)
    cluster.endless = True
    for minute in range(12):
        at(cluster, MINUTE + 60 * minute)
        cluster.tick()
        cluster.tick()

    assert len(cluster.alive_tasks()) == 10
    assert job(cluster) == (0, 2)


def test_a_changed_schedule_counts_from_its_deployment() -> None:
    cluster = a_cluster(schedule="0 0 * * *")
    cluster.now += 10_000
    cluster.deploy(a_job(schedule="* * * * *"))
    cluster.reconcile()

    assert cluster.runs() == [] and job(cluster) == (0, 0)
    assert cluster.decide().wake_at == 60 * (cluster.now // 60 + 1)


def test_scheduled_runs_beyond_the_history_limit_are_deleted() -> None:
    cluster = a_cluster(history=2, retries=0)
    for minute in range(8):
        cluster.failures = {1: int(minute < 4)}
        at(cluster, MINUTE + 60 * minute)
        cluster.until_over()
    cluster.settle()

    assert [run.number for run in cluster.runs()] == [3, 4, 7, 8]
    assert len(cluster.state.tasks) == 4


# Time zones and DST


def moments(expression: str, zone: str, start: str, count: int, form: str = "%d %H:%M") -> list[str]:
    schedule = parse_schedule(expression, zone)
    moment, found = datetime.fromisoformat(start).replace(tzinfo=ZoneInfo(zone)).timestamp(), []
    for _ in range(count):
        following = schedule.next_after(moment)
        assert following is not None and following > moment
        moment = following
        found.append(datetime.fromtimestamp(moment, UTC).strftime(form))
    return found


@pytest.mark.parametrize(
    ("expression", "start", "expected"),
    [
        # Berlin skips 02:00 to 03:00 on 29 March 2026: a run due in that hour starts right after it.
        ("30 2 * * *", "2026-03-28T12:00", ["29 01:00", "30 00:30"]),
        # 02:00 to 03:00 repeats on 25 October 2026: a fixed time runs once.
        ("30 2 * * *", "2026-10-24T12:00", ["25 00:30", "26 01:30"]),
        ("0,45 2 * * *", "2026-10-25T01:00", ["25 00:00", "25 00:45", "26 01:00"]),
        # Interval schedules are unaffected.
        ("*/30 * * * *", "2026-10-25T01:45", ["25 00:00", "25 00:30", "25 01:00", "25 01:30", "25 02:00"]),
        ("@hourly", "2026-03-29T00:30", ["29 00:00", "29 01:00", "29 02:00"]),
        ("0 0 L * *", "2026-02-01T00:00", ["27 23:00", "30 22:00"]),
    ],
)
def test_schedule_follows_the_time_zone_across_dst_changes(expression: str, start: str, expected: list[str]) -> None:
    assert moments(expression, "Europe/Berlin", start, len(expected)) == expected


@pytest.mark.parametrize(
    ("expression", "start", "expected"),
    [
        ("0 30 2 * * *", "2026-03-28T12:00", ["29 01:00:00", "30 00:30:00"]),
        ("10,40 30 2 * * *", "2026-03-28T12:00", ["29 01:00:10", "29 01:00:40", "30 00:30:10", "30 00:30:40"]),
        ("*/30 0,30 2 * * *", "2026-03-28T12:00", ["29 01:00:00", "29 01:00:30", "30 00:00:00", "30 00:00:30"]),
        ("0 30 2 * * *", "2026-10-24T12:00", ["25 00:30:00", "26 01:30:00"]),
        ("10,40 30 2 * * *", "2026-10-24T12:00", ["25 00:30:10", "25 00:30:40", "26 01:30:10", "26 01:30:40"]),
        ("5 */30 2 * * *", "2026-10-25T02:00", ["25 00:00:05", "25 00:30:05", "25 01:00:05", "25 01:30:05"]),
    ],
)
def test_seconds_field_does_not_change_dst_handling(expression: str, start: str, expected: list[str]) -> None:
    assert moments(expression, "Europe/Berlin", start, len(expected), "%d %H:%M:%S") == expected


CHANGES = [
    ("Europe/Berlin", "2026-03-29T01:00"),
    ("Europe/Berlin", "2026-10-25T01:00"),
    ("Europe/London", "2026-03-29T01:00"),
    ("America/New_York", "2026-03-08T07:00"),
    ("America/New_York", "2026-11-01T06:00"),
    ("Antarctica/Troll", "2026-03-29T01:00"),  # by two hours
    ("Antarctica/Troll", "2026-10-25T01:00"),
    ("UTC", "2026-03-29T01:00"),
]
"""When (in UTC) the clocks of a zone change."""
BY_HALF_AN_HOUR = [("Australia/Lord_Howe", "2026-04-04T15:00"), ("Australia/Lord_Howe", "2026-10-03T15:30")]
"""Only in this zone can cronsim drop a run of an interval schedule, with or without a seconds field."""
MINUTES = st.sampled_from(["0", "30", "0,45", "*/20", "*", "15-17", "0-59/30"])
HOURS = st.sampled_from(["0", "1", "2", "3", "0-3", "*", "*/2", "1,2"])


@given(
    st.sampled_from(CHANGES + BY_HALF_AN_HOUR),
    MINUTES,
    HOURS,
    st.sets(st.sampled_from(range(0, 60, 5)), min_size=1, max_size=3),
)
def test_six_field_schedule_adds_seconds_to_the_five_field_times(
    change: tuple[str, str], minutes: str, hours: str, seconds: set[int]
) -> None:
    zone, change_at = change[0], datetime.fromisoformat(change[1]).replace(tzinfo=UTC).timestamp()
    start, end = change_at - 2 * 3600, change_at + 2 * 3600
    named = parse_schedule(f"{minutes} {hours} * * *", zone).times_between(start - 1, end)

    with_seconds = parse_schedule(f"{','.join(map(str, seconds))} {minutes} {hours} * * *", zone)

    assert with_seconds.times_between(start - 1, end + 59) == [
        minute + second for minute in named for second in sorted(seconds)
    ]


@given(st.sampled_from(CHANGES), MINUTES, HOURS, st.sampled_from(["", "0", "7,50", "*/30"]), st.integers(-9000, 9000))
def test_next_run_does_not_depend_on_the_query_start_time(
    change: tuple[str, str], minutes: str, hours: str, seconds: str, offset_s: int
) -> None:
    zone, change_at = change[0], datetime.fromisoformat(change[1]).replace(tzinfo=UTC).timestamp()
    schedule = parse_schedule(f"{seconds} {minutes} {hours} * * *", zone)
    asked_at = change_at + offset_s
    later = [time for time in schedule.times_between(change_at - 4 * 3600, change_at + 4 * 3600) if time > asked_at]

    following = schedule.next_after(asked_at)

    assert following is not None
    assert following == later[0] if later else following > change_at + 4 * 3600


def test_repeated_dst_hour_does_not_repeat_a_run() -> None:
    schedule = parse_schedule("30 2 * * *", "Europe/Berlin")
    second = datetime(2026, 10, 25, 2, 10, fold=1, tzinfo=ZoneInfo("Europe/Berlin")).timestamp()

    following = schedule.next_after(second)

    assert following is not None and datetime.fromtimestamp(following, UTC).strftime("%d %H:%M") == "26 01:30"


@pytest.mark.parametrize(
    ("expression", "zone", "message"),
    [
        ("* * * *", "UTC", "'\\* \\* \\* \\*' is not a valid schedule \\(wrong number of fields\\), use five fields"),
        ("61 * * * *", "UTC", "bad minute"),
        ("0 0 31 2 *", "UTC", "bad day-of-month"),
        ("* * * * * *", "UTC", "fires more often than every 5 s"),
        ("@daily", "Mars/Olympus", "'Mars/Olympus' is not a valid time zone, use a name like UTC"),
        ("@daily", "../../etc/passwd", "is not a valid time zone"),
        ("@daily", "", "is not a valid time zone"),
        ("0 " * 150, "UTC", "is longer than 200 characters"),
    ],
)
def test_invalid_schedule_is_rejected(expression: str, zone: str, message: str) -> None:
    with pytest.raises(BadSchedule, match=message):
        parse_schedule(expression, zone)
