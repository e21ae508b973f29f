"""Records of the audit log, gathered from the nodes."""

from swarmlet.api.schema import Schema

AUDIT_LINES_TYPE = "application/x-ndjson"
"""With `follow`: an `AuditView` a line."""


class AuditRecordView(Schema):
    sequence: int
    """With `node`, it identifies the record."""
    at: float
    node: str
    who: str
    """Empty for a caller without a valid credential."""
    action: str
    target: str
    outcome: str
    """`done`, `read`, `denied`, `refused` or `unknown`."""
    source: str
    revision: int
    reason: str


class AuditView(Schema):
    items: list[AuditRecordView]
    """The oldest comes first."""
    missing: dict[str, str]
    """The nodes whose records are missing, and why."""
