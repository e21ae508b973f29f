"""The search of one node's archive, in a thread. It decompresses only the blocks whose task and times can match."""

import time
from math import inf

from msgspec import Struct

from swarmlet._util.linear_regex import LineFinder
from swarmlet.features.logs.archive import ArchiveFailed, Block, LogArchive, Source
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.model.quantities import format_time

REPLY_BYTES_MAX = 2 << 20
"""The size limit of a reply's lines."""
PAGE_BYTES = 128 << 10
"""The compressed size of the blocks that are read from the archive at once."""
GAPS_MAX = 100
_NEXT_PAGE_SQL = (
    "stack = ? AND last_at BETWEEN ? AND ? AND first_at <= ? AND (last_at, id) {} (?, ?) ORDER BY last_at {}, id {}"
)
"""Selects a stack's blocks that overlap a period and follow the previous page. The blanks set the direction."""


class Match(Struct, frozen=True, array_like=True):
    """A line that a search has found."""

    at: float
    source: Source
    stream: str
    text: str
    node: str = ""


class Findings(Struct):
    """Matches in the order of the search, and the reasons why others may be missing."""

    matches: list[Match] = []
    gaps: list[str] = []
    is_truncated: bool = False

    def trim(self, query: LogSearchQuery) -> tuple[float, float]:
        """Drop the matches that do not fit in a reply, and return the period that is still worth searching.

        Once the reply is full, only lines that sort before its last match can enter it, so the period shrinks. The line
        that exceeds the size limit is kept, so that merging truncated results leaves no holes.
        """
        self.matches.sort(key=lambda match: match.at, reverse=not query.from_start)
        size_bytes = 0
        for count, match in enumerate(self.matches):
            if count == query.tail or size_bytes > REPLY_BYTES_MAX:
                del self.matches[count:]
                self.is_truncated = True
                break
            size_bytes += len(match.text.encode())

        since = query.since
        until = inf if query.until is None else query.until
        if not self.is_truncated:
            return since, until
        if not self.matches:
            # The reply has room for no line at all, so the period is empty.
            return (since, -inf) if query.from_start else (inf, until)
        last_match_at = self.matches[-1].at
        return (since, last_match_at) if query.from_start else (last_match_at, until)


def is_selected(source: Source, query: LogSearchQuery) -> bool:
    """Return whether a query selects a task. The service may be named `web`, `shop.web` or `shop.web.2`."""
    # None stands for a query without that filter.
    accepted_names = None, source.service, source.service.partition(".")[2], f"{source.service}.{source.slot}"
    return query.service in accepted_names and query.task in (None, source.task)


def search_archive(archive: LogArchive, stack: str, query: LogSearchQuery, deadline: float) -> Findings:
    """Search a stack's blocks until `deadline`, on the monotonic clock. Raises `ValueError` for a bad pattern."""
    findings = Findings()
    gap_blocks: list[Block] = []
    finder = LineFinder(query.grep) if query.grep else None
    if query.from_start:  # oldest blocks first
        condition = _NEXT_PAGE_SQL.format(">", "ASC", "ASC")
    else:  # newest blocks first
        condition = _NEXT_PAGE_SQL.format("<", "DESC", "DESC")

    # Blocks are read in pages, each continuing after the last block of the previous page. As the reply fills up, `trim`
    # narrows the period, so that fewer blocks are read.
    since, until = findings.trim(query)
    page_end_at = -inf if query.from_start else inf
    page_end_id = 0
    try:
        while True:
            # A block must end at or after `since`, and must lie beyond the previous page in the search's direction.
            last_at_range = (max(since, page_end_at), inf) if query.from_start else (since, page_end_at)
            blocks = archive.select(condition, (stack, *last_at_range, until, page_end_at, page_end_id), PAGE_BYTES)
            if not blocks:
                break
            page_end_at = blocks[-1].last_at
            page_end_id = blocks[-1].id

            count_after_trim = len(findings.matches)  # another trim is needed only once there are more matches
            for block in blocks:
                source = block.source
                if time.monotonic() > deadline:
                    raise ArchiveFailed("the search took too long and is incomplete: choose a shorter period")
                # A block without a service is a gap of the whole stack, which concerns every query.
                is_gap_of_stack = not source.service
                matches_query = is_selected(source, query) and query.revision in (None, source.revision)
                if not (is_gap_of_stack or matches_query):
                    continue
                lines = block.decompress()
                if lines is None:  # the block records a gap, or is damaged
                    gap_blocks.append(block)
                    continue

                # Collect the block's matching lines within the period. A line's number indexes its time and stream.
                numbered_lines = list(finder.find(lines.text) if finder else enumerate(lines.text.split(b"\n")))
                findings.matches += [
                    Match(lines.times[line_number], source, lines.streams[line_number], text.decode())
                    for line_number, text in (numbered_lines if query.from_start else reversed(numbered_lines))
                    if since <= lines.times[line_number] <= until
                ]
                # A small compressed block can hold many lines, so trim after each large block to bound memory.
                if len(lines.text) > PAGE_BYTES and len(findings.matches) > count_after_trim:
                    since, until = findings.trim(query)
                    count_after_trim = len(findings.matches)
            if len(findings.matches) > count_after_trim:
                since, until = findings.trim(query)
    except ArchiveFailed as error:
        findings.gaps.append(str(error))

    since, until = findings.trim(query)
    findings.gaps += _summarize_gaps(gap_blocks, since, until)
    return findings


def _summarize_gaps(gaps: list[Block], since: float, until: float) -> list[str]:
    """Return a limited number of distinct sentences about the gaps that overlap a period."""
    descriptions = []
    for gap in gaps:
        if gap.first_at <= until and gap.last_at >= since:
            descriptions.append(_describe(gap))
    sentences = list(dict.fromkeys(descriptions))
    if len(sentences) > GAPS_MAX:
        return [*sentences[:GAPS_MAX], f"there are {len(sentences)} gaps in all"]
    return sentences


def _describe(gap: Block) -> str:
    """Return the sentence that tells the user whose lines a gap concerns, when, and why they are missing."""
    subject = f"task {gap.source.task} of {gap.source.service}" if gap.source.service else gap.source.stack
    return f"{subject}, {format_time(gap.last_at)}: {gap.describe_gap()}"
