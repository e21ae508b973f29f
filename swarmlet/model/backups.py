"""Volume backups: their policy, the repositories that hold them, and the record of each volume's backups.

Invariants:
- A stack's volumes are backed up together, as a "set": one `Backup` for each volume, all from one instant unless some
  are dumps. A set is recorded only after restic has stored all of it, and is tested, kept and deleted as a whole.
- A volume has at most one backup in progress, and none while the leader prunes. So only one node at a time writes to
  the volume's restic repository.
- The record outlives its volume, so that a deleted volume can be restored. If another stack's volume takes the name,
  the record is archived as `VOLUME@STACK`.
"""

from enum import StrEnum
from typing import Annotated, Self

from pydantic import Field, model_validator

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName, VolumeId
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.snapshot_names import name_backup_snapshot
from swarmlet.model.texts import (
    EncryptedSpecText,
    EncryptedText,
    PublicKeyMaterial,
    PublicLocation,
    PublicName,
    PublicSetting,
)

BACKUP_REPOSITORIES = "backup-repositories/"
VOLUME_BACKUPS = "volume-backups/"
RESTORE_TESTS = "restore-tests/"
DEFAULT_REPOSITORY = "default"
AUTOMATIC_SETTING = "backups.automatic"
"""The cluster setting that lets the leader back up stacks to the other nodes without being asked."""
HOURLY_LEVEL = 2
"""The feature level of automatic repositories and interim backups."""
NODES_URL = "nodes"
"""The URL of a repository that is stored on the cluster's own nodes."""
REPOSITORIES_DIR = "_backups"
"""Where a node stores such repositories, within its volumes directory. No volume can have this id."""
REPOSITORY_NAME_PATTERN = r"^[a-z0-9][a-z0-9_-]{0,62}$"
REPOSITORY_URL_PATTERN = (
    rf"^({NODES_URL}|(/\w[\w.~-]*)+"
    r"|s3:(https?://)?[\w.:\[\]-]+(/[\w.~-]+)+|sftp://\w[\w.-]*@[\w\[][\w.:\[\]-]*/(/?[\w.~-]+)+)$"
)
"""Matches `nodes`, an absolute path, `s3:[http[s]://]HOST/BUCKET[/PATH]` or `sftp://USER@HOST/PATH`."""
KEPT_MAX = 100
"""The most backups that one retention rule may keep."""
BACKUPS_MAX = 500
"""The most backups in one volume's record."""
COPIES_MAX = 16
"""The most copies of one backup that a record lists. A run makes at most three."""
DATABASE_IDS_MAX = 16
ERROR_CHARACTERS_MAX = 600
HOOK_CHARACTERS_MAX = 4096
"""The longest dump or load command that a user may write."""
ENCRYPTED_HOOK_CHARACTERS_MAX = 6 * HOOK_CHARACTERS_MAX
"""The length of such a command after encryption: a character has up to four bytes, and base64 adds a third."""
STACK_SETTINGS = {
    "schedule": "schedule",
    "time_zone": "time_zone",
    "repository": "repository",
    "keep": "keep",
    "test": "test",
    "test_interval_s": "test_interval",
}
"""The fields of a `BackupPolicy` that apply to all volumes of its stack, each with its Compose key."""
EXCLUSIONS_MAX = 32
EXCLUSION_PATTERN = r"^(?!.*\*\*|(.*/)?\.\.?(/|$))/?[^/?\[\\$\n]{1,128}(/[^/?\[\\$\n]{1,128}){0,7}$"
"""A path of up to eight components to leave out of a backup. `*` is the only wildcard; `.` and `..` are refused."""


class BackupMethod(StrEnum):
    """How a consistent copy of a volume is obtained."""

    AUTO = "auto"
    """A database dump, if a well-known database is the only writer of the stack's only volume, which is local.

    A PostgreSQL whose unlogged tables have rows is dumped in any stack. Otherwise the same as `FILES`.
    """
    FILES = "files"
    POSTGRES = "postgres"
    MYSQL = "mysql"
    HOOK = "hook"
    """The user's own commands, `BackupPolicy.dump` and `BackupPolicy.load`."""

    @property
    def is_dump(self) -> bool:
        """Whether the backup is the output of a command, rather than the volume's files."""
        return self not in (BackupMethod.AUTO, BackupMethod.FILES)


