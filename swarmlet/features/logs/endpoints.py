"""The endpoints that stream and search the logs of a stack."""

from collections.abc import Iterator
from typing import Self

from pydantic import Field, model_validator

from swarmlet.api.endpoint import Endpoint, in_stack
from swarmlet.api.queries import Flag, Query, UnixTime, WholeNumber
from swarmlet.api.schema import JSON_LINES, ApiModel
from swarmlet.api.schema.services import LogLineView
from swarmlet.model.access import Permission

LINES_MAX = 10_000


class LogFilter(Query):
    """The query parameters that select log lines by deployment, time and text. Both times are inclusive."""

    revision: WholeNumber | None = None
    """A number from `swarmlet history`."""
    since: UnixTime = 0.0
    until: UnixTime | None = None
    grep: str | None = Field(default=None, max_length=1000)
    """A regular expression in RE2's syntax."""


class LogStreamQuery(LogFilter):
    """The query parameters of a stream of a stack's log lines."""

    only: str = ""
    """Services, replicas and task IDs, separated by commas: `web,shop.db.2`."""
    tail: WholeNumber | None = None
    """Begin with this many last lines of each replica."""
    follow: Flag = False
    cursor: str = ""
    """Continue after the chunk with this cursor. The other parameters must select the same lines as before."""


class LogSearchQuery(LogFilter):
    """The query parameters that select a limited number of a stack's log lines."""

    service: str | None = Field(default=None, max_length=200)
    """`web`, `shop.web`, or a replica such as `shop.web.2`."""
    task: str | None = Field(default=None, max_length=200)
    tail: WholeNumber = Field(default=200, le=LINES_MAX)
    from_start: Flag = False
    """Return the oldest `tail` lines instead of the newest."""


class ArchivedLine(LogLineView):
    """One redacted line of a task's log."""

    service: str
    slot: int
    revision: int
    """The stack's deployment at that time, or the last one that had the task's version of its service."""


class LogSource(ApiModel):
    """The task that has written some lines. All fields are empty for a gap that concerns no single task."""

    task: str
    node: str
    service: str
    slot: int
    revision: int


class LogChunk(ApiModel):
    """Consecutive lines of a stream, by column: an object for each line would take most of the time."""

    sources: list[LogSource]
    source_indexes: list[int]
    """The position of each line's task in `sources`."""
    times: list[float]
    streams: list[str]
    """`stdout`, `stderr`, or `gap` for a text that says why lines are missing."""
    texts: list[str]
    cursor: str
    unreached: list[str]
    """The nodes that have selected tasks now, and whose lines are missing."""

    @model_validator(mode="after")
    def _check_columns(self) -> Self:
        if not len(self.source_indexes) == len(self.times) == len(self.streams) == len(self.texts):
            raise ValueError("the columns differ in length")
        if not set(self.source_indexes) <= set(range(len(self.sources))):
            raise ValueError("a line has no source")
        return self

    def iterate_lines(self) -> Iterator[ArchivedLine]:
        """Yield an object for each line."""
        source_fields = [source.model_dump() for source in self.sources]
        for index, at, stream, text in zip(self.source_indexes, self.times, self.streams, self.texts, strict=True):
            yield ArchivedLine(**source_fields[index], at=at, stream=stream, text=text)


class LogSearchReply(ApiModel):
    """The result of a search."""

    lines: list[ArchivedLine]
    """The newest `tail` matches, oldest first."""
    gaps: list[str]
    """One sentence for each reason why matches may be missing, such as an unreachable node."""
    unreached: list[str] = Field(default_factory=list)
    """The names of the nodes that did not respond."""
    is_truncated: bool
    """Whether more lines match than the reply holds."""


SEARCH_LOGS = Endpoint(
    "GET /v1/stacks/{stack}/logs", in_stack(Permission.READ), query=LogSearchQuery, reply=LogSearchReply, timeout_s=60
)
STREAM_STACK_LOGS = Endpoint(
    "GET /v1/stacks/{stack}/logs/stream",
    in_stack(Permission.READ),
    query=LogStreamQuery,
    reply=LogChunk,
    timeout_s=60,
    produces=(JSON_LINES,),
)
