"""Chunks of a stack's log stream."""

from collections.abc import Sequence

from swarmlet.features.logs.endpoints import LogChunk, LogSource


def a_chunk(
    *texts: str,
    task: str = "t1",
    service: str = "shop.web",
    stream: str = "stdout",
    at: float = 1.0,
    cursor: str = "end",
    unreached: Sequence[str] = (),
) -> LogChunk:
    return LogChunk(
        sources=[LogSource(task=task, node="n", service=service, slot=1, revision=1)] if texts else [],
        source_indexes=[0] * len(texts),
        times=[at] * len(texts),
        streams=[stream] * len(texts),
        texts=list(texts),
        cursor=cursor,
        unreached=list(unreached),
    )
