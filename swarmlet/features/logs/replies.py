"""The forms in which the API returns a stream of log lines: as chunks, or cut down to one reply."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping

from swarmlet.api.schema.services import GAP
from swarmlet.features.logs.archive import Source
from swarmlet.features.logs.endpoints import ArchivedLine, LogChunk, LogSearchQuery, LogSearchReply, LogSource
from swarmlet.features.logs.gathering import Chunk
from swarmlet.features.logs.lines import Line
from swarmlet.model.ids import NodeId
from swarmlet.model.quantities import format_time

SEARCH_S = 30.0
REPLY_CHARS_MAX = 2 << 20
"""The size limit of a reply's lines."""
GAPS_MAX = 100
TOO_SLOW = "the search took too long and is incomplete: choose a shorter period"


def build_chunk_view(chunk: Chunk, needed_nodes: set[NodeId]) -> LogChunk:
    """Build the API representation of a chunk. `needed_nodes` are the nodes that have selected tasks now."""
    lines = chunk.lines
    indexes: dict[tuple[Source, str], int] = {}
    source_indexes = [indexes.setdefault((line.source, line.node), len(indexes)) for line in lines]
    return LogChunk(
        sources=[LogSource.from_sources(source, node=chunk.node_names.get(node, node)) for source, node in indexes],
        source_indexes=source_indexes,
        times=[line.at for line in lines],
        streams=[line.stream for line in lines],
        texts=[line.text for line in lines],
        cursor=chunk.cursor.encode(),
        unreached=[chunk.node_names.get(node, node) for node in chunk.unreached if node in needed_nodes],
    )


async def collect_reply(
    chunks: AsyncIterator[Chunk], query: LogSearchQuery, timeout_s: float = SEARCH_S
) -> LogSearchReply:
    """Return the first or the last lines of a stream that fit in a reply, and the gaps among them."""
    findings = _Findings(query)
    names: Mapping[str, str] = {}
    unreached: list[str] = []
    try:
        async with asyncio.timeout(timeout_s):
            async for chunk in chunks:
                names = chunk.node_names
                unreached = [names.get(node, node) for node in chunk.unreached]
                findings.add(chunk.lines)
                if findings.is_truncated and query.from_start:
                    break
    except TimeoutError:
        findings.notices.insert(0, TOO_SLOW)

    def build_reply() -> LogSearchReply:
        gaps = list(dict.fromkeys([*findings.notices, *(_describe(gap, names) for gap in findings.list_gaps())]))
        if len(gaps) > GAPS_MAX:
            gaps[GAPS_MAX:] = ["there are more gaps than these"]
        lines = []
        for line in findings.lines:
            node = names.get(line.node, line.node)
            lines.append(ArchivedLine.from_sources(line, line.source, node=node, exact_base64=""))
        return LogSearchReply(lines=lines, gaps=gaps, unreached=unreached, is_truncated=findings.is_truncated)

    return await asyncio.to_thread(build_reply)


class _Findings:
    """The lines of a stream that fit in a reply."""

    def __init__(self, query: LogSearchQuery) -> None:
        self._query = query
        self.lines = deque[Line]()
        self.notices = list[str]()
        self.is_truncated = False
        self._gaps = deque[Line](maxlen=GAPS_MAX + 1)
        self._size_chars = 0

    def add(self, lines: list[Line]) -> None:
        """Add the stream's next lines, and drop those that no longer fit."""
        for line in lines:
            if not line.source.task:
                self.notices.append(line.text)
                del self.notices[GAPS_MAX + 1 :]
            elif self.is_truncated and self._query.from_start:
                return
            elif line.stream == GAP:
                self._gaps.append(line)
            else:
                self.lines.append(line)
                self._size_chars += len(line.text)
            while len(self.lines) > self._query.tail or self._size_chars > REPLY_CHARS_MAX:
                dropped_line = self.lines.pop() if self._query.from_start else self.lines.popleft()
                self._size_chars -= len(dropped_line.text)
                self.is_truncated = True

    def list_gaps(self) -> list[Line]:
        """Return the gaps of tasks, except those before the last lines of a truncated reply."""
        if self._query.from_start or not self.is_truncated or not self.lines:
            return list(self._gaps)
        return [gap for gap in self._gaps if gap.at >= self.lines[0].at]


def _describe(gap: Line, node_names: Mapping[str, str]) -> str:
    """Return the sentence that tells the user whose lines a gap concerns, when, and why they are missing."""
    subject = f"task {gap.source.task} of {gap.source.service}"
    return f"{node_names.get(gap.node, gap.node)}: {subject}, {format_time(gap.at)}: {gap.text[:500]}"