class RestoreTestMode(StrEnum):
    """How far a test restore goes."""

    START = "start"
    """Restore the data into an isolated copy of the stack, and start the services on it."""
    FILES = "files"
    """Only restore and compare the data, for services that cannot start in isolation."""
    NONE = "none"


class Retention(FrozenModel):
    """The backups to keep: the newest few, and the newest of each of the last days, weeks and months that have one."""

    last: int = Field(default=3, ge=1, le=KEPT_MAX)
    daily: int = Field(default=7, ge=0, le=KEPT_MAX)
    weekly: int = Field(default=4, ge=0, le=KEPT_MAX)
    monthly: int = Field(default=6, ge=0, le=KEPT_MAX)


class BackupPolicy(FrozenModel):
    """The settings that a Compose file declares under a volume's `x-swarmlet.backup` key."""

    schedule: PublicSetting = "@daily"
    is_hourly: bool = False
    """The file gives no `schedule`, so interim backups are also taken every hour."""
    time_zone: PublicSetting = "UTC"
    repository: PublicName = DEFAULT_REPOSITORY
    method: BackupMethod = BackupMethod.AUTO
    service: PublicName = ""
    """The service in whose container a dump runs. Empty chooses one that writes to the volume."""
    dump: EncryptedSpecText = Field(default="", max_length=ENCRYPTED_HOOK_CHARACTERS_MAX)
    load: EncryptedSpecText = Field(default="", max_length=ENCRYPTED_HOOK_CHARACTERS_MAX)
    exclusions: tuple[PublicLocation, ...] = Field(default=(), max_length=EXCLUSIONS_MAX)
    keep: Retention | None = None
    """None never shortens the retention: see `VolumeBackups.keep`."""
    test: RestoreTestMode = RestoreTestMode.START
    test_interval_s: float = Field(default=7 * 86_400.0, ge=0)
    has_test_interval: bool = False
    """The file of an hourly policy gives a `test_interval`, which then applies even if it equals the default."""


class RepositoryAccess(FrozenModel):
    """The location of a repository and everything needed to open it. It is stored encrypted."""

    url: str = Field(max_length=1024)
    password: str = Field(default="", pattern=r"^[ -~]*$", max_length=1024, repr=False)
    access_key: str = Field(default="", pattern=r"^[!-~]*$", max_length=256, repr=False)
    secret_key: str = Field(default="", pattern=r"^[!-~]*$", max_length=256, repr=False)
    region: str = Field(default="", pattern=r"^[\w-]*$", max_length=64)
    ca: str = Field(default="", max_length=16_384)
    """The CA certificates of an S3 server, in PEM. Empty uses the system trust store."""
    ssh_key: str = Field(default="", max_length=8_192, repr=False)
    known_hosts: str = Field(default="", max_length=16_384)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.url.startswith("s3:") and not (self.access_key and self.secret_key):
            raise ValueError("an S3 repository needs an access key and a secret key")
        if self.url.startswith("sftp:") and not (self.ssh_key and self.known_hosts):
            raise ValueError("an SFTP repository needs a private key, and the server's host key in known_hosts format")
        return self


