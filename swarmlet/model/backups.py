"""Volume backups: their policy, the repositories that hold them, and the record of each volume's backups.

Invariants:
- The unit of a backup is the set: one `Backup` for each volume of a placement group, all from one instant. A set is
  recorded only after restic has stored all of it, and is restored and deleted as a whole.
- A volume has at most one run at a time, and none while the leader prunes, so one node writes to its restic repository.
- The record outlives its volume, so that a deleted volume can be restored. If another stack's volume takes the name,
  the record is archived as `VOLUME@STACK`.
"""

from enum import StrEnum
from typing import Self

from pydantic import Field, model_validator

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName, VolumeId
from swarmlet.model.secrets import Ciphertext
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
NODES_URL = "nodes"
"""The URL of a repository that is stored on the cluster's own nodes."""
REPOSITORIES_DIR = "_backups"
"""Where a node stores such repositories, within its volumes directory. No volume can have this id."""
BACKUP_SNAPSHOT_PREFIX = "for-backup-"
"""Nodes delete a volume snapshot with this prefix as soon as no run reads it."""
REPOSITORY_NAME_PATTERN = r"^[a-z0-9][a-z0-9_-]{0,62}$"
REPOSITORY_URL_PATTERN = (
    rf"^({NODES_URL}|(/\w[\w.~-]*)+"
    r"|s3:(https?://)?[\w.:\[\]-]+(/[\w.~-]+)+|sftp://\w[\w.-]*@[\w\[][\w.:\[\]-]*/(/?[\w.~-]+)+)$"
)
KEPT_MAX = 100
"""Backups per retention rule."""
BACKUPS_MAX = 500
"""Backups in one volume's record."""
ERROR_CHARACTERS_MAX = 600
HOOK_CHARACTERS_MAX = 4096
ENCRYPTED_HOOK_CHARACTERS_MAX = 6 * HOOK_CHARACTERS_MAX
"""A character has up to four bytes, and base64 adds a third."""
EXCLUSIONS_MAX = 32
EXCLUSION_PATTERN = r"^(?!.*\*\*|(.*/)?\.\.?(/|$))/?[^/?\[\\$\n]{1,128}(/[^/?\[\\$\n]{1,128}){0,7}$"


class BackupMethod(StrEnum):
    """How a consistent copy of a volume is obtained."""

    AUTO = "auto"
    """A dump for a well-known database on one local volume, if that covers all its files. Otherwise `files`."""
    FILES = "files"
    POSTGRES = "postgres"
    MYSQL = "mysql"
    HOOK = "hook"

    @property
    def is_dump(self) -> bool:
        """Whether the backup is the output of a command, rather than the volume's files."""
        return self not in (BackupMethod.AUTO, BackupMethod.FILES)


class RestoreTestMode(StrEnum):
    """How far a test restore goes."""

    START = "start"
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
    time_zone: PublicSetting = "UTC"
    repository: PublicName = DEFAULT_REPOSITORY
    method: BackupMethod = BackupMethod.AUTO
    service: PublicName = ""
    """The service in whose container a dump runs. Empty chooses one that writes to the volume."""
    dump: EncryptedSpecText = Field(default="", max_length=ENCRYPTED_HOOK_CHARACTERS_MAX)
    load: EncryptedSpecText = Field(default="", max_length=ENCRYPTED_HOOK_CHARACTERS_MAX)
    exclusions: tuple[PublicLocation, ...] = Field(default=(), max_length=EXCLUSIONS_MAX)
    keep: Retention = Retention()
    test: RestoreTestMode = RestoreTestMode.START
    test_interval_s: float = Field(default=7 * 86_400.0, ge=0)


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
    url_on_nodes: PublicLocation = ""
    """Its last URL that was on the nodes. Backups stay there when it moves to a server."""
    is_password_exported: bool = False
    """An administrator has supplied or read the password, so it may exist outside the cluster."""
    is_read_only: bool = False
    """Another cluster has written to it and may still do so. This one only restores from it, until it takes over."""
    state_outdated_at: float = 0.0
    """Since when it has volume backups that its newest copy of the cluster state does not list; 0 if it has none."""
    state_saved_at: float = 0.0
    state_failed_at: float = 0.0
    state_error: EncryptedText = ""

    @property
    def is_on_nodes(self) -> bool:
        """Whether its files are on the disks of nodes: on other nodes than the data, or in a directory beside it."""
        return self.url == NODES_URL or self.url.startswith("/")


