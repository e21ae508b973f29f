"""The backup RPCs and their messages."""

from typing import Literal

from msgspec import Struct

from swarmlet.cluster.transport import EMPTY, Rpc, TrustLevel
from swarmlet.features.backups.core.results import RunResult
from swarmlet.model.backups import BackupPolicy, RepositoryAccess
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import ServiceId
from swarmlet.model.spec import TaskTemplate

Action = Literal["create", "list", "stat", "read", "write", "commit", "delete"]
FileValue = bool | int | bytes | list[dict[str, str | int]] | None


class Database(FrozenModel):
    """The service that dumps and loads a volume."""

    service: ServiceId
    template: TaskTemplate
    """Decrypted, and with the contents of its secrets and configs."""
    target: str
    """Where it mounts the volume."""
    policy: BackupPolicy


class Grant(FrozenModel):
    """The secrets that the leader gives a node for the backup or restore of one volume."""

    access: RepositoryAccess
    """With the password of the volume's own restic repository."""
    database: Database | None = None


class GrantRequest(Struct, frozen=True):
    """A node's request for the secrets of one volume."""

    volume: str


class FileCall(Struct, frozen=True):
    """One operation on the files of a restic repository."""

    action: Action
    repository: str
    path: str
    file: str
    offset: int = 0
    length: int = 0
    content: bytes = b""


class FileResult(Struct, frozen=True):
    """The result of a `FileCall`: a size, contents, a listing, or None if the file does not exist."""

    value: FileValue


# A member may call these only for a volume that it is told to back up or restore.
GRANT_RPC = Rpc("backup.grant", GrantRequest, Grant, TrustLevel.MEMBER, timeout_s=10.0)
RESULT_RPC = Rpc("backup.result", RunResult, EMPTY, TrustLevel.MEMBER, timeout_s=10.0)
REPOSITORY_RPC = Rpc("backup.repository", FileCall, FileResult, TrustLevel.MEMBER, timeout_s=120.0)
