"""Read a task's log file while conmon or a supervisor writes and rotates it.

- Both writers rotate by putting a new file at the path. A reader first finishes the old file through its descriptor.
- Lines lost to rotation, or to logrotate's `copytruncate`, are replaced by one line on the `gap` stream.
- Without `follow`, reading stops at the file's initial end, since a task may write faster than it can be read.
- A reader holds one block in memory. For a tail it counts lines backwards and parses only those.

Formats: `TIME o|e TEXT` (`process.supervisor`); `TIME stdout|stderr F|P TEXT` (Kubernetes CRI, written by conmon).
"""

import asyncio
import codecs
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
TRUNCATED = "earlier lines may be missing: another program has truncated the log"
CUT_OFF = "lines are missing: the log could not be written, as on a full disk"

_RECORD = re.compile(
    rb"\0*+(?:(?P<unix_time>\d+\.\d+) (?P<supervisor_stream>[oe])"
    rb"|(?P<iso_time>\S+) std(?P<conmon_stream>[oe])(?:ut|rr) (?P<completeness>[FP])) (?P<text>.*)",
    re.DOTALL,
)
"""Matches one record in the process supervisor's format or in conmon's, where F is a full and P a partial line.

Leading zero bytes are skipped: a power loss can leave them at the end of a file, where they precede the next record.
"""
_CONMON_HEAD = re.compile(rb"(?P<time>\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}[-+]\d\d:\d\d) std(?:out|err) [FP] ")
_PARTIAL_RECORD = re.compile(rb"\S+ std(out|err) P ")
_AT_EMPTY_PATH = 0x1000
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")
"""The mask and birth time in a statx(2) result."""
_LIBC = ctypes.CDLL(None)


async def read_lines(
    path: Path, tail: int | None, follow: bool, is_running: Callable[[], bool], pause: Pause = None
) -> AsyncGenerator[LogLine, None]:
    """Yield all log lines or the last `tail`, then, with `follow`, new lines while the container runs."""
    parser = _LineParser()
    batches = _read_batches(path, tail, follow, parser)
    while True:
        # Check before reading, so that output written just before the exit is still read.
        is_last_round = not follow or not is_running()
        try:
            # `batches` never ends. It yields an empty batch when it has caught up with the writer.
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


def _find_appended_record(record: bytes) -> int:
    """Return where a record begins that follows one which a full disk has cut off, or 0 if there is none."""
    # The expression is slow, and would otherwise search every line.
    if record.count(b" std") < 2 and _CONMON_HEAD.match(record):
        return 0
    own_head = _CONMON_HEAD.match(record.lstrip(b"\0"))
    for head in _CONMON_HEAD.finditer(record):
        # A program may print records of another log, but those are older than its own line.
        is_later = head["time"] > own_head["time"] if own_head else not _RECORD.match(record[: head.start()])
        if is_later:
            return head.start()
    return 0


class _LineParser:
    """Parser that joins partial records. A line takes its last part's timestamp, so timestamps stay ordered."""

    def __init__(self) -> None:
        self._partial_lines: dict[Stream, bytes] = {}
        self._last_timestamp = 0.0

    def parse(self, records: list[bytes]) -> Iterator[LogLine]:
        """Yield the lines that these records complete, and keep partial lines for the next call."""
        for record in records:
            record_start = _find_appended_record(record)
            fields = _RECORD.match(record, record_start)
            if fields is None:
                continue
            try:
                if fields["unix_time"]:
                    at = float(fields["unix_time"])
                else:
                    at = datetime.fromisoformat(fields["iso_time"].decode()).timestamp()
            except ValueError:
                continue  # a full disk has cut this record off
            if record_start:
                yield LogLine(at, "gap", CUT_OFF)
            stream_letter = fields["supervisor_stream"] or fields["conmon_stream"]  # "o" or "e"
            stream: Stream = "stdout" if stream_letter == b"o" else "stderr"
            text = self._partial_lines.pop(stream, b"") + fields["text"]
            self._last_timestamp = at
            is_partial = fields["completeness"] == b"P"
            if not is_partial:
                yield LogLine.from_bytes(at, stream, text, has_newline=True)
            elif len(text) <= LOG_LINE_CHARS_MAX:
                self._partial_lines[stream] = text
            else:
                # A record may end within a character, whose first bytes then belong to the line's next piece.
                piece, decoded_bytes = codecs.utf_8_decode(text, "replace", False)
                if decoded_bytes < len(text):
                    self._partial_lines[stream] = text[decoded_bytes:]
                yield LogLine(at, stream, piece, exact=text[:decoded_bytes])

    def unfinished(self) -> list[LogLine]:
        """Return the partial lines whose last part never arrived."""
        return [
            LogLine.from_bytes(self._last_timestamp, stream, text, has_newline=False)
            for stream, text in self._partial_lines.items()
        ]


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

            has_skipped_to_tail = tail is not None and _seek_tail(files, tail)
            tail = None  # the limit applies only to the first files opened
            # Lost lines can precede only the first line of these files, and do not matter if that line is skipped.
            may_follow_gap = not has_skipped_to_tail
            for file in files:
                end = inf if follow else os.fstat(file.fileno()).st_size
                for lines in _read_until_rotated(path, file, end, parser):
                    if lines and may_follow_gap and _follows_gap(file, lines[0], previous_file, len(files)):
                        yield [LogLine(lines[0].at, "gap", ROTATED)]
                    if lines:
                        may_follow_gap = False
                    yield lines
                previous_file = os.fstat(file.fileno())
        if not follow:
            yield []


