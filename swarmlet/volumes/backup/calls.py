"""The names and messages of the backup RPCs."""

from swarmlet.model.backups import BackupPolicy, RepositoryAccess
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.spec import TaskTemplate

GRANT_RPC, RESULT_RPC, REPOSITORY_RPC = "backup.grant", "backup.result", "backup.repository"


class Database(FrozenModel):
    """The service that dumps and loads a volume."""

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
