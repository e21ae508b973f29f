"""Models for secrets and configs. Responses never contain a plaintext value or its digest."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.schema import ApiModel, EncryptedSecretValue, LossReport, RequestModel
from swarmlet.api.schema.stacks import RiskId
from swarmlet.model.access import STACK_PATTERNS_MAX, StackPattern

RECIPIENTS_MAX = 16
StackPatterns = Annotated[list[StackPattern], Field(max_length=STACK_PATTERNS_MAX)]


class EncryptionKeysView(ApiModel):
    """The public keys for which clients encrypt secret values."""

    keys: list[str]
    """X25519 public keys in base64."""


class SecretCreation(RequestModel):
    """A request to create a secret or config."""

    value: EncryptedSecretValue | str = Field(repr=False)
    """The encrypted value, or plaintext in base64, which the voter can see."""
    stacks: StackPatterns = Field(default_factory=list)
    """The stacks that may mount it."""
    is_generated: bool = False
    """The caller has made a random value and keeps no copy. Deleting or replacing it then needs `force`."""


class SecretRotation(RequestModel):
    """A request to replace the value of a secret or config."""

    value: EncryptedSecretValue | str = Field(repr=False)
    signal: int = Field(default=0, ge=0, le=64)
    """The signal that running tasks receive after the file is updated. With 0, a rollout replaces them."""
    accepted_risks: list[RiskId] = Field(default_factory=list, max_length=1_000)
    """The password of an initialized database is refused without `changes-password:SERVICE`."""


class SecretGrant(RequestModel):
    """The stacks that may mount a secret or config."""

    stacks: StackPatterns


class SecretRotationReply(LossReport):
    """The result of rotating a secret or config."""

    revision: int
    changed: bool
    revisions: dict[str, str]
    """The new revision of each service that is rolled out."""


class SecretVersionView(ApiModel):
    """One version of a secret or config, without its value."""

    version: int
    created_at: float
    is_current: bool
    services: list[str]
    """The services that mount it. An unused version is kept for rollbacks and for tasks being replaced."""
    is_lost: bool = False
    """True if no node can decrypt the value, for example after `cluster restore --without-secrets`."""


class SecretView(ApiModel):
    """A secret or config and its versions, without their values."""

    name: str
    stacks: list[str]
    versions: list[SecretVersionView]
    """The versions, newest first."""

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


class BackupRecipientsRequest(RequestModel):
    """A request to set the age public keys that can decrypt backups."""

    recipients: list[str] = Field(max_length=RECIPIENTS_MAX, repr=False)


class BackupRecipientsView(ApiModel):
    """The recipients that can decrypt the secrets in backups."""

    recipients: list[str]
    """The recipients' age public keys."""
