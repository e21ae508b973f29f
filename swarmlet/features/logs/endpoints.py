"""The endpoint that searches the log archive."""

from pydantic import Field

from swarmlet.api.endpoint import Endpoint, in_stack
from swarmlet.api.queries import Flag, Query, UnixTime, WholeNumber
from swarmlet.api.schema import ApiModel
from swarmlet.api.schema.services import LogLineView
from swarmlet.model.access import Permission

LINES_MAX = 10_000


class LogSearchQuery(Query):
    """The query parameters that select archived log lines of a stack. Both times are inclusive."""

    service: str | None = Field(default=None, max_length=200)
    """`web`, `shop.web`, or a replica such as `shop.web.2`."""
    task: str | None = Field(default=None, max_length=200)
    revision: WholeNumber | None = None
    """A number from `swarmlet history`."""
    since: UnixTime = 0.0
    until: UnixTime | None = None
    grep: str | None = Field(default=None, max_length=1000)
    """A regular expression in RE2's syntax."""
    tail: WholeNumber = Field(default=200, le=LINES_MAX)
    from_start: Flag = False
    """Return the oldest `tail` lines instead of the newest."""


class ArchivedLine(LogLineView):
    """One redacted line of a task's log."""

    service: str
    slot: int
    revision: int
    """The stack's deployment at that time, or the last one that had the task's version of its service."""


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
