"""Models for audit log records gathered from the nodes."""

from swarmlet.api.schema import ApiModel


class AuditRecordView(ApiModel):
    """One record of the audit log."""

    sequence: int
    """Identifies the record together with `node`."""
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


class AuditView(ApiModel):
    """Audit records gathered from all nodes."""

    items: list[AuditRecordView]
    """The records, oldest first."""
    missing: dict[str, str]
    """The nodes whose records are missing, and why."""
