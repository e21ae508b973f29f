"""Read a task's log file while conmon or a supervisor writes and rotates it.

- Both writers rotate by putting a new file at the path. A reader first finishes the old file through its descriptor.
- Lines lost to rotation are replaced by one line on the `gap` stream.
- Without `follow`, reading stops at the file's initial end, since a task may write faster than it can be read.
- A reader holds one block in memory. For a tail it counts lines backwards and parses only those.

Formats: `TIME o|e TEXT` (`process.supervisor`); `TIME stdout|stderr F|P TEXT` (Kubernetes CRI, written by conmon).
"""

import asyncio
import ctypes
import os
import re
import struct
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import datetime
from math import inf
from pathlib import Path
from typing import BinaryIO

from swarmlet.node.runtime.interface import LOG_LINE_CHARS_MAX, ContainerFailed, LogLine, Pause, Stream

POLL_S = 0.1
"""Polling interval when following; the standard library has no file notifications."""
READ_BYTES = 128 * 1024
FILE_TICK_S = time.clock_getres(5)  # CLOCK_REALTIME_COARSE
"""File timestamps lag the clock by up to one kernel tick."""
ROTATED = "earlier lines are missing: the log reached its size limit and was rotated"

_RECORD = re.compile(rb"\0*+(?:(\d+\.\d+) ([oe])|(\S+) std([oe])(?:ut|rr) ([FP])) (.*)", re.DOTALL)
"""A power loss can leave zeros at the end of a file, which then precede the next record."""
_PARTIAL = re.compile(rb"\S+ std(out|err) P ")
_AT_EMPTY_PATH = 0x1000
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")
"""The mask and birth time in a statx(2) result."""
_LIBC = ctypes.CDLL(None)


async def read_lines(
    path: Path, tail: int | None, follow: bool, running: Callable[[], bool], pause: Pause = None
) -> AsyncGenerator[LogLine, None]:
    """Yield all log lines or the last `tail`, then, with `follow`, new lines while the container runs."""
    parser = _LineParser()
    batches = _read_batches(path, tail, follow, parser)
    while True:
        # Check before reading, so that output written just before the exit is still read.
        is_last_round = not follow or not running()
        try:
            while lines := await asyncio.to_thread(next, batches):
                for line in lines:
                    yield line
        except OSError as error:
            raise ContainerFailed(f"its log can't be read: {error.strerror}") from None
        if is_last_round:
            break
        await (pause() if pause else asyncio.sleep(POLL_S))
    for line in parser.unfinished():
        yield line


class _LineParser:
    """Parser that joins partial records. A line takes its last part's timestamp, so timestamps stay ordered."""

    def __init__(self) -> None:
        self._parts: dict[Stream, bytes] = {}
        self._at = 0.0

    def parse(self, records: list[bytes]) -> Iterator[LogLine]:
        for fields in filter(None, map(_RECORD.match, records)):
            try:
                at = float(fields[1]) if fields[1] else datetime.fromisoformat(fields[3].decode()).timestamp()
            except ValueError:
                continue  # torn by a full disk
            stream: Stream = "stdout" if (fields[2] or fields[4]) == b"o" else "stderr"
            text = self._parts.pop(stream, b"") + fields[6]
            self._at = at
            if fields[5] == b"P" and len(text) <= LOG_LINE_CHARS_MAX:
                self._parts[stream] = text
            else:
                yield LogLine(at, stream, text.decode(errors="replace"))

    def unfinished(self) -> list[LogLine]:
        return [LogLine(self._at, stream, text.decode(errors="replace")) for stream, text in self._parts.items()]


def _read_batches(path: Path, tail: int | None, follow: bool, parser: _LineParser) -> Iterator[list[LogLine]]:
    """Yield batches of lines forever. An empty batch means that nothing more is available now."""
    rotated_path = path.with_name(path.name + ".1")  # only the process supervisor keeps a rotated file
    previous_file: os.stat_result | None = None
    while True:
        with ExitStack() as stack:
            files = _open_unread_files((rotated_path, path), previous_file, stack)
            if not files:
                yield []
                continue

            is_at_file_start = tail is None or not _seek_tail(files, tail)
            tail = None
            for file in files:
                end = inf if follow else os.fstat(file.fileno()).st_size
                for lines in _read_until_rotated(path, file, end, parser):
                    if lines and is_at_file_start and _follows_gap(file, lines[0], previous_file, len(files)):
                        yield [LogLine(lines[0].at, "gap", ROTATED)]
                    is_at_file_start = is_at_file_start and not lines
                    yield lines
                previous_file = os.fstat(file.fileno())
        if not follow:
            yield []


