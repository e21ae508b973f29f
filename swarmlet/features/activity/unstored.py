"""The events that this node has witnessed, but cannot store until the cluster has a quorum again."""

from msgspec import Struct, field

from swarmlet.model.activity import Activity


class UnstoredEvents(Struct):
    """Entries that the feed of this node shows in addition to the stored ones."""

    entries: list[Activity] = field(default_factory=list)
