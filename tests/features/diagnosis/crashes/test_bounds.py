"""Retention limits of the crash archive and the run journal, and redaction of secrets from quoted text."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest

from swarmlet.features.diagnosis.crashes import archive
from swarmlet.features.diagnosis.crashes.archive import RETENTION_S, CrashArchive
from swarmlet.features.diagnosis.crashes.host import read_node_pressure
from swarmlet.features.diagnosis.crashes.journal import SAMPLES_MAX, TaskRunHistory
from swarmlet.model.evidence import NodePressure, TaskGauges, TaskSnapshot, TaskTermination, TerminationCause
from swarmlet.node.tasks.private_values import TaskOutputFilter
from tests.node.node_builders import a_task


def a_crash(at: float = 1.0, by: TerminationCause = TerminationCause.SIGNAL) -> TaskSnapshot:
    return TaskSnapshot(at=at, end=TaskTermination(by=by))


def test_many_stops_of_one_service_do_not_evict_a_rare_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "TASKS_MAX", 4)
    kept = CrashArchive(tmp_path)
    kept.add_record(a_task("other").model_copy(update={"service": "demo.db"}), a_crash())
    kept.add_record(a_task("crashed"), a_crash())

    for number in range(2, 10):
        kept.add_record(a_task(f"t{number}"), a_crash(number, TerminationCause.STOP))

    assert {entry.stem for entry in tmp_path.iterdir()} == {"other", "crashed", "t8", "t9"}


def test_old_and_torn_files_are_dropped(tmp_path: Path) -> None:
    CrashArchive(tmp_path).add_record(a_task("old"), a_crash(1))
    CrashArchive(tmp_path).add_record(a_task("young"), a_crash(3))
    (tmp_path / "torn.json").write_bytes(bytes(100))

    kept = CrashArchive(tmp_path)
    kept.load()
    kept.expire(RETENTION_S + 2)

    assert [entry.stem for entry in tmp_path.iterdir()] == list(kept.index) == ["young"]


def test_a_record_that_cannot_be_written_to_disk_is_still_readable() -> None:
    kept = CrashArchive(Path("/proc/takes-nothing"))

    kept.add_record(a_task(), a_crash())

    assert kept.records_for_task(a_task()).crashes == (a_crash(),)


@contextmanager
def without_descriptors() -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_crashes_during_descriptor_exhaustion_keep_earlier_records(tmp_path: Path) -> None:
    kept, task = CrashArchive(tmp_path), a_task()
    kept.add_record(task, a_crash(1))

    with without_descriptors():
        for at in range(2, 8):
            kept.add_record(task, a_crash(at, TerminationCause.STOP))

    assert [crashe.at for crashe in kept.records_for_task(task).crashes] == [7, 6, 5, 4, 1] and kept.index[
        task.id
    ].has_failed
    kept.add_record(task, a_crash(8))
    restarted = CrashArchive(tmp_path)
    restarted.load()
    assert [crashe.at for crashe in restarted.records_for_task(task).crashes] == [8, 7, 6, 5, 1]


def test_an_unwritten_record_is_not_joined_to_the_file_of_an_old_task_with_its_id(tmp_path: Path) -> None:
    kept, new = CrashArchive(tmp_path), a_task().model_copy(update={"created_at": 12_345.0})
    kept.add_record(a_task(), a_crash(1))

    with without_descriptors():
        kept.add_record(new, a_crash(2))

    assert kept.records_for_task(new).crashes == (a_crash(2),)


def test_a_new_task_does_not_inherit_the_crashes_of_an_old_task_with_its_id(tmp_path: Path) -> None:
    kept = CrashArchive(tmp_path)
    kept.add_record(a_task(), a_crash())

    assert not kept.records_for_task(a_task().model_copy(update={"created_at": 12_345.0})).crashes


def test_the_history_of_memory_spans_the_whole_run() -> None:
    journal = TaskRunHistory()
    for at in range(1000):
        journal.record_gauges(TaskGauges(memory_bytes=at), at)

    times = [sample.at for sample in journal.memory_history()]

    assert (len(times), times[0], times[-1]) == (SAMPLES_MAX, 0, 999)
    assert max(later - earlier for earlier, later in pairwise(times)) < 100


def test_pressure_is_read_where_the_kernel_has_it(tmp_path: Path) -> None:
    (tmp_path / "io").write_text("some avg10=12.50 avg60=3.00 avg300=1.00 total=9\nfull avg10=1.00\n")

    assert read_node_pressure(tmp_path) == NodePressure(io=12.5)


@pytest.mark.parametrize(
    ("printed", "quoted"),
    [
        ("database is full on 5432", "database is full on 5432"),
        ("at pg://me:s3cret@db/x", "at ${URL}"),
        ("s3cret or open", "${URL} or ${API_KEY}"),
        ("second \x1b[1mline\x1b]0;title\x07\r", "${secret}"),
    ],
)
def test_secret_values_are_redacted_from_quoted_text(printed: str, quoted: str) -> None:
    environment = {"HOST": "database", "PORT": "5432", "URL": "pg://me:s3cret@db/x", "API_KEY": "open"}

    assert TaskOutputFilter(environment, [b"first line\nsecond line\n"])(printed) == quoted


def test_a_redaction_placeholder_is_not_redacted_again() -> None:
    mask = TaskOutputFilter({"KEY_" + "b" * 1000: "aaaa", "KEY_" + "c" * 1000: "bbbb"}, [])

    assert mask("aaaa") == "${KEY_" + "b" * 60 + "}"


def test_overlapping_truncated_and_lowercased_secrets_are_fully_redacted() -> None:
    mask = TaskOutputFilter({}, [b"ABCDEF", b"DEFGHI"])

    assert mask("<ABCDEFGHI>") == "<${secret}>"
    assert "A" not in mask("." * 997 + "ABCDEF")
    assert mask("abcdef@db", is_lower_case=True) == "${secret}@db"
