"""Version numbers of all formats, and the cluster's feature level.

**Formats** are byte layouts: of the data directory, the log, snapshots, gossip and peer streams. Each codec takes its
number from here.

**The feature level** covers the fields, values and kinds of objects that a member understands. Each member gossips its
own (`SUPPORTED_LEVEL`). The leader commits the minimum over all known members (`releases.features`), which never
decreases. Anything that belongs to a higher level is not written, because an older node could not read it.

Released formats must stay readable. docs/reference/compatibility.md has the promise and the rules for changes, and
tests/compatibility enforces them.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Final

from msgspec import Struct

# Formats. A number is never reused, so that data in a discontinued format is recognised and refused.

LOG_FORMAT: Final = 3
"""Format of the on-disk Raft log tables (`storage.records`)."""
TRANSACTION_FORMAT: Final = 1
"""Format of Raft log entries (`store.codec`)."""
SNAPSHOT_FORMAT: Final = 2
"""Format of store snapshots (`store.codec`)."""
STATE_HASH_FORMAT: Final = 1
"""Format of the state hashes that replicas compare (`store.divergence`). Other formats are ignored."""
RAFT_MESSAGE_VERSION: Final = 1
"""Newest Raft message version. Each peer is sent the version it advertises (`raft.core.codec`)."""
GOSSIP_VERSIONS: Final = (1, 1)
"""Lowest and highest supported gossip version. Nodes send one that all members support (`gossip.core.messages`)."""
PEER_STREAM_VERSIONS: Final = (3, 3)
"""Lowest and highest supported version of the peer stream protocol (`mux.frames`)."""
GOSSIP_ENCRYPTION_VERSION: Final = 4
"""Version of the gossip encryption envelope (`gossip.encryption.pairwise_cipher`)."""
DATA_DIRECTORY_FORMAT: Final = 2
"""Layout version of the data directory, recorded in its identity file (`storage.identity`)."""
BACKUP_FORMAT: Final = 3
"""Format of backup files (`recovery.backup_file`)."""

GUARDED_LEVEL: Final = 3
"""From this feature level on, releases of the first level are kept away, since they would delete what they misread.

They check only the numbers of formats, so the following two have the same layouts as the previous two.
"""
GUARDED_DIRECTORY_FORMAT: Final = 3
GUARDED_BACKUP_FORMAT: Final = 4

# The feature level

FIRST_LEVEL: Final = 1
"""Assumed for a member that has not announced its level yet."""
SUPPORTED_LEVEL: Final = 7
"""The feature level that this release supports."""


class DowngradeAction(Enum):
    """The handling of a new field or value while the cluster's feature level is too low for it."""

    REFUSED = "refused"
    """The write is refused, with a message that names the nodes to be upgraded."""
    DEFAULT = "default"
    """The field is reset to its default, so it is omitted from the encoding."""


class VersionedFeature(Struct, frozen=True):
    """A field or enum value in a stored or gossiped model that members below `level` cannot read."""

    level: int
    what: str
    """Human-readable feature name for error messages."""
    instead: Any = DowngradeAction.REFUSED
    """What to write until the level is reached: a `DowngradeAction` member or a substitute value.

    Gossip writes cannot be refused.
    """
    is_new: Callable[[Any], bool] | None = None
    """For an existing field, a test for the values that older releases reject. None if the field itself is new."""


