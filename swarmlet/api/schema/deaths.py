"""Models for task crash reports. The records themselves are defined in `model.evidence`."""

from swarmlet.api.schema import Schema
from swarmlet.model.evidence import TaskSnapshot


class SnapshotView(Schema):
    """The diagnostic record of one task, taken at a crash or on request."""

    task: str
    service: str
    slot: int
    revision: str
    node: str
    record: TaskSnapshot


class DeathsView(Schema):
    """Crash reports gathered from the nodes."""

    items: list[SnapshotView]
    """The reports, newest first."""
    missing: list[str]
    """Which reports could not be included, and why."""
