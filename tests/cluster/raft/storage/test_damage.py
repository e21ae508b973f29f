"""Raft log corruption: a damaged tail is truncated, and damage in the middle is an error."""

from contextlib import closing
from pathlib import Path

import pytest

from swarmlet.cluster.raft.core.durable import HardState, LostLogTail, RestoredState
from swarmlet.cluster.raft.core.events import Persist
from swarmlet.cluster.raft.storage import DamagedLog, RaftStorage
from swarmlet.cluster.raft.storage.errors import LogUnusable
from swarmlet.cluster.raft.storage.progress import progress_file_path
from swarmlet.cluster.raft.storage.records import checksum
from swarmlet.model.releases.versions import LOG_FORMAT
from tests.cluster.raft.storage.storage_builders import (
    a_persist,
    a_snapshot,
    copy_as_crashed,
    damage,
    entries,
    load_storage,
    write_and_wait,
    write_storage,
)

FLIPPED = "UPDATE log SET record = zeroblob(length(record)) WHERE position = ?"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "raft.db"
    write_storage(path, a_persist(1, entries(4, 9), HardState(2, None), snapshot=a_snapshot(3)))
    return path


def test_a_corrupt_tail_is_truncated_and_the_log_stays_writable(path: Path) -> None:
    damage(path, FLIPPED, 8)
    damage(path, FLIPPED, 9)

    assert load_storage(path).entries == entries(4, 7)

    write_storage(path, a_persist(1, entries(8, 8)))
    assert load_storage(path).entries == entries(4, 8)


def test_an_intact_entry_of_another_version_is_neither_truncated_nor_called_damaged(path: Path) -> None:
    record = b"\xa5other"
    damage(path, f"UPDATE log SET record = x'{record.hex()}', checksum = {checksum(record)} WHERE position = 9")

    for _ in range(2):
        with pytest.raises(LogUnusable, match="another version of swarmlet wrote log entry 9"):
            load_storage(path)


def test_a_checksum_mismatch_counts_as_corruption(path: Path) -> None:
    damage(path, "UPDATE log SET checksum = checksum + 1 WHERE position = 9")

    assert load_storage(path).entries == entries(4, 8)


def test_mid_log_corruption_raises_an_error_with_the_entry_and_a_remedy(path: Path) -> None:
    damage(path, FLIPPED, 6)

    with pytest.raises(DamagedLog) as refused:
        load_storage(path)

    assert f"{path}: log entry 6 is damaged or missing, before entry 7" in str(refused.value)
    assert "run `swarmlet cluster recover --discard --config FILE`" in str(refused.value)
    assert "\n" not in str(refused.value)


def test_a_rejected_log_is_not_truncated(path: Path) -> None:
    damage(path, FLIPPED, 6)
    damage(path, FLIPPED, 9)

    for _ in range(2):
        with pytest.raises(DamagedLog, match="log entry 6"):
            load_storage(path)


def test_a_missing_record_is_damage_too(path: Path) -> None:
    damage(path, "DELETE FROM log WHERE position = 5")

    with pytest.raises(DamagedLog, match="log entry 5 is damaged or missing"):
        load_storage(path)


def test_a_missing_record_before_a_damaged_end_is_cut_with_it(path: Path) -> None:
    damage(path, "DELETE FROM log WHERE position = 8")
    damage(path, FLIPPED, 9)

    assert load_storage(path).entries == entries(4, 7)


def test_a_log_that_does_not_reach_back_to_its_snapshot_is_damaged(path: Path) -> None:
    damage(path, "DELETE FROM log WHERE position = 4")

    with pytest.raises(DamagedLog, match="log entry 4 is damaged or missing, before entry 5"):
        load_storage(path)


def test_swapped_records_count_as_corruption(path: Path) -> None:
    damage(path, "UPDATE log SET position = 100 WHERE position = 5")
    damage(path, "UPDATE log SET position = 5 WHERE position = 6")
    damage(path, "UPDATE log SET position = 6 WHERE position = 100")
    damage(path, FLIPPED, 9)

    with pytest.raises(DamagedLog, match="log entry 5"):
        load_storage(path)


@pytest.mark.parametrize("statement", [FLIPPED, "DELETE FROM log WHERE position = ?"])
def test_corruption_covered_by_the_snapshot_drops_only_entries_up_to_it(path: Path, statement: str) -> None:
    write_storage(path, a_persist(1, snapshot=a_snapshot(8)))
    assert load_storage(path).entries == entries(4, 9)

    damage(path, statement, 6)

    assert load_storage(path).entries == entries(7, 9)
    assert load_storage(path).snapshot == a_snapshot(8)


def test_entries_that_end_before_the_snapshot_does_are_dropped(path: Path) -> None:
    write_storage(path, a_persist(1, snapshot=a_snapshot(20)))

    assert load_storage(path).entries == ()

    write_storage(path, a_persist(1, entries(21, 22)))
    assert load_storage(path).entries == entries(21, 22)


@pytest.mark.parametrize(
    ("statement", "what"),
    [
        ("UPDATE snapshot_piece SET record = zeroblob(7) WHERE position % 4 = 1", "chunk 1 of the snapshot"),
        ("UPDATE snapshot_piece SET position = position + 9", "chunk 9 of the snapshot"),
        ("DELETE FROM snapshot_piece WHERE position % 4 = 2", "the snapshot has 524288 bytes of 600000"),
        ("DELETE FROM snapshot_piece", "the snapshot has 0 bytes of 600000"),
    ],
    ids=["altered", "moved", "one lost", "all lost"],
)
def test_a_damaged_or_missing_piece_of_a_snapshot_is_an_error(path: Path, statement: str, what: str) -> None:
    write_storage(path, a_persist(1, snapshot=a_snapshot(3, b"x" * 600_000)))

    damage(path, statement)

    with pytest.raises(DamagedLog, match=what):
        load_storage(path)