VERSIONED_FEATURES: Mapping[str, VersionedFeature] = {
    "Volume.host_names": VersionedFeature(2, "adopted host names", instead=DowngradeAction.DEFAULT),
    "Volume.is_adopted": VersionedFeature(2, "adopted volumes", instead=DowngradeAction.DEFAULT),
    "Backup.is_interim": VersionedFeature(2, "hourly backups", instead=DowngradeAction.DEFAULT),
    "Backup.is_unasked": VersionedFeature(2, "automatic backups", instead=DowngradeAction.DEFAULT),
    "BackupPolicy.is_hourly": VersionedFeature(2, "hourly backups", instead=DowngradeAction.DEFAULT),
    "BackupRepository.former_name": VersionedFeature(2, "automatic backups", instead=DowngradeAction.DEFAULT),
    "BackupRepository.is_automatic": VersionedFeature(2, "automatic backups", instead=DowngradeAction.DEFAULT),
    "BackupRequest.is_interim": VersionedFeature(2, "hourly backups", instead=DowngradeAction.DEFAULT),
    "BackupRun.is_interim": VersionedFeature(2, "hourly backups", instead=DowngradeAction.DEFAULT),
    "BackupRun.is_unasked": VersionedFeature(2, "automatic backups", instead=DowngradeAction.DEFAULT),
    "CopyReport.sync_sequence": VersionedFeature(2, "the order of replicas", instead=DowngradeAction.DEFAULT),
    "Manifest.unlogged_table_count": VersionedFeature(2, "unlogged tables", instead=DowngradeAction.DEFAULT),
    "VolumeBackups.duration_s": VersionedFeature(2, "hourly backups", instead=DowngradeAction.DEFAULT),
    "VolumeBackups.obstacle": VersionedFeature(2, "automatic backups", instead=DowngradeAction.DEFAULT),
    "Deployment.image_ids": VersionedFeature(2, "the ids of unpinned images", instead=DowngradeAction.DEFAULT),
    "Deployment.watch": VersionedFeature(2, "the automatic restore", instead=DowngradeAction.DEFAULT),
    "ServiceSpec.host_mode_ports": VersionedFeature(2, "a port with 'mode: host'"),
    "RiskKind.opens-access": VersionedFeature(2, "a deploy that may open routes"),
    "StackVariables.unset_names": VersionedFeature(2, "unset variables", instead=DowngradeAction.DEFAULT),
    "StackVariables.waivers": VersionedFeature(2, "a variable's return to its default"),
    "PreviewOptions.shares_secrets": VersionedFeature(2, "--preview-secrets"),
    "Task.resumptions": VersionedFeature(2, "resumed tasks"),
    "TaskStatus.resumptions": VersionedFeature(2, "resumed tasks", instead=DowngradeAction.DEFAULT),
    "StopCode.scaled-down": VersionedFeature(2, "resumed tasks", instead=""),
    "StopCode.preempted": VersionedFeature(2, "resumed tasks", instead=""),
    "Secret.is_supplied": VersionedFeature(2, "a secret's origin", instead=DowngradeAction.DEFAULT),
    "StackVariables.supplied": VersionedFeature(2, "a variable's origin", instead=DowngradeAction.DEFAULT),
    "RiskKind.other-project": VersionedFeature(2, "a deploy that replaces another project"),
    "RiskKind.removes-services": VersionedFeature(2, "a deploy that removes running services"),
    "RiskKind.repeats-undone": VersionedFeature(2, "a deploy that repeats an undone release"),
    "RiskKind.replaces-edit": VersionedFeature(2, "a deploy that replaces an edit"),
    "RiskKind.reverts-secret": VersionedFeature(2, "a deploy that reverts a rotated secret"),
    "RiskKind.loses-writes": VersionedFeature(2, "a replicated Redis without an append-only file"),
    "RiskKind.starts-empty": VersionedFeature(2, "a new volume with the name of one that has backups"),
    "RiskKind.supersedes": VersionedFeature(2, "a deploy that supersedes another's waiting deployment"),
    "RiskKind.changes-password": VersionedFeature(2, "a deploy that changes a database's password"),
    "RiskKind.failed-rehearsal": VersionedFeature(2, "a deploy of a release that has failed its rehearsal"),
    "Deployment.is_known_to_break_old_code": VersionedFeature(2, "the verdict of an earlier rehearsal"),
    "DeployRequest.indirect_variables": VersionedFeature(2, "indirect variables", instead=DowngradeAction.DEFAULT),
    "DeployRequest.repository": VersionedFeature(2, "a project's repository", instead=DowngradeAction.DEFAULT),
    "ProjectInputs.indirect_variables": VersionedFeature(2, "indirect variables", instead=DowngradeAction.DEFAULT),
    "ProjectInputs.repository": VersionedFeature(2, "a project's repository", instead=DowngradeAction.DEFAULT),
    "Bundle.first_fingerprint": VersionedFeature(3, "converted directories", instead=DowngradeAction.DEFAULT),
    "Volume.restored_divergences": VersionedFeature(3, "diverged data", instead=DowngradeAction.DEFAULT),
    "RestorePointKind.diverged": VersionedFeature(3, "diverged data", instead="replaced"),
    "BackupPolicy.has_test_interval": VersionedFeature(3, "hourly backups", instead=DowngradeAction.DEFAULT),
    "VolumeBackups.has_unlogged_rows": VersionedFeature(3, "unlogged tables", instead=DowngradeAction.DEFAULT),
    "Deployment.failed_task": VersionedFeature(3, "a deployment's failed task", instead=DowngradeAction.DEFAULT),
    "LastCrash.is_login_refused": VersionedFeature(3, "refused logins", instead=DowngradeAction.DEFAULT),
    "HttpRoute.is_path_private": VersionedFeature(3, "hidden paths", instead=DowngradeAction.DEFAULT),
    "OriginalRoute.is_path_private": VersionedFeature(3, "hidden paths", instead=DowngradeAction.DEFAULT),
    "RepositoryPlace.inode": VersionedFeature(3, "a project's directory", instead=DowngradeAction.DEFAULT),
    "RepositoryPlace.is_name_implied": VersionedFeature(3, "a project's directory", instead=DowngradeAction.DEFAULT),
    "RepositoryPlace.machine": VersionedFeature(3, "a project's directory", instead=DowngradeAction.DEFAULT),
    "StackMemory.builds": VersionedFeature(3, "the sources of built images", instead=DowngradeAction.DEFAULT),
    "StackMemory.login_change": VersionedFeature(3, "a changed login", instead=DowngradeAction.DEFAULT),
    "AlertRule.deployment-regressed": VersionedFeature(4, "probation"),
    "AlertRule.ingress-errors": VersionedFeature(4, "probation"),
    "AlertRule.updates-behind": VersionedFeature(4, "reminders of updates"),
    "Deployment.probation": VersionedFeature(4, "probation", instead=DowngradeAction.DEFAULT),
    "Deployment.ripe_at": VersionedFeature(4, "the trial of an update"),
    "Rehearsal.trial_clones": VersionedFeature(4, "the trial of an update"),
    "Rehearsal.trial_ends_at": VersionedFeature(4, "the trial of an update"),
    "RehearsalReport.data_change": VersionedFeature(4, "probation", instead=DowngradeAction.DEFAULT),
    "RehearsalReport.recommendation": VersionedFeature(4, "recommendations", instead=DowngradeAction.DEFAULT),
    "StackUpdates.behind_since": VersionedFeature(4, "reminders of updates", instead=DowngradeAction.DEFAULT),
    "ImageManifest.pulled_digests": VersionedFeature(4, "updates of adopted images", instead=DowngradeAction.DEFAULT),
    "HostPorts.bound_addresses": VersionedFeature(4, "shared port numbers", instead=DowngradeAction.DEFAULT),
    "ScannerState.version_note": VersionedFeature(4, "notes on grype", instead=DowngradeAction.DEFAULT),
    "ServiceSpec.replicates_anonymous_volumes": VersionedFeature(5, "'survive: server'"),
    "RepositoryWatch.channels": VersionedFeature(4, "pre-releases", instead=DowngradeAction.DEFAULT),
    "VolumeOptions.confirms_writes": VersionedFeature(5, "confirm_writes"),
    "Volume.synced_replicas": VersionedFeature(5, "confirmed writes"),
    "Volume.sync_generation": VersionedFeature(5, "confirmed writes"),
    "DataLoss.spares_confirmed_writes": VersionedFeature(5, "confirmed writes", instead=DowngradeAction.DEFAULT),
    "ReceiverKind.heartbeat": VersionedFeature(5, "a heartbeat"),
    "AlertRule.dns-not-following": VersionedFeature(5, "DNS failover"),
    "VolumeOperation.converts_on_target": VersionedFeature(6, "a conversion on another node"),
    "RestoreRecord.clone": VersionedFeature(7, "a restore into another stack"),
    "ProjectInputs.stored_variables": VersionedFeature(7, "deployed variables", instead=DowngradeAction.DEFAULT),
    "Deployment.promoted_from": VersionedFeature(7, "promotions", instead=DowngradeAction.DEFAULT),
    "Deployment.promoted_number": VersionedFeature(7, "promotions", instead=DowngradeAction.DEFAULT),
    "CopyReport.free_inodes": VersionedFeature(7, "a disk's inodes", instead=DowngradeAction.DEFAULT),
    "CopyReport.capacity_inodes": VersionedFeature(7, "a disk's inodes", instead=DowngradeAction.DEFAULT),
    "CopyReport.file_count": VersionedFeature(7, "a disk's inodes", instead=DowngradeAction.DEFAULT),
    "CopyReport.stall": VersionedFeature(7, "stalled repositories", instead=DowngradeAction.DEFAULT),
    "DiskReading.capacity_bytes": VersionedFeature(7, "one alert for a full disk", instead=DowngradeAction.DEFAULT),
}
"""Keyed by 'Model.field' or 'Enum.value'.

New kinds, and models reachable only through new fields, need no entry, because older releases never decode them.
The store and gossip apply this table to each write. Code that encrypts a model calls `downgrade_to_level` before.
"""