class Manifest(FrozenModel):
    """A summary of a backup's content, which is taken from the source without restic."""

    digest: PublicKeyMaterial = Field(max_length=64)
    file_count: int = Field(ge=0, lt=2**63)
    size_bytes: int = Field(ge=0, lt=2**63)
    is_sparse: bool = False


class RestoreTest(FrozenModel):
    """The result of a test restore."""

    backup: PublicName = Field(max_length=64)
    finished_at: float
    error: EncryptedText = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    has_started_services: bool = False
    """Otherwise the data was only restored and compared."""


class Backup(FrozenModel):
    """One complete backup of a volume."""

    id: PublicName = Field(pattern=r"^[0-9a-f]{8}$")
    """The short id of its restic snapshot."""
    set_id: PublicName = Field(max_length=16)
    set_size: int = Field(default=1, ge=1, le=10_000)
    created_at: float = Field(ge=0, lt=2**34)
    method: BackupMethod
    manifest: Manifest
    volume_id: VolumeId = Field(max_length=128)
    """Retention never deletes the backups of an unrelated volume with the same name."""
    repository: PublicName
    node: NodeId = NO_NODE
    """The node that stores it, if the repository is on the cluster's nodes."""
    is_on_volumes_disk: bool = False
    """It is on the file system that also holds that node's volumes."""
    pause_s: float = Field(default=0.0, ge=0, lt=2**34)
    """For how long the services were frozen."""
    warning: EncryptedText = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    """Why it may not have the services' data, although it was stored."""
    test: RestoreTest | None = None

    @property
    def doubt(self) -> str:
        """Why it may not restore the services; empty if nothing is known against it."""
        if self.warning:
            return self.warning
        return f"its test restore failed: {self.test.error}" if self.test and self.test.error else ""

    @property
    def size_bytes(self) -> int:
        """The size before deduplication and compression."""
        return self.manifest.size_bytes


class BackupRequest(FrozenModel):
    """A request for a backup outside the schedule."""

    repository: PublicName = ""
    is_tested: bool = False
    avoids_dump: bool = False
    """It replaces an automatic dump that has failed."""


class BackupRun(FrozenModel):
    """One volume's part of a backup in progress. The parts of a set have the same id."""

    id: PublicName
    started_at: float
    volume_id: VolumeId
    epoch: int
    node: NodeId
    """The volume's primary, which does the work."""
    repository: PublicName
    repository_node: NodeId = NO_NODE
    method: BackupMethod
    is_automatic: bool = False
    """The user has not chosen the method, so a dump must prove that it covers all files."""
    service: ServiceId = ServiceId("")
    """The service in whose container the dump runs."""
    operation: PublicName = ""
    """The snapshot operation that the run still waits for."""
    is_tested: bool = False
    is_requested: bool = False
    """A user has asked for it, and thereby confirms a size that was reported as suspect."""

    @property
    def snapshot(self) -> str:
        """The name of the volume snapshot that the run reads."""
        return BACKUP_SNAPSHOT_PREFIX + self.id


class RestoreTestStep(StrEnum):
    """The steps of a test restore, in order."""

    PENDING = "pending"
    RESTORING = "restoring"
    STARTING = "starting"
    ENDED = "ended"
    """The result is recorded, and the copy is being removed."""


class RestoreTestRun(StoredModel, key=RESTORE_TESTS + "{name}"):
    """A test restore in progress. It owns an isolated copy of a stack, and outlives it."""

    name: StackName
    """The name of the copy."""
    stack: StackName
    set_id: PublicName
    mode: RestoreTestMode
    step: RestoreTestStep = RestoreTestStep.PENDING
    step_since: float
    services: tuple[ServiceId, ...] = ()
    """The services of the copy that must become healthy."""


