"""What the API says about the deaths of tasks. The records themselves are those of `model.evidence`."""

from swarmlet.api.schema import Schema
from swarmlet.model.evidence import TaskSnapshot


class SnapshotView(Schema):
    task: str
    service: str
    slot: int
    revision: str
    node: str
    record: TaskSnapshot


class DeathsView(Schema):
    items: list[SnapshotView]
    """Newest first."""
    missing: list[str]
    """Which records are not among them, and why."""
