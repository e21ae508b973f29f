"""Read the selected lines from one node's archive, merged by time. Every step blocks, and takes a short time.

A scan covers a fixed range of block ids, so repeating it gives the same lines in the same order. That makes a count of
lines an exact position, which a timestamp is not: lines share timestamps, and clocks are set back.
"""

import time
from collections.abc import Generator, Iterator
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from swarmlet._util.linear_regex import LineFinder
from swarmlet.api.schema.services import GAP
from swarmlet.features.logs.archive import Block, LogArchive, Source, TaskBlocks
from swarmlet.features.logs.lines import PAGE_CHARS_MAX, PAGE_LINES_MAX, Line, LineMerger, Selection, split_into_pages
from swarmlet.model.quantities import format_time

STEP_S = 0.2
"""A scan yields a page at least this often, even an empty one, so that scans take turns and can be cancelled."""

_Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
"""A number that SQLite accepts. A position may come from a client's cursor."""


class Position(Struct, frozen=True, array_like=True, omit_defaults=True):
    """How far a reader has got in one node's archive."""

    after_id: _Number = 0
    """All blocks up to this id have been read."""
    tail: _Number | None = None
    """Read only this many last lines of each replica from the following blocks."""
    since: float = 0.0
    last_id: _Number | None = None
    """The last block of the scan that is under way, or None between scans."""
    sent_count: _Number = 0
    """How many lines of that scan the reader has got."""


class Page(Struct, frozen=True):
    """A part of a node's reply. An empty page shows that the node is still at work."""

    lines: list[Line] = []
    notices: list[Line] = []
    """Gaps that concern no single task. They have no place among the lines, and are not counted."""
    last_id: int | None = None
    """The last block of the scan, sent before any line."""
    tail_counts: list[tuple[Source, int]] = []
    """With `tail`, the number of lines that will follow for each task."""


class _Start(NamedTuple):
    """The first block to read of a task, and the number of its selected lines to leave out."""

    block_id: int
    skipped_count: int = 0