class BackupRepository(StoredModel, key=BACKUP_REPOSITORIES + "{name}"):
    """A place for backups. It holds one restic repository for each volume, and one for the cluster state."""

    name: PublicName
    url: PublicLocation
    access: Ciphertext
    """An encoded `RepositoryAccess`."""
    password_id: PublicKeyMaterial = ""
    """Identifies the main password, so that a node keeps the files of different passwords apart."""
    url_on_nodes: PublicLocation = ""
    """The URL that the repository had when it was last stored on the nodes.

    Those backups stay there after the repository is pointed at a server.
    """
    is_password_exported: bool = False
    """An administrator has supplied or read the password, so it may exist outside the cluster."""
    is_read_only: bool = False
    """Another cluster has written to the repository and may still do so.

    This cluster only restores from it, until it takes the repository over.
    """
    is_automatic: bool = False
    """The leader has created it on the nodes, and no administrator has chosen it. It gets a share of each disk."""
    former_name: PublicName = ""
    """Its name until another destination replaced it. The nodes still keep its files under that name."""
    state_outdated_at: float = 0.0
    """Since when the repository has volume backups that its newest copy of the cluster state does not list.

    It is 0 if that copy is up to date.
    """
    state_changed_at: float = 0.0
    """Since when that copy lacks a deployment, a secret or a similar change; 0 if it lacks none."""
    saved_changes: PublicName = ""
    """Identifies the last such change that it has."""
    state_saved_at: float = 0.0
    state_failed_at: float = 0.0
    state_error: EncryptedText = ""

    @property
    def is_on_nodes(self) -> bool:
        """Whether the repository is on the nodes' disks: on those that the cluster chooses, or in a local directory."""
        return self.url == NODES_URL or self.url.startswith("/")


class Manifest(FrozenModel):
    """A summary of a backup's content, which is taken from the source without restic."""

    digest: PublicKeyMaterial = Field(max_length=64)
    file_count: int = Field(ge=0, lt=2**63)
    size_bytes: int = Field(ge=0, lt=2**63)
    is_sparse: bool = False
    database_ids: tuple[Annotated[PublicName, Field(max_length=16)], ...] = Field(
        default=(), max_length=DATABASE_IDS_MAX
    )
    """The digests of the identifiers that the databases among the files got when they were initialized."""
    unlogged_table_count: int = Field(default=0, ge=0, lt=2**63)
    """The number of PostgreSQL's unlogged tables that may have rows, and that a start on these files empties."""


class RestoreTest(FrozenModel):
    """The result of a test restore."""

    backup: PublicName = Field(max_length=64)
    finished_at: float
    error: EncryptedText = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    has_started_services: bool = False
    """Otherwise the data was only restored and compared."""
    is_inconclusive: bool = False
    """The test's copy reached a disk or memory limit, so `error` says nothing about the backup."""


class Backup(FrozenModel):
    """One complete backup of a volume."""

    id: PublicName = Field(pattern=r"^[0-9a-f]{8}$")
    """The same for all its copies."""
    set_id: PublicName = Field(max_length=16)
    """Shared by the backups of several volumes that were taken together. `set_size` is their number."""
    set_size: int = Field(default=1, ge=1, le=10_000)
    is_standalone: bool = False
    """No service of its stack mounted the volume, so this is not a backup of the stack."""
    is_interim: bool = False
    """It was taken between two scheduled backups. It is not tested, and the stack's `keep` does not count it."""
    is_unasked: bool = False
    """Neither a user nor a `backup` key has asked for it, and it went to an automatic repository."""
    created_at: float = Field(ge=0, lt=2**34)
    method: BackupMethod
    manifest: Manifest
    volume_id: VolumeId = Field(max_length=128)
    """The volume that was backed up. With it, retention spares the backups of an earlier volume of the same name."""
    repository: PublicName
    copies: dict[NodeId, Annotated[PublicName, Field(pattern=r"^[0-9a-f]{8}$")]] = Field(
        default_factory=dict, max_length=COPIES_MAX
    )
    """The short id of its restic snapshot, by the node that stores it. The key for S3 and SFTP is `NO_NODE`."""
    is_on_volumes_disk: bool = False
    """Each copy is on the same file system as its node's volumes."""
    pause_s: float = Field(default=0.0, ge=0, lt=2**34)
    """For how long the services were frozen."""
    warning: EncryptedText = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    """Why the backup may lack the services' data, although it was stored successfully."""
    test: RestoreTest | None = None

    @property
    def nodes(self) -> list[NodeId]:
        """The sorted nodes that store a copy."""
        return sorted(self.copies.keys() - {NO_NODE})

    @property
    def doubt(self) -> str:
        """Why restoring this backup may not bring the services back; empty if no problem is known."""
        if self.warning:
            return self.warning
        if self.test and self.test.error and not self.test.is_inconclusive:
            return f"its test restore failed: {self.test.error}"
        return ""

    @property
    def has_passed_test(self) -> bool:
        """Whether a test restore has shown that it is usable."""
        return self.test is not None and not self.test.error and not self.warning

    @property
    def size_bytes(self) -> int:
        """The size before deduplication and compression."""
        return self.manifest.size_bytes