def _open_unread_files(
    paths: tuple[Path, Path], previous_file: os.stat_result | None, stack: ExitStack
) -> list[BinaryIO]:
    """Open the unread log files, oldest first. `previous_file` is the status of the last file that was read."""
    files: dict[int, BinaryIO] = {}
    # Open the newest file first. A concurrent rotation may then present the same file under both paths, which the inode
    # key detects, but it cannot make a file be missed.
    for path in reversed(paths):
        with suppress(FileNotFoundError):
            file = stack.enter_context(path.open("rb"))
            file_stat = os.fstat(file.fileno())
            # Skip the file that was just read. If that file was deleted, a new file may have reused its inode number.
            was_just_read = (
                previous_file is not None and previous_file.st_nlink > 0 and file_stat.st_ino == previous_file.st_ino
            )
            if not was_just_read:
                files[file_stat.st_ino] = file
    return list(reversed(files.values()))


def _seek_tail(files: list[BinaryIO], lines_wanted: int) -> bool:
    """Position the files before their last `lines_wanted` lines. Return False if they have fewer lines."""
    is_last_record = True
    for file in reversed(files):
        start = 0
        for end, record in _records_in_reverse(file):
            # A long line is split into partial records and a full one. The log's last line may still lack its full one.
            ends_line = is_last_record or not _PARTIAL_RECORD.match(record)
            if ends_line:
                if lines_wanted == 0:
                    start = end  # this line is one too many, so reading starts right after it
                    break
                lines_wanted -= 1
            is_last_record = False
        file.seek(start)
    return lines_wanted == 0


def _records_in_reverse(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield each complete record with its end offset, last record first."""
    size = os.fstat(file.fileno()).st_size
    block_start = size
    # End offsets include the line break. The text after the last line break is treated as if it had one too.
    record_end = size + 1
    cut_off_text = b""
    while block_start:
        block_end = block_start
        block_start = max(0, block_end - READ_BYTES)
        block = os.pread(file.fileno(), block_end - block_start, block_start)
        records = (block + cut_off_text).split(b"\n")
        # A block's first record may begin in the block before it.
        cut_off_text = records.pop(0) if block_start else b""
        for record in reversed(records):
            if record_end <= size:  # the text after the last line break is incomplete
                yield record_end, record
            record_end -= len(record) + 1


def _read_until_rotated(path: Path, file: BinaryIO, end: float, parser: _LineParser) -> Iterator[list[LogLine]]:
    """Yield batches of lines from one file until the offset `end`, or until it is rotated and fully read.

    An empty batch means that the file has no new data at the moment.
    """
    incomplete_record = b""
    while file.tell() < end:
        # Check before reading, so that output written just before the rotation is still read.
        was_rotated = _was_rotated(path, file)
        data = file.read(READ_BYTES)
        *records, incomplete_record = (incomplete_record + data).split(b"\n")
        if lines := list(parser.parse(records)):
            yield lines
        elif not data:
            if was_rotated:
                return
            was_truncated = os.fstat(file.fileno()).st_size < file.tell()
            if was_truncated:
                file.seek(0)
                incomplete_record = b""
                yield [LogLine(time.time(), "gap", TRUNCATED)]
            else:
                yield []


def _was_rotated(path: Path, file: BinaryIO) -> bool:
    """Return whether `path` now names another file than the open one."""
    try:
        return path.stat().st_ino != os.fstat(file.fileno()).st_ino
    except FileNotFoundError:
        return False


def _follows_gap(
    file: BinaryIO, first_line: LogLine, previous_file: os.stat_result | None, unread_file_count: int
) -> bool:
    """Return whether rotation deleted unread lines between the previously read file and `file`.

    Log files are not numbered, so this is inferred from their times. Deleting a file sets its ctime.
    """
    created_ns = _creation_time_ns(file)
    if created_ns is None:
        return False
    if previous_file is not None and unread_file_count > 1:
        # Only two files are kept, so the previous file was deleted at the moment when the next one was full.
        # If `file` was still written after that moment, it is not that next file, but a later one.
        return os.fstat(file.fileno()).st_mtime_ns > previous_file.st_ctime_ns
    if previous_file is not None:
        # A file that directly follows the previous file is created before it replaces that file. A later creation time
        # means that another file came and went in between.
        was_previous_deleted = previous_file.st_nlink == 0
        return was_previous_deleted and created_ns > previous_file.st_ctime_ns

    # This is the first file read, so find out whether a rotation created it. Rotation creates a file for a line that is
    # already waiting, so that line is older than the file. conmon creates its first file long before any output.
    # Only conmon's records begin with an ISO 8601 timestamp.
    is_conmon_file = b"T" in os.pread(file.fileno(), len("YYYY-MM-DDT"), 0)
    # The process supervisor keeps the previous file, so it can have lost lines only if there are two files.
    may_have_lost_lines = is_conmon_file or unread_file_count > 1
    is_line_older_than_file = first_line.at <= created_ns / 1e9 + FILE_TICK_S
    return may_have_lost_lines and is_line_older_than_file


def _creation_time_ns(file: BinaryIO) -> int | None:
    """Return a file's creation time, or None if the file system or C library does not provide it."""
    buffer = ctypes.create_string_buffer(_STATX.size)
    statx = getattr(_LIBC, "statx", None)
    if statx is None or statx(file.fileno(), b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer) != 0:
        return None
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else None
