"""Read lines from the nodes' log archives, one page after another."""

import time
from collections.abc import Iterator
from math import inf

from swarmlet.api.schema.services import GAP, LogLineView, TaskView
from swarmlet.client import ApiClient
from swarmlet.features.logs.endpoints import LINES_MAX, SEARCH_LOGS, LogSearchQuery
from swarmlet.features.stacks.commands.log_streams.reading import LogOptions, raise_if_logs_unread

TIMESTAMP_RESOLUTION_S = 1e-6


def build_search(
    target: str, known: list[TaskView], options: LogOptions, grep: str | None, revision: int | None
) -> tuple[str, LogSearchQuery]:
    """Return the stack and the query for a target. `known` has the target's tasks that still exist in the cluster."""
    task = next((task for task in known if task.id == target), None)
    full_name = task.service if task else target
    stack = full_name.partition(".")[0]
    return stack, LogSearchQuery(
        service=target if "." in target else None,
        task=task.id if task else None,
        revision=revision,
        since=options.since or 0.0,
        until=options.until if options.until < inf else None,
        grep=grep,
        tail=LINES_MAX if options.tail is None else min(options.tail, LINES_MAX),
        from_start=options.tail is None,
    )


def search_logs(client: ApiClient, stack: str, query: LogSearchQuery, allow_unreached: bool) -> Iterator[LogLineView]:
    """Yield the matching lines, and then notices of missing output. Raises `ActionFailed` if a node did not respond.

    A query with `from_start` is paged through to its end. Any other yields only the newest lines. `allow_unreached`
    tolerates nodes that do not respond.
    """
    gaps = dict[str, None]()  # an ordered set of notices
    unreached = set[str]()
    while True:
        reply = client.call(SEARCH_LOGS, stack, query=query)
        lines = reply.lines
        has_more = reply.is_truncated and query.from_start
        gaps |= dict.fromkeys(reply.gaps)
        unreached.update(reply.unreached)

        # Several lines can share a timestamp, and the page may end among them. The lines with the page's last timestamp
        # are therefore left to the next page, which starts at that time.
        if has_more:
            since = lines[-1].at
            if lines[0].at == since:
                gaps[f"more than a page of lines has the time {since}, and the rest is not shown"] = None
                since += TIMESTAMP_RESOLUTION_S
            lines = [line for line in lines if line.at < since]
            # Give the search a fixed end, or it would never finish if a task writes faster than this reads.
            until = max(query.until or time.time(), since)
            just_before_since = since - TIMESTAMP_RESOLUTION_S / 2  # includes the lines at exactly `since`
            query = query.model_copy(update={"since": just_before_since, "until": until})
        elif reply.is_truncated:
            is_short_of_tail = len(lines) < query.tail
            is_tail_capped = len(lines) == query.tail == LINES_MAX  # the user may have asked for more
            if is_short_of_tail or is_tail_capped:
                gaps["earlier lines do not fit in one reply: omit --tail"] = None

        yield from lines
        if not has_more:
            break

    for gap in gaps:
        yield LogLineView(task="", node="", at=time.time(), stream=GAP, text=gap)
    raise_if_logs_unread([f"{node} did not respond" for node in sorted(unreached) if not allow_unreached])