class BackupRequest(FrozenModel):
    """A request for a backup outside the schedule. It is stored in the record of each volume that it covers."""

    repository: PublicName = ""
    """Empty uses the repository of the stack's policy."""
    is_standalone: bool = False
    """Back up only this volume, which no service mounts."""
    is_tested: bool = False
    """Follow the backup with a test restore."""
    avoids_dump: bool = False
    """Back up the files instead of a database dump, because an automatic dump has failed."""
    is_interim: bool = False
    """That dump was an interim backup."""


class BackupRun(FrozenModel):
    """One volume's part of a backup in progress. Volumes that are backed up together have the same `id`."""

    id: PublicName
    set_size: int = 1
    """The number of parts."""
    is_standalone: bool = False
    is_interim: bool = False
    is_unasked: bool = False
    started_at: float
    taken_at: float = 0.0
    """When the snapshots were complete; 0 until then, and for a run that has only dumps."""
    volume_id: VolumeId
    epoch: int
    node: NodeId
    """The node that holds the volume, and runs the backup."""
    repository: PublicName
    repository_nodes: tuple[NodeId, ...] = (NO_NODE,)
    """The nodes that get a copy. Only a failure on the first makes the run fail."""
    method: BackupMethod
    is_automatic: bool = False
    """The method was chosen automatically, so a dump must first prove that it covers all of the volume's files."""
    service: ServiceId = ServiceId("")
    """The service in whose container the dump runs."""
    operation: PublicName = ""
    """The snapshot operation that this part still waits for."""
    awaits_dumps: bool = False
    """The snapshots are taken once the run's dumps are stored, so that they have every file that a dump refers to."""
    backup: Backup | None = None
    """The stored backup that the node has reported. It is recorded once all parts have one."""
    vanished: tuple[PublicName, ...] = ()
    """The ids of the volume's earlier backups that the node did not find beside it."""
    copy_error: EncryptedText = ""
    """Why the stored backup has fewer copies than planned."""
    is_tested: bool = False
    """A test restore will follow this backup."""
    is_requested: bool = False
    """A user has requested this backup, and thereby accepts a size that was reported as suspicious before."""

    @property
    def is_assigned(self) -> bool:
        """Whether the node must store this part now."""
        return not (self.operation or self.awaits_dumps or self.backup)

    @property
    def snapshot(self) -> str:
        """The name of the volume snapshot that the run reads."""
        return name_backup_snapshot(self.id)


class RestoreTestStep(StrEnum):
    """The steps of a test restore, in order."""

    PENDING = "pending"
    RESTORING = "restoring"
    """The test has begun. The record of its clone tells how far it is."""
    STARTING = "starting"
    """Written only by leaders of version 4 or earlier. It now means the same as `RESTORING`."""
    ENDED = "ended"
    """The result is recorded, and the clone is being removed."""


class RestoreTestRun(StoredModel, key=RESTORE_TESTS + "{name}"):
    """A test restore that is queued or in progress. It runs in a clone (`model.clones`), and outlives it."""

    name: StackName
    """The name of the clone."""
    stack: StackName
    set_id: PublicName
    mode: RestoreTestMode
    step: RestoreTestStep = RestoreTestStep.PENDING
    step_since: float
    services: tuple[ServiceId, ...] = ()
    """The services of the clone that must become healthy."""