class ArchiveScan:
    """One pass over a node's archive, from a position to the archive's present end."""

    def __init__(self, archive: LogArchive, selection: Selection, position: Position) -> None:
        self._archive = archive
        self._selection = selection
        self._position = position
        self._since = max(selection.since, position.since)
        self._finder: LineFinder | None = None
        self._starts: dict[str, _Start] = {}
        """Where to begin each task's log. A task without an entry is left out."""
        self._tail_counts: list[tuple[Source, int]] = []

    def read_pages(self) -> Iterator[Page]:
        """Yield the selected lines. Raises `ArchiveFailed`, or `ValueError` for a bad pattern."""
        selection = self._selection
        position = self._position
        self._finder = LineFinder(selection.grep) if selection.grep else None
        last_id = self._archive.read_last_id() if position.last_id is None else position.last_id
        # The ids begin again if the archive was deleted.
        after_id = position.after_id if position.after_id <= last_id else 0
        deletions = self._list_deletions(after_id)
        all_tasks = self._archive.list_tasks(selection.stack, after_id, last_id)
        tasks = [task for task in all_tasks if selection.has_task(task.source)]

        if position.tail is None:
            self._starts = {task.source.task: _Start(task.first_id) for task in tasks}
            needs_earlier_lines = True
        else:
            needs_earlier_lines = yield from self._find_tails(tasks, position.tail)
        yield Page(notices=deletions if needs_earlier_lines else [], last_id=last_id, tail_counts=self._tail_counts)

        count_to_skip = position.sent_count
        for lines in self._merge([task for task in tasks if task.source.task in self._starts]):
            unsent_lines = lines[count_to_skip:]
            count_to_skip -= len(lines) - len(unsent_lines)
            for page_lines in split_into_pages(unsent_lines):
                yield Page(page_lines)
            if not unsent_lines:
                yield Page()

        # A slow reader may have been overtaken by the deletion of old blocks.
        if later_deletions := [notice for notice in self._list_deletions(after_id) if notice not in deletions]:
            yield Page(notices=later_deletions)

    def _list_deletions(self, after_id: int) -> list[Line]:
        """Return a notice for each gap that has replaced old blocks of the whole stack."""
        notices = []
        for gap in self._archive.list_deletions(self._selection.stack, after_id):
            if gap.last_at >= self._since:
                text = f"{gap.source.stack}, {format_time(gap.last_at)}: {gap.gap}"
                notices.append(Line(gap.last_at, gap.source, GAP, text))
        return notices

    def _find_tails(self, tasks: list[TaskBlocks], tail: int) -> Generator[Page, None, bool]:
        """Find where the last lines of each replica begin. Return whether deleted lines could have been among them."""
        wanted_counts: dict[tuple[str, int], int] = {}
        step_ends_at = time.monotonic() + STEP_S
        for task in sorted(tasks, key=lambda task: task.last_at, reverse=True):
            replica = task.source.service, task.source.slot
            wanted_count = wanted_counts.setdefault(replica, tail)
            if wanted_count == 0:
                continue
            for block in self._read_blocks(task, task.first_id, is_reversed=True):
                lines = self._select_lines(block)
                line_count = sum(line.stream != GAP for line in lines)
                taken_count = min(line_count, wanted_counts[replica])
                if lines:
                    self._starts[task.source.task] = _Start(block.id, line_count - taken_count)
                wanted_counts[replica] -= taken_count
                if wanted_counts[replica] == 0:
                    break
                if time.monotonic() > step_ends_at:
                    yield Page()
                    step_ends_at = time.monotonic() + STEP_S
            if task_count := wanted_count - wanted_counts[replica]:
                self._tail_counts.append((task.source, task_count))
        return tail > 0 and (not tasks or any(wanted_counts.values()))

    def _merge(self, tasks: list[TaskBlocks]) -> Iterator[list[Line]]:
        """Yield the lines of the tasks by time, whenever a page is full or a step is over."""
        inputs = [self._read_lines(sequence) for sequence in _arrange_in_sequences(tasks)]
        merger = LineMerger(inputs)
        while not merger.is_done:
            lines: list[Line] = []
            size_chars = 0
            step_ends_at = time.monotonic() + STEP_S
            while not merger.is_done and len(lines) < PAGE_LINES_MAX and size_chars < PAGE_CHARS_MAX:
                for blocks in merger.list_empty_inputs():
                    merger.add(blocks, next(blocks, None))
                merged_lines = merger.pop()
                lines += merged_lines
                size_chars += sum(len(line.text) for line in merged_lines)
                if time.monotonic() > step_ends_at:
                    break
            yield lines

    def _read_lines(self, tasks: list[TaskBlocks]) -> Iterator[list[Line]]:
        """Yield the selected lines of each block, one task after another."""
        for task in tasks:
            start = self._starts[task.source.task]
            for block in self._read_blocks(task, start.block_id, is_reversed=False):
                lines = self._select_lines(block)
                yield lines[start.skipped_count :] if block.id == start.block_id else lines

    def _read_blocks(self, task: TaskBlocks, first_id: int, is_reversed: bool) -> Iterator[Block]:
        period = self._since, self._selection.until
        return self._archive.read_blocks(task.source, (first_id, task.last_id), period, is_reversed)

    def _select_lines(self, block: Block) -> list[Line]:
        """Return the selected lines of a block. A gap is always selected, because it may hide a match."""
        source = block.source
        if self._selection.revision not in (None, source.revision):
            return []
        columns = block.decompress()
        if columns is None:
            return [Line(block.last_at, source, GAP, block.describe_gap())]

        if self._finder is None:
            numbered_texts = list(enumerate(columns.text.decode().split("\n")))
        else:
            numbered_texts = [(number, text.decode()) for number, text in self._finder.find(columns.text)]
        times = columns.times
        streams = columns.streams
        since = self._since
        until = self._selection.until
        return [
            Line(times[number], source, streams[number], text)
            for number, text in numbered_texts
            if since <= times[number] <= until
        ]


def _arrange_in_sequences(tasks: list[TaskBlocks]) -> list[list[TaskBlocks]]:
    """Arrange tasks in sequences whose periods do not overlap.

    The merge holds a block of each sequence. Its memory thus depends on how many tasks ran at once, and not on the
    thousands that a scheduled job starts in a week.
    """
    sequences: list[list[TaskBlocks]] = []
    for task in sorted(tasks, key=lambda task: task.first_at):
        free_sequence = next((sequence for sequence in sequences if sequence[-1].last_at < task.first_at), None)
        if free_sequence is None:
            sequences.append([task])
        else:
            free_sequence.append(task)
    return sequences