def _open_unread_files(paths: tuple[Path, Path], left: os.stat_result | None, stack: ExitStack) -> list[BinaryIO]:
    """Open the unread log files, oldest first. `left` is the last file read."""
    files: dict[int, BinaryIO] = {}
    for path in reversed(paths):  # in this order a concurrent rotation can show a file twice but never hides one
        with suppress(FileNotFoundError):
            file = stack.enter_context(path.open("rb"))
            file_stat = os.fstat(file.fileno())
            if left is None or not left.st_nlink or file_stat.st_ino != left.st_ino:
                files[file_stat.st_ino] = file
    return list(reversed(files.values()))


def _seek_tail(files: list[BinaryIO], lines: int) -> bool:
    """Position the files before their last `lines` lines. Return False if they have fewer."""
    is_last = True
    for file in reversed(files):
        start = 0
        for end, record in _records_in_reverse(file):
            if is_last or not _PARTIAL.match(record):
                if not lines:
                    start = end
                    break
                lines -= 1
            is_last = False
        file.seek(start)
    return not lines


def _records_in_reverse(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield each complete record with its end offset, last record first."""
    size = os.fstat(file.fileno()).st_size
    block_start = size
    record_end = size + 1
    partial_record = b""
    while block_start:
        block_end = block_start
        block_start = max(0, block_end - READ_BYTES)
        block = os.pread(file.fileno(), block_end - block_start, block_start)
        records = (block + partial_record).split(b"\n")
        # A block's first record may begin in the block before it.
        partial_record = records.pop(0) if block_start else b""
        for record in reversed(records):
            if record_end <= size:  # the text after the last line break is incomplete
                yield record_end, record
            record_end -= len(record) + 1


def _read_until_rotated(path: Path, file: BinaryIO, end: float, parser: _LineParser) -> Iterator[list[LogLine]]:
    unfinished = b""
    while file.tell() < end:
        # Check before reading, so that output written just before the rotation is still read.
        has_successor = _has_successor(path, file)
        data = file.read(READ_BYTES)
        *records, unfinished = (unfinished + data).split(b"\n")
        if lines := list(parser.parse(records)):
            yield lines
        elif not data:
            if has_successor:
                return
            yield []


def _has_successor(path: Path, file: BinaryIO) -> bool:
    try:
        return path.stat().st_ino != os.fstat(file.fileno()).st_ino
    except FileNotFoundError:
        return False


def _follows_gap(file: BinaryIO, first: LogLine, left: os.stat_result | None, files: int) -> bool:
    """Return whether rotation dropped unread lines before this file. `files` is the number of unread files."""
    born_ns = _creation_time_ns(file)
    if born_ns is None:
        return False
    if left is not None and files > 1:
        # The direct successor was already full when the last file was dropped.
        return os.fstat(file.fileno()).st_mtime_ns > left.st_ctime_ns
    if left is not None:
        # a direct successor is created before it replaces the last file
        return not left.st_nlink and born_ns > left.st_ctime_ns

    # Rotation creates a file for a line that is already waiting, whereas conmon creates the first file long before any
    # output.
    is_conmon_file = b"T" in os.pread(file.fileno(), 11, 0)
    return (is_conmon_file or files > 1) and first.at <= born_ns / 1e9 + FILE_TICK_S


def _creation_time_ns(file: BinaryIO) -> int | None:
    """Return a file's creation time, or None if the file system or C library does not provide it."""
    buffer = ctypes.create_string_buffer(_STATX.size)
    statx = getattr(_LIBC, "statx", None)
    if statx is None or statx(file.fileno(), b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else None
