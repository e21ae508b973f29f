"""The cost of a snapshot as a node has measured it, from which a plan decides whether it can be taken."""

from dataclasses import dataclass

from swarmlet.model.ids import NodeId


@dataclass(frozen=True)
class SnapshotEstimate:
    """The space and time that one node needs for its part of a snapshot."""

    node: NodeId
    volumes: tuple[str, ...]
    size_bytes: int | None = None
    """The size of the live data. None if a btrfs volume has too many files to measure quickly."""
    copy_bytes: int = 0
    """The data that the snapshot cannot share with the previous one. A btrfs volume adds nothing."""
    room_bytes: int = 0
    """The free space above the reserve. If that is too little, it includes what older automatic snapshots can free."""
    has_room: bool = False
    """Whether the snapshot fits. A full btrfs pool has no room even for a snapshot that copies nothing."""
    duration_s: float = 0.0
    error: str = ""
    """Why the node could not measure the volumes. The other fields then have their defaults."""
