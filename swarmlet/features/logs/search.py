"""The search of one node's archive, in a thread. It decompresses only the blocks whose task and times can match."""

import time
from math import inf

from msgspec import Struct

from swarmlet._util.linear_regex import LineFinder
from swarmlet.features.logs.archive import ArchiveFailed, Block, LogArchive, Source
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.model.quantities import format_time

REPLY_BYTES_MAX = 2 << 20
PAGE_BYTES = 128 << 10
GAPS_MAX = 100
_BLOCKS = (
    "stack = ? AND last_at BETWEEN ? AND ? AND first_at <= ? AND (last_at, id) {} (?, ?) ORDER BY last_at {}, id {}"
)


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
        """Keep the matches that fit in a reply, and return the period from which lines could still enter it.

        The line that exceeds the size limit is kept, so that merging truncated results leaves no holes.
        """
        self.matches.sort(key=lambda match: match.at, reverse=not query.from_start)
        size_bytes = 0
        for count, match in enumerate(self.matches):
            if count == query.tail or size_bytes > REPLY_BYTES_MAX:
                del self.matches[count:]
                self.is_truncated = True
            size_bytes += len(match.text.encode())

        since = query.since
        until = inf if query.until is None else query.until
        if not self.is_truncated:
            return since, until
        if not self.matches:
            return (since, -inf) if query.from_start else (inf, until)
        edge = self.matches[-1].at
        return (since, edge) if query.from_start else (edge, until)


def is_selected(source: Source, query: LogSearchQuery) -> bool:
    """Return whether a query covers a task."""
    names = None, source.service, source.service.partition(".")[2], f"{source.service}.{source.slot}"
    return query.service in names and query.task in (None, source.task)


def search_archive(archive: LogArchive, stack: str, query: LogSearchQuery, deadline: float) -> Findings:
    """Search a stack's blocks until a monotonic time. Raises `ValueError` for an invalid pattern."""
    findings = Findings()
    gaps: list[Block] = []
    finder = LineFinder(query.grep) if query.grep else None
    condition = _BLOCKS.format(">", "ASC", "ASC") if query.from_start else _BLOCKS.format("<", "DESC", "DESC")

    # Blocks are read in pages, each after the last block of the page before. Trimming narrows the period.
    since, until = findings.trim(query)
    page_at = -inf if query.from_start else inf
    page_id = 0
    try:
        while True:
            times = (max(since, page_at), inf) if query.from_start else (since, page_at)
            blocks = archive.select(condition, (stack, *times, until, page_at, page_id), PAGE_BYTES)
            if not blocks:
                break
            page_at = blocks[-1].last_at
            page_id = blocks[-1].id

            trimmed_count = len(findings.matches)
            for block in blocks:
                source = block.source
                if time.monotonic() > deadline:
                    raise ArchiveFailed("the search took too long and is incomplete: choose a shorter period")
                if source.service and not (is_selected(source, query) and query.revision in (None, source.revision)):
                    continue
                lines = block.decompress()
                if lines is None:
                    gaps.append(block)
                    continue

                numbered = list(finder.find(lines.text) if finder else enumerate(lines.text.split(b"\n")))
                findings.matches += [
                    Match(lines.times[number], source, lines.streams[number], text.decode())
                    for number, text in (numbered if query.from_start else reversed(numbered))
                    if since <= lines.times[number] <= until
                ]
                # A block may be highly compressed, so a large one is trimmed at once.
                if len(lines.text) > PAGE_BYTES and len(findings.matches) > trimmed_count:
                    since, until = findings.trim(query)
                    trimmed_count = len(findings.matches)
            if len(findings.matches) > trimmed_count:
                since, until = findings.trim(query)
    except ArchiveFailed as error:
        findings.gaps.append(str(error))

    since, until = findings.trim(query)
    findings.gaps += _summarize_gaps(gaps, since, until)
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
    subject = f"task {gap.source.task} of {gap.source.service}" if gap.source.service else gap.source.stack
    return f"{subject}, {format_time(gap.last_at)}: {gap.describe_gap()}"
