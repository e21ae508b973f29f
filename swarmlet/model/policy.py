"""Security policies: what services may ask for. Admins set them; a stack's own file has no say.

The cluster has one policy and each stack may have one. A stack's level, registries and requirements replace the
cluster's where it sets them. Signers, CEL rules and exceptions of both count.

Decision record 0179.
"""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored
from swarmlet.model.ids import NAME_PATTERN

POLICIES = "policies/"
CLUSTER_SCOPE = "_cluster"
"""No stack can have this name."""
ENTRIES_MAX = 200
"""Of each list in one policy."""
EXPRESSION_CHARS_MAX = 2_000

EntryName = Annotated[str, Field(pattern=NAME_PATTERN)]
ImageScope = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9.-]*(:[0-9]{1,5})?(/[a-z0-9._-]+)*$", max_length=255)]
"""A registry, or a path in one: `registry.example.org/shop`."""
Remark = Annotated[str, Field(max_length=300, pattern=r"^[^\x00-\x1f\x7f]*$")]


class SecurityLevel(StrEnum):
    """Kubernetes' Pod Security Standards."""

    PRIVILEGED = "privileged"
    BASELINE = "baseline"
    RESTRICTED = "restricted"


class PolicyRequirement(StrEnum):
    """Rules that no level has."""

    DIGEST = "digest"
    NO_LATEST = "no-latest"
    LIMITS = "limits"
    HEALTH_CHECK = "health-check"
    READ_ONLY_ROOT = "read-only-root"


class CelRule(Frozen):
    name: EntryName
    expression: str = Field(min_length=1, max_length=EXPRESSION_CHARS_MAX)
    """True for a service that is allowed."""
    message: Remark = ""
    """What to write instead."""


class ImageSigner(Frozen):
    name: EntryName
    public_key: str = Field(max_length=1_000)
    """ECDSA, as PEM."""
    images: ImageScope | None = None
    """The images that need a signature; None: all."""


class PolicyException(Frozen):
    """One rule does not apply to a stack, or to one of its services, for a time."""

    rule: EntryName
    service: Remark = ""
    """Its name in the stack; empty: all."""
    owner: Remark = Field(min_length=1)
    reason: Remark = ""
    ends_at: float
    """Wall time."""


class SecurityPolicy(Stored, key=POLICIES + "{scope}"):
    scope: str
    """The name of a stack, which need not exist, or `CLUSTER_SCOPE`."""
    level: SecurityLevel | None = None
    registries: tuple[ImageScope, ...] | None = None
    """Where images may come from; empty: anywhere."""
    required: tuple[PolicyRequirement, ...] | None = None
    signers: tuple[ImageSigner, ...] = ()
    rules: tuple[CelRule, ...] = ()
    exceptions: tuple[PolicyException, ...] = ()