@pytest.mark.parametrize(
    ("table", "record"), [("hard_state", "the term and vote record"), ("snapshot", "the snapshot")]
)
def test_a_damaged_vote_or_snapshot_is_an_error(path: Path, table: str, record: str) -> None:
    damage(path, f"UPDATE {table} SET record = x'00'")

    with pytest.raises(DamagedLog, match=f"{record} is damaged"):
        load_storage(path)


def test_a_file_that_is_not_a_database_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "other.db"
    path.write_bytes(b"not a database at all" * 1000)

    with pytest.raises(DamagedLog, match="the database is damaged"):
        load_storage(path)


@pytest.mark.parametrize("other", [LOG_FORMAT - 1, LOG_FORMAT + 1])
def test_a_database_of_another_version_is_refused(path: Path, other: int) -> None:
    damage(path, f"PRAGMA user_version = {other}")

    with pytest.raises(LogUnusable, match=f"format {other}, this one knows {LOG_FORMAT}"):
        load_storage(path)


def test_a_torn_wal_recovers_to_a_prefix_of_complete_writes(tmp_path: Path) -> None:
    original = tmp_path / "raft.db"
    with closing(RaftStorage.open(original)) as storage:
        for sequence in range(1, 7):
            write_and_wait(
                storage, a_persist(sequence, entries(3 * sequence - 2, 3 * sequence), HardState(sequence, None))
            )
        content = copy_as_crashed(original, tmp_path / "whole").with_name("raft.db-wal").read_bytes()

        for number, length in enumerate([*range(0, len(content), 1777), len(content) - 1]):
            copy = copy_as_crashed(original, tmp_path / f"torn{number}")
            copy.with_name("raft.db-wal").write_bytes(content[:length])

            try:
                restored = load_storage(copy)
            except DamagedLog as refused:
                assert "has lost all 6 writes" in str(refused)
                continue
            whole = len(restored.entries) // 3
            assert restored.entries == entries(1, 3 * whole), "a write is there whole or not at all"
            assert restored.hard_state == HardState(6, None), "no vote is forgotten"
            assert restored.lost_tail == LostLogTail(18, 6) and whole < 6


def test_a_torn_unacknowledged_transaction_is_not_a_lost_tail(tmp_path: Path) -> None:
    original = tmp_path / "raft.db"
    with closing(RaftStorage.open(original)) as storage:
        write_and_wait(storage, a_persist(1, entries(1, 3)))
        mark = progress_file_path(original).read_bytes()
        write_and_wait(storage, a_persist(2, entries(4, 6)))
        copy = copy_as_crashed(original, tmp_path / "copy")
    wal = copy.with_name("raft.db-wal")
    wal.write_bytes(wal.read_bytes()[:-1])
    progress_file_path(copy).write_bytes(mark)

    restored = load_storage(copy)

    assert restored.entries == entries(1, 3)
    assert restored.lost_tail is None


def test_a_lost_tail_persists_until_it_is_explicitly_cleared(path: Path) -> None:
    damage(path, FLIPPED, 9)
    assert load_storage(path).lost_tail == LostLogTail(9, 2)

    write_storage(path, a_persist(1, entries(9, 9)))
    assert load_storage(path).lost_tail == LostLogTail(9, 2)

    with closing(RaftStorage.open(path)) as storage:
        storage.load()
        storage.forget_lost_tail()
        write_and_wait(storage, a_persist(1, entries(10, 10)))
    assert load_storage(path) == RestoredState(HardState(2, None), a_snapshot(3), entries(4, 10))


@pytest.mark.parametrize("table", ["hard_state", "snapshot", "progress"])
def test_a_missing_metadata_record_counts_as_corruption(path: Path, table: str) -> None:
    damage(path, f"DELETE FROM {table}")

    with pytest.raises(DamagedLog):
        load_storage(path)


def test_entries_missing_from_the_end_are_reported_as_a_lost_tail(path: Path) -> None:
    damage(path, "DELETE FROM log WHERE position > 6")

    restored = load_storage(path)

    assert restored.entries == entries(4, 6)
    assert restored.lost_tail == LostLogTail(9, 2)


@pytest.mark.parametrize("content", [b"", b"\0" * 1024, b"nonsense" * 128])
def test_a_corrupt_progress_file_is_harmless_if_the_log_is_intact(path: Path, content: bytes) -> None:
    progress_file_path(path).write_bytes(content)

    restored = load_storage(path)

    assert (restored.entries, restored.lost_tail) == (entries(4, 9), None)


def test_a_flipped_byte_in_the_write_ahead_log_cuts_what_comes_after(tmp_path: Path) -> None:
    original = tmp_path / "raft.db"
    with closing(RaftStorage.open(original)) as storage:
        for sequence in range(1, 5):
            write_and_wait(storage, a_persist(sequence, entries(sequence, sequence)))
        copy = copy_as_crashed(original, tmp_path / "copy")
    wal = copy.with_name("raft.db-wal")
    content = bytearray(wal.read_bytes())
    content[-100] ^= 0xFF
    wal.write_bytes(content)

    restored = load_storage(copy)

    assert restored.entries == entries(1, 3)
    assert restored.lost_tail == LostLogTail(4, 0)


def test_entries_that_replace_a_lost_tail_do_not_inherit_its_commit_index(path: Path) -> None:
    write_storage(path, Persist(1, commit_index=9))
    assert load_storage(path).commit_index == 9
    damage(path, FLIPPED, 9)

    write_storage(path, a_persist(1, entries(9, 10, term=2)))

    assert load_storage(path).commit_index == 8