class VolumeBackups(StoredModel, key=VOLUME_BACKUPS + "{name}"):
    """A volume's backups, and the outcome of the last attempt."""

    name: PublicName
    stack: StackName
    created_at: float
    backups: tuple[Backup, ...] = ()
    """In the order in which they were stored, which differs from `created_at` if a clock was wrong."""
    heirs: dict[VolumeId, VolumeId] = Field(default_factory=dict)
    """Maps the id of an earlier volume with this name to the id of the volume that was restored from its backups.

    The restored volume now owns those backups.
    """
    keep: Retention = Retention()
    """The retention that applied at the last backup. It outlasts a `keep` that leaves the stack, as in a rollback."""
    request: BackupRequest | None = None
    run: BackupRun | None = None
    scheduled_at: float = 0.0
    """When the stack's last scheduled backup was first attempted."""
    retries_left: int = 0
    finished_at: float = 0.0
    duration_s: float = 0.0
    """How long the last successful run took."""
    error: EncryptedText = ""
    """Why the last attempt failed."""
    obstacle: EncryptedText = ""
    """Why a backup that is due, and that nobody has asked for, cannot begin."""
    copy_error: EncryptedText = ""
    """Why the newest backup has fewer copies than planned."""
    dump_error: EncryptedText = ""
    """Why the last automatic dump was replaced by a backup of the files."""
    unusable_dumps_of: VolumeId = VolumeId("")
    """The id of a volume whose automatic dump has failed its test restore.

    That volume's files are backed up instead, for as long as that works.
    """
    has_unlogged_rows: bool = False
    """Its last backup of files lacked the rows of PostgreSQL's unlogged tables, so `auto` dumps it where it can."""
    missing: tuple[PublicName, ...] = ()
    """The ids of the backups that were absent from their repository at the last check."""
    check_error: EncryptedText = ""
    """Why that check failed."""
    discarded: tuple[Backup, ...] = ()
    """Expired and removed backups that the leader has yet to delete from their repositories."""
    is_pruning: bool = False
    prune_error: EncryptedText = ""
    pending_restore: PublicName = ""
    """The id of a backup that the leader must still restore, after the cluster was restored."""
    pending_epoch: int = 0
    """The volume's epoch (content version) when that restore was requested.

    The restore must not overwrite data that has replaced the content since.
    """
    restore_operation: PublicName = ""
    restored_at: float = 0.0
    """When the last restore succeeded. The schedule starts anew then, since the data equals a backup."""
    restore_error: EncryptedText = ""
    """Why the last restore failed, or why a pending restore has to wait. The next backup or restore clears it."""

    @property
    def volume_name(self) -> str:
        """The name of the volume, which differs from `name` if the record is archived."""
        return self.name.partition("@")[0]

    def find(self, backup_id: str) -> Backup | None:
        """Return the backup with an id."""
        return next((backup for backup in self.backups if backup.id == backup_id), None)

    def find_in_set(self, set_id: str) -> Backup | None:
        """Return this volume's backup within a set of backups that were taken together."""
        return next((backup for backup in self.backups if backup.set_id == set_id), None)

    def owner_of(self, backup: Backup) -> VolumeId:
        """Return the id of the volume that owns a backup: the one it was taken from, or the one restored from that."""
        return self.heirs.get(backup.volume_id, backup.volume_id)

    def backups_of(self, volume: VolumeId) -> list[Backup]:
        """Return a volume's backups that still exist, without those of unrelated volumes that had the same name."""
        return [backup for backup in self.backups if backup.id not in self.missing and self.owner_of(backup) == volume]

    def newest_of(self, volume: VolumeId) -> Backup | None:
        """Return the newest backup of the volume with an id."""
        return next(reversed(self.backups_of(volume)), None)  # backups are listed oldest first

    def last_test_of(self, volume: VolumeId) -> RestoreTest | None:
        """Return the result of the test restore of a volume's newest tested backup.

        A more recent test of an older backup does not count.
        """
        return next((backup.test for backup in reversed(self.backups_of(volume)) if backup.test), None)

    def heirs_after_restore(self, backup: Backup, volume: VolumeId) -> dict[VolumeId, VolumeId]:
        """Return the new value of `heirs` after `backup` was restored into `volume`.

        The volume takes over all backups of the restored backup's owner, and keeps those that it already owns.
        """
        # `heirs` maps the id of the volume that a backup was taken from to its present owner. Backups of `volume`
        # itself need no entry.
        merged_owners = (self.owner_of(backup), volume)
        owners = {other.volume_id: self.owner_of(other) for other in self.backups if other.volume_id != volume}
        return {former_id: volume if owner in merged_owners else owner for former_id, owner in owners.items()}
