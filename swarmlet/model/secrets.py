"""Encrypted objects in the store. They are on every node's disk and in every backup, and need a data key to read.

Envelope encryption has three layers: a secret or config value is encrypted with its own key, that key is encrypted with
a data key, and the data key is wrapped for each of its holders. Certificate private keys are encrypted directly with
the data key.
"""

from enum import StrEnum
from fnmatch import fnmatchcase
from typing import NewType

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.texts import CiphertextBase64, PublicKeyMaterial, PublicLocation, PublicName

DATA_KEYS = "data_keys/"
RECIPIENTS = "recipients/"
SECRETS = "secrets/"
SECRET_VALUES = "secret_values/"
STATE_KEYS = "state_keys/"
OWNER_SEPARATOR = ":"
"""Secrets from a Compose file are named `STACK:NAME`. External secret names have no colon."""
EXTERNAL_NAME_PATTERN = r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,199}"
VALUE_BYTES_MAX = 128 * 1024
"""Maximum size of a config or secret; about ten times a certificate chain."""
DataKeyId = NewType("DataKeyId", str)


class DataKey(StoredModel, key=DATA_KEYS + "{id}"):
    """A cluster data encryption key, wrapped separately for each voter and backup recipient."""

    id: DataKeyId
    for_nodes: dict[PublicKeyMaterial, CiphertextBase64] = Field(default_factory=dict)
    """Wrapped keys in base64, by the voter's public key (`PublicKeys.wrapping`)."""
    for_recipients: dict[PublicKeyMaterial, CiphertextBase64] = Field(default_factory=dict)
    """By age recipient: an age file, in base64."""

    @property
    def holders(self) -> set[str]:
        """The public keys of all voters and backup recipients that can unwrap the key."""
        return {*self.for_nodes, *self.for_recipients}


class BackupRecipients(StoredModel, key=RECIPIENTS + "backup"):
    """The age recipients who can decrypt a backup's secrets without the cluster."""

    recipients: tuple[PublicKeyMaterial, ...]
    """Public keys of age (`age1…`)."""


class Ciphertext(FrozenModel):
    """A ciphertext and the ID of the data key that encrypted it."""

    by: DataKeyId
    text: CiphertextBase64
    """In base64."""


class StateKey(StoredModel, key=STATE_KEYS + "{id}"):
    """An encryption key for task templates. It is never deleted."""

    id: PublicName
    secret: Ciphertext
    first_encrypted_by: DataKeyId
    """The data key that first encrypted this key.

    State keys are re-encrypted when a voter leaves. So if `secret.by` differs, a former voter may know this state key.
    """


class SecretKind(StrEnum):
    """Secret or config. Both are stored and delivered the same way, in separate namespaces."""

    SECRET = "secret"
    CONFIG = "config"

    def format_command(self, verb: str) -> str:
        """Return the command that applies a verb such as `ls` to this kind."""
        if self is SecretKind.CONFIG:
            return f"swarmlet secret {verb} --config"
        return f"swarmlet secret {verb}"


def secret_id(kind: SecretKind, name: str) -> str:
    """Build the `KIND/NAME` ID of a secret or config."""
    return f"{kind}/{name}"


def secret_owner_stack(name: str) -> str | None:
    """Return the stack whose Compose file defines a secret, or None for an external secret."""
    stack, separator, _ = name.partition(OWNER_SEPARATOR)
    return stack if separator else None


class Secret(StoredModel, key=SECRETS + "{kind}/{name}"):
    """Metadata of a secret or config.

    Every transaction that starts using it or changes its values rewrites it, so that a concurrent removal conflicts.
    """

    kind: SecretKind
    name: PublicName
    stacks: tuple[PublicName, ...] = ()
    """Stacks that may mount an external secret; `*` matches any text."""
    current: PublicName = ""
    """The id of the value that a deploy mounts."""
    versions: int = 0
    """Number of versions created so far."""
    is_supplied: bool = False
    """Its first value is known to have come from outside the cluster. Otherwise it may have been generated."""

    @property
    def id(self) -> str:
        """The secret's ID, `KIND/NAME`."""
        return secret_id(self.kind, self.name)

    def is_mountable_by(self, stack: str) -> bool:
        """Return whether a stack may mount this secret."""
        return stack == secret_owner_stack(self.name) or any(fnmatchcase(stack, pattern) for pattern in self.stacks)


class StoredBundle(FrozenModel):
    """Where the registry has the files of a relative path (`model.bundles`)."""

    repository: PublicLocation
    manifest: PublicName
    file_count: int


class SecretValue(StoredModel, key=SECRET_VALUES + "{id}"):
    """An encrypted value of a secret. Rotation by rollout creates a new object; rotation by signal overwrites it."""

    id: PublicName
    """Random, so that the digests of templates that refer to it reveal nothing about the value."""
    secret: PublicName
    version: int
    created_at: float
    text: CiphertextBase64 = Field(repr=False)
    """Encrypted, in base64."""
    value_key: Ciphertext
    signal: int = 0
    """The signal sent to tasks that are running with an earlier version."""
    bundle: StoredBundle | None = None
    """Set if the value is the index of a bundle."""
