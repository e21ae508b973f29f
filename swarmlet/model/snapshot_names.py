"""The names of volume snapshots. No other module knows their prefixes.

A snapshot's name is the only record of why it was taken, and outlives every release, so a prefix never changes. A name
without a known prefix is a user's. `features.volumes.snapshots.lifetimes` says for how long each kind is kept.
"""

from enum import Enum, auto
from typing import NamedTuple


class SnapshotKind(Enum):
    """The reason for which a snapshot exists."""

    NAMED = auto()
    """A user has taken it, or this release does not know its name."""
    DEPLOY = auto()
    """The data just before a deployment."""
    UPDATE = auto()
    """The data just before an update of images. It is named like `DEPLOY`, so no name parses to this kind."""
    POINT = auto()
    """One of the periodic snapshots ("points in time") of a btrfs volume."""
    REPLACED = auto()
    """The data that a restore, an import or a conversion has replaced."""
    UNDONE = auto()
    """The data that an automatic restore has replaced. It is named like `REPLACED`, so no name parses to this kind."""
    DIVERGED = auto()
    """The data with which a node has returned after its volume went on elsewhere."""
    UNUSED = auto()
    """A complete incoming copy that was never activated. Its operation may have committed all the same."""
    BACKUP = auto()
    """The files that a backup run reads."""
    CLONE = auto()
    """The data from which a clone is filled."""
    EXPORT = auto()
    """The data that a client downloads."""
    MIGRATION = auto()
    """The data that a client copies to Kubernetes."""

    @property
    def is_taken_by_operation(self) -> bool:
        """Whether a snapshot operation takes such a snapshot, and so discards it if the operation fails."""
        return self not in (SnapshotKind.POINT, SnapshotKind.CLONE)


class SnapshotName(NamedTuple):
    """The parts of a snapshot's name."""

    kind: SnapshotKind
    suffix: str
    """The text after the kind's prefix."""

    def __str__(self) -> str:
        return _PREFIXES.get(self.kind, "") + self.suffix


_PREFIXES = {
    SnapshotKind.DEPLOY: "before-deployment-",
    SnapshotKind.POINT: "point-",
    SnapshotKind.REPLACED: "before-epoch-",
    SnapshotKind.DIVERGED: "diverged-epoch-",
    SnapshotKind.UNUSED: "unused-epoch-",
    SnapshotKind.BACKUP: "for-backup-",
    SnapshotKind.CLONE: "for-clone-",
    SnapshotKind.EXPORT: "for-export-",
    SnapshotKind.MIGRATION: "stack-migrate-",
}
_RESERVED_KINDS = (
    SnapshotKind.DEPLOY,
    SnapshotKind.POINT,
    SnapshotKind.BACKUP,
    SnapshotKind.CLONE,
    SnapshotKind.EXPORT,
)
"""A user's snapshot may have the prefix of any other kind, so such a name alone never justifies a deletion."""
UNFINISHED_POINT_NAME = _PREFIXES[SnapshotKind.POINT]
"""The name of a point in time while it is being taken, and its time is not known yet."""


def parse_snapshot_name(name: str) -> SnapshotName:
    """Split a snapshot's name into its kind and the rest."""
    for kind, prefix in _PREFIXES.items():
        if name.startswith(prefix):
            return SnapshotName(kind, name.removeprefix(prefix))
    return SnapshotName(SnapshotKind.NAMED, name)


def find_snapshot_kind(name: str) -> SnapshotKind:
    """Return the kind that a snapshot's name shows."""
    return parse_snapshot_name(name).kind


def find_reserved_prefix(name: str) -> str:
    """Return the prefix for which a user may not choose a name, or an empty string."""
    kind = find_snapshot_kind(name)
    return _PREFIXES[kind] if kind in _RESERVED_KINDS else ""


def name_deploy_snapshot(number: int, revision: int) -> str:
    """Name the snapshot before a deployment.

    Deployment numbers restart when a stack is removed and redeployed, but its volumes keep their snapshots. The store's
    revision keeps the name unique.
    """
    return _join(SnapshotKind.DEPLOY, f"{number}-{revision}")


def name_point(time: int) -> str:
    """Name a point in time after its Unix time, rounded up."""
    return _join(SnapshotKind.POINT, time)


def name_replaced_data(new_epoch: int) -> str:
    """Name the data that an epoch has replaced."""
    return _join(SnapshotKind.REPLACED, new_epoch)


def name_diverged_data(epoch: int) -> str:
    """Name a former primary's data after its own epoch."""
    return _join(SnapshotKind.DIVERGED, epoch)


def name_unused_data(epoch: int) -> str:
    """Name an incoming copy after the epoch that it was meant to begin."""
    return _join(SnapshotKind.UNUSED, epoch)


def name_backup_snapshot(run_id: str) -> str:
    """Name the snapshot that a backup run reads."""
    return _join(SnapshotKind.BACKUP, run_id)


def name_clone_snapshot(revision: int) -> str:
    """Name the snapshot for the clone that is created at a revision of the store."""
    return _join(SnapshotKind.CLONE, revision)


def name_export_snapshot(export_id: str) -> str:
    """Name the snapshot of an export."""
    return _join(SnapshotKind.EXPORT, export_id)


def name_migration_snapshot(run_id: str) -> str:
    """Name the snapshot of one run of `kubernetes migrate`."""
    return _join(SnapshotKind.MIGRATION, run_id)


def _join(kind: SnapshotKind, suffix: str | int) -> str:
    return str(SnapshotName(kind, str(suffix)))
