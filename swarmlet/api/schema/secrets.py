"""Secrets and configs. No answer holds a value in clear, or a digest of one."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.schema import Request, Schema
from swarmlet.model.access import STACK_PATTERNS_MAX, StackPattern

RECIPIENTS_MAX = 16
StackPatterns = Annotated[list[StackPattern], Field(max_length=STACK_PATTERNS_MAX)]


class SealingKeysView(Schema):
    keys: list[str]
    """X25519, in base64."""


class SealedValue(Request):
    text: str = Field(repr=False)
    """The value, encrypted under a key of its own; in base64."""
    keys: dict[str, str] = Field(repr=False)
    """That key, wrapped for each public key; in base64."""


class SecretCreation(Request):
    value: SealedValue | str = Field(repr=False)
    """Sealed, or else in base64: then the voter sees it."""
    stacks: StackPatterns = Field(default_factory=list)
    """Which may mount it."""


class SecretRotation(Request):
    value: SealedValue | str = Field(repr=False)
    signal: int = Field(default=0, ge=0, le=64)
    """Running tasks get the new file and then this signal. 0: a rollout replaces them."""


class SecretGrant(Request):
    stacks: StackPatterns


class RotationReply(Schema):
    revision: int
    changed: bool
    revisions: dict[str, str]
    """What the services that are rolled out are to become."""


class SecretVersionView(Schema):
    version: int
    created_at: float
    is_current: bool
    services: list[str]
    """That mount it. Without any it is kept for a rollback, or for tasks that are being replaced."""
    is_lost: bool = False
    """No node can open its value, as after `cluster restore --without-secrets`."""


class SecretView(Schema):
    name: str
    stacks: list[str]
    versions: list[SecretVersionView]
    """The latest first."""


class RecipientsRequest(Request):
    recipients: list[str] = Field(max_length=RECIPIENTS_MAX, repr=False)


class RecipientsView(Schema):
    recipients: list[str]
    """Public keys of age, which open what is sealed in backups."""
