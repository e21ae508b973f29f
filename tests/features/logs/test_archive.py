"""The archive's limits, and its search."""

import re
import secrets
import sqlite3
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet._util.linear_regex import LineFinder
from swarmlet.features.logs import archive as archive_module
from swarmlet.features.logs.archive import EVICTED, EXPIRED, ArchiveFailed, LogArchive
from swarmlet.features.logs.lines import Selection
from swarmlet.features.logs.scan import ArchiveScan, Position
from tests.features.logs.log_builders import NOW, a_block, search, texts_of

DAY_S, MIB = 86_400, 1 << 20


def flood(archive: LogArchive, blocks: int) -> None:
    for number in range(blocks):
        archive.write([a_block([secrets.token_hex(30_000)], NOW + number, "noisy.app")], {}, NOW)


def test_a_node_without_tasks_has_no_archive(archive: LogArchive) -> None:
    archive.load()

    assert search(archive).matches == [] and not archive.path.parent.exists()


def test_lines_are_selected_by_stack_service_revision_time_and_pattern(archive: LogArchive) -> None:
    blocks = [a_block(["a1", "b1"], NOW), a_block(["a2"], NOW + 1, revision=2), a_block(["a3"], NOW + 2, "shop.db")]
    archive.write([*blocks, a_block(["a4"], NOW, "bank.web")], {}, NOW)

    assert texts_of(search(archive)) == ["a1", "b1", "a2", "a3"]
    assert (
        texts_of(search(archive, names=("web",)))
        == texts_of(search(archive, names=("shop.web.1",)))
        == ["a1", "b1", "a2"]
    )
    assert texts_of(search(archive, revision=2)) == texts_of(search(archive, since=NOW + 1, until=NOW + 1)) == ["a2"]
    assert texts_of(search(archive, names=("db", "t-shop.web"), since=NOW + 1)) == ["a2", "a3"]
    assert texts_of(search(archive, grep="(?i)^B")) == ["b1"]
    assert search(archive, names=("bank.web",)).matches == search(archive, task="t2").matches == []


def test_tail_counts_the_matches_of_each_replica_across_its_tasks(archive: LogArchive) -> None:
    old, new = a_block(["a1", "a2", "b"], NOW, task="old"), a_block(["a3", "b"], NOW + 2, task="new")
    archive.write([old, a_block(["a4", "a5", "a6"], NOW + 1, slot=2), new], {}, NOW)

    assert texts_of(search(archive, tail=2, grep="a")) == ["a2", "a5", "a6", "a3"]
    assert texts_of(search(archive, tail=0)) == []


def test_a_task_keeps_its_order_when_the_clock_is_set_back(archive: LogArchive) -> None:
    blocks = [a_block(["a1"], NOW + 5), a_block(["a2"], NOW + 2), a_block(["b"], NOW + 3, "shop.db")]
    archive.write(blocks, {}, NOW)

    assert texts_of(search(archive, names=("web",))) == ["a1", "a2"]
    assert sorted(texts_of(search(archive))) == ["a1", "a2", "b"]


def test_lines_deleted_during_a_scan_are_stated(archive: LogArchive) -> None:
    flood(archive, 60)
    pages = ArchiveScan(archive, Selection("noisy"), Position()).read_pages()
    assert not next(pages).notices

    archive.size_bytes_max = MIB
    archive.write([], {}, NOW)

    assert EVICTED in list(pages)[-1].notices[0].text


@given(
    st.lists(st.text("ab é", max_size=4), min_size=1),
    st.sampled_from(["a", "^a", "b$", "^$", "a[^b]*b", r"a\s+", "x*", "^.$"]),
)
def test_a_pattern_selects_the_same_lines_as_a_search_of_each(lines: list[str], pattern: str) -> None:
    expected = [(number, line.encode()) for number, line in enumerate(lines) if re.search(pattern, line)]

    assert list(LineFinder(pattern).find("\n".join(lines).encode())) == expected


def test_a_pattern_that_would_backtrack_takes_linear_time(archive: LogArchive) -> None:
    archive.write([a_block(["a" * 60_000 + "!"])], {}, NOW)

    assert search(archive, grep="(a+)+$").matches == []
    with pytest.raises(ValueError, match="too complex"):
        LineFinder("[a-z]{999}")


def test_a_noisy_stack_evicts_only_its_own_lines(archive: LogArchive) -> None:
    archive.size_bytes_max = MIB
    archive.write([a_block(["old and quiet"], NOW - DAY_S)], {}, NOW)

    flood(archive, 100)

    assert (texts_of(search(archive)), search(archive).gaps) == (["old and quiet"], [])
    (gap,) = search(archive, "noisy").gaps
    assert EVICTED in gap and not search(archive, "noisy", since=NOW + 90).gaps
    assert not search(archive, "noisy", tail=3).gaps and search(archive, "noisy", tail=100).gaps
    archive.close()
    assert archive.path.stat().st_size < 1.1 * MIB


def test_the_archive_shrinks_when_the_disk_lacks_its_reserve(
    archive: LogArchive, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive.size_bytes_max = 100 * MIB
    flood(archive, 60)
    monkeypatch.setattr(archive_module, "CAPACITY_BYTES_MIN", MIB)
    assert not search(archive, "noisy").gaps

    monkeypatch.setattr(archive_module, "compute_reserve_bytes", lambda total: total)
    archive.write([], {}, NOW)

    assert EVICTED in search(archive, "noisy").gaps[0]
    archive.close()
    assert archive.path.stat().st_size <= MIB


def test_lines_expire_after_seven_days_and_leave_a_gap(archive: LogArchive) -> None:
    archive.write([a_block(["kept"], NOW + DAY_S), a_block(["expires"], NOW)], {}, NOW)

    archive.write([], {}, NOW + 7.5 * DAY_S)
    assert texts_of(search(archive)) == ["kept"] and EXPIRED in search(archive).gaps[0]

    archive.write([], {}, NOW + 30 * DAY_S)
    assert search(archive).matches == search(archive).gaps == []


def test_a_damaged_block_is_a_gap_and_hides_no_other(archive: LogArchive) -> None:
    archive.write([a_block(["a"]), a_block(["b"])], {}, NOW)
    with closing(sqlite3.connect(archive.path)) as database, database:
        database.execute("UPDATE blocks SET body = zeroblob(20) WHERE id = 1")

    assert texts_of(search(archive)) == ["b"] and "damaged" in search(archive).gaps[0]


def test_damaged_cursors_are_a_failure_of_the_archive(archive: LogArchive) -> None:
    archive.write([a_block(["a"])], {}, NOW)
    with closing(sqlite3.connect(archive.path)) as database, database:
        database.execute("UPDATE positions SET value = x'c1'")

    with pytest.raises(ArchiveFailed):
        archive.load()
