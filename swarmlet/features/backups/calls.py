"""The backup RPCs and their messages."""

from typing import Literal

from msgspec import Struct

from swarmlet.cluster.transport import EMPTY, Rpc, TrustLevel
from swarmlet.features.backups.core.results import RunResult
from swarmlet.features.backups.core.space import NodeSpace
from swarmlet.model.backups import BackupPolicy, RepositoryAccess
from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.spec import TaskTemplate

Action = Literal["create", "list", "stat", "read", "write", "commit", "delete"]
FileValue = bool | int | bytes | list[dict[str, str | int]] | None


class Database(FrozenModel):
    """The database service whose container dumps a volume for a backup, and loads the dump for a restore."""

    service: ServiceId
    template: TaskTemplate
    """The service's task template, decrypted and with the contents of its secrets and configs."""
    target: str
    """The path at which the service mounts the volume."""
    policy: BackupPolicy


class Grant(FrozenModel):
    """The secrets that the leader gives a node for the backup or restore of one volume."""

    access: RepositoryAccess
    """The repository's credentials, with the password of only this volume's restic repository."""
    database: Database | None = None
    """Set if the backup is a database dump, and None if it is a copy of the volume's files."""


class ConversionGrant(FrozenModel):
    """The two releases of a database service, which the leader gives the node that converts its data."""

    conversion: DatabaseConversion
    old: Database
    new: Database


class GrantRequest(Struct, frozen=True):
    """A node's request for the secrets of one volume."""

    volume: str


class PasswordRequest(Struct, frozen=True):
    """A node's request for the password of a volume's restic repository that has rejected the granted one."""

    volume: str
    node: NodeId
    """The node that stores the repository, unless it is remote."""


class FileCall(Struct, frozen=True):
    """One operation on the files of a restic repository."""

    action: Action
    repository: str
    """The name of the backup repository, such as `default`."""
    path: str
    """The restic repository within it: `cluster` or `volumes/STACK/VOLUME`."""
    file: str
    """The file or directory within the restic repository, such as `config`, `data/ID` or `locks/`."""
    offset: int = 0
    length: int = 0
    content: bytes = b""


class FileResult(Struct, frozen=True):
    """The result of a `FileCall`: a size, contents, a listing, or None if the file does not exist."""

    value: FileValue


class SpaceRequest(Struct, frozen=True):
    """The leader's request to measure a repository on a node's disk."""

    repository: str


SPACE_RPC = Rpc("backup.space", SpaceRequest, NodeSpace, TrustLevel.VOTER, timeout_s=10.0)
# Any cluster member may make these calls, but only for a volume that it is assigned to back up, restore or convert.
GRANT_RPC = Rpc("backup.grant", GrantRequest, Grant, TrustLevel.MEMBER, timeout_s=10.0)
PASSWORD_RPC = Rpc("backup.password", PasswordRequest, RepositoryAccess, TrustLevel.MEMBER, timeout_s=120.0)
CONVERSION_RPC = Rpc("backup.conversion", GrantRequest, ConversionGrant, TrustLevel.MEMBER, timeout_s=60.0)
RESULT_RPC = Rpc("backup.result", RunResult, EMPTY, TrustLevel.MEMBER, timeout_s=10.0)
REPOSITORY_RPC = Rpc("backup.repository", FileCall, FileResult, TrustLevel.MEMBER, timeout_s=120.0)