class VolumeBackups(StoredModel, key=VOLUME_BACKUPS + "{name}"):
    """A volume's backups, and the outcome of the last attempt."""

    name: PublicName
    stack: StackName
    created_at: float
    backups: tuple[Backup, ...] = ()
    """Oldest first. The one that was stored last is at the end, even if a wrong clock has dated others after it."""
    heirs: dict[VolumeId, VolumeId] = Field(default_factory=dict)
    """For an earlier volume of this name, the volume that was restored from its backups and now owns them."""
    request: BackupRequest | None = None
    run: BackupRun | None = None
    scheduled_at: float = 0.0
    """When the last scheduled backup was first attempted."""
    retries_left: int = 0
    finished_at: float = 0.0
    error: EncryptedText = ""
    """Why the last attempt failed."""
    dump_error: EncryptedText = ""
    """Why the last automatic dump was replaced by a backup of the files."""
    unusable_dumps_of: VolumeId = VolumeId("")
    """An automatic dump of this volume has failed its test, so its files are backed up for as long as that works."""
    missing: tuple[PublicName, ...] = ()
    """The backups that their repository no longer had when it was last checked."""
    check_error: EncryptedText = ""
    """Why that check failed."""
    discarded: tuple[Backup, ...] = ()
    """Expired and removed backups that the leader has yet to delete from their repositories."""
    is_pruning: bool = False
    prune_error: EncryptedText = ""
    pending_restore: PublicName = ""
    """The backup that the leader restores as soon as it can, after a stack or the cluster was restored."""
    pending_epoch: int = 0
    """The volume's epoch when that restore was requested. It must not replace data that has arrived since."""
    restore_operation: PublicName = ""
    restored_at: float = 0.0
    """When the last restore succeeded. The schedule starts anew then, since the data equals a backup."""
    restore_error: EncryptedText = ""
    """Why the last restore failed or a pending one waits. The next backup or restore clears it."""

    @property
    def volume_name(self) -> str:
        """The name of the volume, which differs from `name` if the record is archived."""
        return self.name.partition("@")[0]

    def find(self, backup_id: str) -> Backup | None:
        """Return the backup with an id."""
        return next((backup for backup in self.backups if backup.id == backup_id), None)

    def find_in_set(self, set_id: str) -> Backup | None:
        """Return this volume's part of a set."""
        return next((backup for backup in self.backups if backup.set_id == set_id), None)

    def owner_of(self, backup: Backup) -> VolumeId:
        """Return the id of the volume whose history a backup is part of."""
        return self.heirs.get(backup.volume_id, backup.volume_id)

    def backups_of(self, volume: VolumeId) -> list[Backup]:
        """Return the backups that the volume with an id still has, ignoring unrelated volumes of the same name."""
        return [backup for backup in self.backups if backup.id not in self.missing and self.owner_of(backup) == volume]

    def newest_of(self, volume: VolumeId) -> Backup | None:
        """Return the newest backup of the volume with an id."""
        return next(reversed(self.backups_of(volume)), None)

    def last_test_of(self, volume: VolumeId) -> RestoreTest | None:
        """Return the result for the newest tested backup of a volume. A later test of an older one does not count."""
        return next((backup.test for backup in reversed(self.backups_of(volume)) if backup.test), None)

    def latest_for(self, volume: VolumeId | None) -> Backup | None:
        """Return the backup that `latest` means: the volume's newest, else the newest of a removed volume."""
        newest = self.newest_of(volume) if volume else None
        return newest or next(reversed(self.backups), None)

    def heirs_after_restore(self, backup: Backup, volume: VolumeId) -> dict[VolumeId, VolumeId]:
        """Return `heirs` after a backup was restored into a volume, which thereby continues that backup's history."""
        inherited = (self.owner_of(backup), volume)
        owners = {backup.volume_id: self.owner_of(backup) for backup in self.backups if backup.volume_id != volume}
        return {former: volume if owner in inherited else owner for former, owner in owners.items()}
