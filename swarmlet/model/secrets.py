"""What the store holds sealed: on every node's disk and in every backup, and readable with a data key alone.

Three layers (envelope encryption): the value of a secret or a config is encrypted under a key of its own
(`security.envelope`), that key is sealed under a data key, and the data key is wrapped for each of its holders
(`security.vault`). Private keys of certificates are sealed under the data key directly.
"""

from enum import StrEnum
from fnmatch import fnmatchcase
from typing import NewType

from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored

DATA_KEYS, RECIPIENTS = "data_keys/", "recipients/"
SECRETS, SECRET_VALUES = "secrets/", "secret_values/"
STATE_KEYS = "state_keys/"
OWNER_MARK = ":"
"""What a Compose file brings is called `STACK:NAME`. Names of external secrets have no colon."""
EXTERNAL_NAME = r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,199}"
VALUE_BYTES_MAX = 128 * 1024
"""Of one config or secret: a certificate chain has a tenth of it."""
DataKeyId = NewType("DataKeyId", str)


class DataKey(Stored, key=DATA_KEYS + "{id}"):
    id: DataKeyId
    for_nodes: dict[str, str] = Field(default_factory=dict)
    """By the public key of the voter for which it is encrypted (`PublicKeys.wrapping`); in base64."""
    for_people: dict[str, str] = Field(default_factory=dict)
    """By age recipient: an age file, in base64."""

    @property
    def holders(self) -> set[str]:
        return {*self.for_nodes, *self.for_people}


class BackupRecipients(Stored, key=RECIPIENTS + "backup"):
    """The people who can open what is sealed in a backup, without the cluster."""

    recipients: tuple[str, ...]
    """Public keys of age (`age1…`)."""


class Sealed(Frozen):
    by: DataKeyId
    text: str
    """In base64."""


class StateKey(Stored, key=STATE_KEYS + "{id}"):
    """For templates and the key-value store (`security.state_keys`). It is never deleted."""

    id: str
    secret: Sealed
    first_sealed_by: DataKeyId
    """Once another data key seals it, a former voter may know it."""


class SecretKind(StrEnum):
    """Both are kept and delivered alike; each has names of its own."""

    SECRET = "secret"
    CONFIG = "config"


def secret_id(kind: SecretKind, name: str) -> str:
    return f"{kind}/{name}"


def owner_of(name: str) -> str | None:
    """The stack whose Compose file brought it; None for an external one."""
    stack, mark, _ = name.partition(OWNER_MARK)
    return stack if mark else None


class Secret(Stored, key=SECRETS + "{kind}/{name}"):
    """Whoever begins to use it or changes its values writes it again, so that a removal at the same time fails."""

    kind: SecretKind
    name: str
    stacks: tuple[str, ...] = ()
    """Which may mount an external one: names, in which `*` stands for any text."""
    current: str = ""
    """The id of the value that a deploy mounts."""
    versions: int = 0
    """How many it has had."""

    @property
    def id(self) -> str:
        return secret_id(self.kind, self.name)

    def is_for(self, stack: str) -> bool:
        return stack == owner_of(self.name) or any(fnmatchcase(stack, each) for each in self.stacks)


class SecretValue(Stored, key=SECRET_VALUES + "{id}"):
    """A rotation by rollout makes a new one; a rotation by signal overwrites this one."""

    id: str
    """Random. Templates name it, so their digests say nothing of the value."""
    secret: str
    version: int
    created_at: float
    text: str = Field(repr=False)
    """Encrypted, in base64."""
    value_key: Sealed
    signal: int = 0
    """What tasks are sent that run with an earlier version of it."""
