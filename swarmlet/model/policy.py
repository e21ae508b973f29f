"""Security policies that restrict what services may request. Admins set them; Compose files cannot.

The cluster has one policy, and each stack may have one. A stack's level, registries, requirements, vulnerability
policy and limits override the cluster's when set. Signers and exceptions from both apply.
"""

import math
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.quantities import SIZE_BYTES_MAX
from swarmlet.model.scans import Severity
from swarmlet.model.texts import EncryptedText, Public, PublicKeyMaterial, PublicLocation, PublicName

POLICIES = "policies/"
CLUSTER_SCOPE = "_cluster"
"""No stack can have this name."""
ENTRIES_MAX = 200
"""Maximum length of each list in a policy."""

# The default limits of a stack.
TASKS_MAX = 1_000
STATE_BYTES_MAX = 32 << 20
IMAGE_BYTES_MAX = 100 << 30


Limit = Annotated[int, Field(ge=1, le=SIZE_BYTES_MAX)]
EntryName = Annotated[PublicName, Field(pattern=NAME_PATTERN)]
ImageScope = Annotated[
    PublicLocation, Field(pattern=r"^[a-z0-9][a-z0-9.-]*(:[0-9]{1,5})?(/[a-z0-9._-]+)*$", max_length=255)
]
"""A registry, or a path in one: `registry.example.org/shop`."""
SingleLineText = Annotated[EncryptedText, Field(max_length=300, pattern=r"^[^\x00-\x1f\x7f]*$")]


class SecurityLevel(StrEnum):
    """A level of the Kubernetes Pod Security Standards."""

    PRIVILEGED = "privileged"
    BASELINE = "baseline"
    RESTRICTED = "restricted"


class PolicyRequirement(StrEnum):
    """An optional admission rule that is not part of any security level."""

    DIGEST = "digest"
    NO_LATEST = "no-latest"
    LIMITS = "limits"
    HEALTH_CHECK = "health-check"
    READ_ONLY_ROOT = "read-only-root"


class VulnerabilityAction(StrEnum):
    """What happens when an image has vulnerabilities, or when they are unknown."""

    IGNORE = "ignore"
    """Nothing. Images are scanned only on request."""
    WARN = "warn"
    BLOCK = "block"


class VulnerabilityPolicy(FrozenModel):
    """Which vulnerabilities cause warnings and alerts, or block a deploy."""

    action: VulnerabilityAction = VulnerabilityAction.WARN
    severity: Severity = Severity.HIGH
    """The lowest severity that counts."""
    only_fixable: bool = False


class ImageSigner(FrozenModel):
    """A public key for verifying image signatures."""

    name: EntryName
    public_key: PublicKeyMaterial = Field(max_length=1_000)
    """ECDSA, as PEM."""
    images: ImageScope | None = None
    """The images that require a signature. None means all."""


class PolicyException(FrozenModel):
    """An exemption of a stack or service from one rule."""

    rule: EntryName
    service: Annotated[SingleLineText, Public.NAME] = ""
    """Service name within the stack. Empty means all."""
    owner: SingleLineText = Field(min_length=1)
    reason: SingleLineText = ""
    expires_at: float | None = None
    """Unix time. None for a permanent exception."""

    @property
    def ends_at(self) -> float:
        """The Unix time until which it applies, which may be infinite."""
        return math.inf if self.expires_at is None else self.expires_at


class SecurityPolicy(StoredModel, key=POLICIES + "{scope}"):
    """The admission policy of the cluster or of one stack."""

    scope: PublicName
    """The name of a stack, which need not exist, or `CLUSTER_SCOPE`."""
    # A stack inherits the settings that are None from the cluster's policy (`effective_policy`).
    level: SecurityLevel | None = None
    registries: tuple[ImageScope, ...] | None = None
    """Allowed image sources. Empty allows all."""
    required: tuple[PolicyRequirement, ...] | None = None
    vulnerabilities: VulnerabilityPolicy | None = None
    signers: tuple[ImageSigner, ...] = ()
    exceptions: tuple[PolicyException, ...] = ()
    host_paths: tuple[Annotated[SingleLineText, Public.LOCATION], ...] = ()
    """Normalized host paths that the stack may mount, each with everything below it. They do not expire."""
    tasks_max: Limit | None = None
    state_bytes_max: Limit | None = None
    image_bytes_max: Limit | None = None
    """The limits of each stack in the scope: on its tasks, its objects in the store, and its pushed images."""


def describe_exceeded_limit(stack: str, usage: str, limit: str, option: str) -> str:
    """Return the error for a stack that would exceed a limit, given the option of `policy set` that raises it."""
    command = f"swarmlet policy set --stack {stack}"
    return f"stack '{stack}' {usage}, and its limit is {limit}. An admin can raise it: {command} {option}"
