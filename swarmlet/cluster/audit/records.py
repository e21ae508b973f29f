"""What the audit log holds, in which trail, and what may be asked of it.

Rules:
- A record names who did what to which object. It has no field for a body, a header or a query, so it holds no secret.
- Each trail has a size of its own. A flood of one kind pushes out older records of that kind only.
- A node's sequence numbers grow across all its trails and across restarts. They have gaps.
"""

from fnmatch import fnmatchcase
from typing import Annotated, Literal, get_args

from msgspec import Meta, Struct

AuditOutcome = Literal["done", "read", "denied", "refused", "unknown"]
"""`read`: a secret was handed out. `denied`: the caller lacks a credential or a right. `refused`: for any other cause.
`unknown`: the change was begun, and the caller got no answer that says whether it was made."""
Trail = Literal["changes", "kv", "reads", "refusals", "strangers"]
TRAILS: tuple[Trail, ...] = get_args(Trail)
KV_TARGETS = "/v1/kv/"
TEXT_LENGTH_MAX = 300
"""Of each field: callers choose much of it."""
PAGE_MAX = 1_000
Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]


class AuditRecord(Struct, frozen=True, omit_defaults=True, gc=False):
    sequence: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    at: Annotated[float, Meta(ge=0, le=1e11)]
    node: Text
    who: Text
    """Empty for a caller without a valid credential."""
    action: Text
    target: Text
    outcome: AuditOutcome
    source: Text = ""
    revision: int = 0
    reason: Text = ""

    @property
    def trail(self) -> Trail:
        if self.outcome in ("denied", "refused"):
            return "refusals" if self.who else "strangers"
        if self.outcome == "read":
            return "reads"
        return "kv" if self.target.startswith(KV_TARGETS) else "changes"


class AuditQuery(Struct, frozen=True):
    """Texts are patterns as in a shell; an empty one matches everything."""

    who: Text = ""
    action: Text = ""
    target: Text = ""
    source: Text = ""
    outcome: Text = ""
    since: float = 0.0
    until: float | None = None
    after: int | None = None
    """The first records after this sequence number. None: the last ones."""
    limit: Annotated[int, Meta(ge=0, le=PAGE_MAX)] = 100

    def matches(self, record: AuditRecord) -> bool:
        return (
            self.since <= record.at
            and (self.until is None or record.at < self.until)
            and (self.after is None or record.sequence > self.after)
            and (not self.outcome or record.outcome == self.outcome)
            and (not self.who or fnmatchcase(record.who, self.who))
            and (not self.action or fnmatchcase(record.action, self.action))
            and (not self.target or fnmatchcase(record.target, self.target))
            and (not self.source or fnmatchcase(record.source, self.source))
        )


class AuditPage(Struct, frozen=True):
    records: Annotated[list[AuditRecord], Meta(max_length=PAGE_MAX)]
    """The oldest comes first."""
    cursor: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    """The `after` of the next query."""
    has_gap: bool = False
    """Records after the query's `after` were pushed out before it came."""
