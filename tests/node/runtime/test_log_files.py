"""Tests for reading log files as conmon writes and rotates them."""

import asyncio
import os
from contextlib import aclosing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from swarmlet.node.runtime import log_files
from swarmlet.node.runtime.interface import LOG_LINE_CHARS_MAX
from swarmlet.node.runtime.log_files import ROTATED, read_lines

LATER = "2999-01-01T00:00:00.123456789+01:00"
"""A timestamp after the file's creation time, as in a container's first log file."""


def write(path: Path, *records: str, at: str = LATER) -> None:
    with path.open("a") as file:
        file.writelines(f"{at} {record}\n" for record in records)


def rotate(path: Path, *records: str) -> None:
    write(path.with_suffix(".tmp"), *records, at=datetime(2020, 1, 1, tzinfo=UTC).isoformat())
    path.with_suffix(".tmp").replace(path)


def wait_for_a_tick(path: Path) -> None:
    """Wait until the file system's clock advances."""
    changed_ns = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == changed_ns:
        path.touch()


async def texts(path: Path, tail: int | None = None) -> list[str]:
    return [line.text async for line in read_lines(path, tail, False, bool)]


@pytest.fixture
def log(tmp_path: Path) -> Path:
    with (tmp_path / "ctr.log").open("wb") as file:
        if log_files._creation_time_ns(file) is None:
            pytest.skip("this file system does not say when a file was made")
    return tmp_path / "ctr.log"


@pytest.mark.parametrize("block_bytes", [7, 4096])
async def test_a_tail_has_whole_lines(log: Path, monkeypatch: pytest.MonkeyPatch, block_bytes: int) -> None:
    monkeypatch.setattr(log_files, "READ_BYTES", block_bytes)
    write(log, "stdout F one", "stderr F ", "stdout P th", "stdout F ree", "stderr P no end")
    lines = ["one", "", "three", "no end"]

    for tail in range(6):
        assert await texts(log, tail) == lines[max(0, 4 - tail) :]


async def test_a_follower_loses_nothing_at_a_rotation(log: Path) -> None:
    write(log, "stdout F 1")
    async with aclosing(read_lines(log, None, True, lambda: True)) as lines:
        await anext(lines)

        write(log, "stdout F 2", "stdout P 3")
        rotate(log, "stdout F 3", "stdout F 4")

        assert [(await anext(lines)).text for _ in range(3)] == ["2", "33", "4"]


async def test_follower_reports_a_missed_log_file(log: Path) -> None:
    write(log, "stdout F 1")
    async with aclosing(read_lines(log, None, True, lambda: True)) as lines:
        await anext(lines)

        rotate(log, "stdout F lost")
        wait_for_a_tick(log)
        rotate(log, "stdout F 3")

        assert [(await anext(lines)).text for _ in range(2)] == [ROTATED, "3"]


async def test_rotation_is_reported_only_if_the_tail_exceeds_the_remaining_lines(log: Path) -> None:
    rotate(log, "stdout F 8", "stdout F 9")

    assert await texts(log) == await texts(log, 3) == [ROTATED, "8", "9"]
    assert await texts(log, 2) == ["8", "9"]


async def test_a_reader_that_does_not_follow_ends_although_the_task_writes_faster(log: Path) -> None:
    write(log, "stdout F 1")
    async with aclosing(read_lines(log, 1, False, lambda: True)) as lines:
        await anext(lines)

        write(log, "stdout F 2")
        rotate(log, "stdout F 3")

        assert [line.text async for line in lines] == []


async def test_the_zeros_that_a_power_loss_leaves_hide_no_later_line(log: Path) -> None:
    write(log, "stdout F before")
    write(log, "stdout F first after", at="\0" * 4096 + LATER)
    write(log, "stdout F second after")

    assert await texts(log) == ["before", "first after", "second after"]


async def test_parts_of_a_line_are_joined_within_their_stream(log: Path) -> None:
    write(log, "stdout P 1", "stderr F 2", "stdout P 3", "stdout F 4")

    assert await texts(log) == ["2", "134"]


async def test_a_line_that_is_too_long_is_split_between_characters(log: Path) -> None:
    text = "€" * LOG_LINE_CHARS_MAX
    content = text.encode()
    with log.open("ab") as file:
        for start in range(0, len(content), 1024):
            file.write(f"{LATER} stdout P ".encode() + content[start : start + 1024] + b"\n")
    write(log, "stdout F ")

    assert "".join(await texts(log)) == text


async def test_a_follower_continues_after_the_file_was_truncated(log: Path) -> None:
    write(log, "stdout F a line before the truncation")
    async with aclosing(read_lines(log, None, True, lambda: True)) as lines, asyncio.timeout(10):
        await anext(lines)

        os.truncate(log, 0)
        write(log, "stdout F after")

        assert (await anext(lines)).stream == "gap"
        assert (await anext(lines)).text == "after"


@pytest.mark.parametrize("stump", ["2020-01-01T00:00:00.000000000+00:00 stderr F half a li", "2020-01-01T00:0"])
async def test_a_record_that_a_full_disk_has_cut_off_does_not_swallow_the_next(log: Path, stump: str) -> None:
    await asyncio.to_thread(log.write_text, f"{stump}2021-01-01T00:00:00.000000000+00:00 stdout F next\n")

    gap, line = [line async for line in read_lines(log, None, False, lambda: False)][-2:]

    assert (gap.stream, line.text, line.at) == ("gap", "next", datetime(2021, 1, 1, tzinfo=UTC).timestamp())


async def test_a_line_may_quote_an_earlier_record(log: Path) -> None:
    quoted = "copied 2020-01-01T00:00:00.000000000+00:00 stdout F hello"
    write(log, f"stdout F {quoted}")

    assert await texts(log) == [quoted]
