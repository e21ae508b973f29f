"""What the cluster has learned about a stack, and must not forget when the stack's history is pruned.

It holds digests and no values, and each list keeps its newest `ENTRIES_MAX` entries. The record outlives its stack for
as long as the stack's volumes do, since it is about their data. `workloads.memory` writes and reads it.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.deployments import Risk
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicName

STACK_MEMORIES = "stack-memories/"
MEMORY_LEVEL = 2
"""The feature level that has added the record."""
ENTRIES_MAX = 50

Digests = tuple[EncryptedText, ...]
"""They are encrypted, because the digest of a password can be guessed."""


class ServiceChange(FrozenModel):
    """The parts of one service to which a release gives new values, as digests. The most significant come first."""

    service: PublicName
    program: Digests = ()
    """The image, command and files together, if any is new. It recognizes a service that is added or renamed."""
    image: Digests = ()
    """Each of these names the same image: its digest, its tag, or the commit or sources from which it was built."""
    command: Digests = ()
    files: Digests = ()
    variables: Digests = ()
    settings: Digests = ()
    """Any other keys, if the release changes none of the parts above in any service."""


class RememberedRehearsal(FrozenModel):
    """The verdict of a rehearsal on a release."""

    deployment: int
    at: float
    """When that deployment was created. Numbers start again when a stack is removed."""
    changes: tuple[ServiceChange, ...]
    risks: tuple[Risk, ...] = ()
    is_complete: bool = True
    """False if it met an obstacle. Its findings then count, but it replaces no earlier verdict."""


class UndoneRelease(FrozenModel):
    """A release that someone has undone by a restore, or an update that has regressed."""

    deployment: int
    restore: int
    """The number of the restore's deployment; 0 after a regression."""
    author: PublicName
    changes: tuple[ServiceChange, ...]


class Rotation(FrozenModel):
    """The replacement of a value of one of the stack's own secrets or configs, outside a deploy."""

    secret: PublicName
    at: float
    author: PublicName
    fingerprint: EncryptedText
    """That of the replaced value."""
    new_value: PublicName
    """The id of the value that has replaced it."""
    is_database_password: bool = False
    """Data from before the rotation still has the replaced password, so a restore brings that back too."""


class DatabaseLogin(FrozenModel):
    """A password or user name with which a service was told to initialize the database in a volume."""

    volume: PublicName
    role: PublicName
    """What it is for. Variables that mean the same, such as `X` and `X_FILE`, have one role."""
    fingerprints: Digests
    """Those of the ways to write the value."""


class LoginHolder(FrozenModel):
    """A service to which a deployment has given a new login of a database."""

    service: PublicName
    fields: tuple[PublicName, ...] = ()
    """The fields of its template that have the login. Each is encrypted as a whole, and so cannot be divided."""
    files: tuple[PublicLocation, ...] = ()
    """The targets of the secrets and configs that have it."""
    is_server: bool = False
    has_other_changes: bool = False


class LoginVerdict(StrEnum):
    """What a failed deployment has shown of its new login."""

    UNJUDGED = "unjudged"
    KEPT = "kept"
    """Nothing contradicts the user, who has accepted the risk."""
    REFUSED = "refused"
    SUSPECTED = "suspected"
    """No refusal was recognized, but nothing else explains the failure."""


class LoginChange(FrozenModel):
    """The last deployment that has changed the login of an initialized database."""

    deployment: int
    at: float
    """When it was activated."""
    earlier: tuple[DatabaseLogin, ...] = ()
    holders: tuple[LoginHolder, ...] = ()
    verdict: LoginVerdict = LoginVerdict.UNJUDGED

    @property
    def is_refuted(self) -> bool:
        """Whether the database is taken to have the earlier login."""
        return self.verdict in (LoginVerdict.REFUSED, LoginVerdict.SUSPECTED)


class StackMemory(StoredModel, key=STACK_MEMORIES + "{stack}"):
    """The verdicts and decisions that later deployments of a stack must respect. The oldest come first."""

    stack: StackName
    rehearsals: tuple[RememberedRehearsal, ...] = ()
    undone: tuple[UndoneRelease, ...] = ()
    rotations: tuple[Rotation, ...] = ()
    logins: tuple[DatabaseLogin, ...] = ()
    login_change: LoginChange | None = None
    builds: dict[PublicName, Digests] = Field(default_factory=dict)
    """The hashes of the sources of the built images in the history, by digest."""
