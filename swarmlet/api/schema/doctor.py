"""What `swarmlet doctor` finds."""

from swarmlet.api.schema import Schema


class CheckResultView(Schema):
    scope: str
    """`host` or `cluster`."""
    check: str
    grade: str
    """`ok`, `skipped`, `note`, `warning` or `failure`."""
    message: str
    fix: str = ""
    """Empty only where it is `ok`."""
