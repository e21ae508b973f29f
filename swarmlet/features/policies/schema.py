"""Models for security policies and their violations."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RequestModel
from swarmlet.model.policy import (
    ENTRIES_MAX,
    ImageScope,
    ImageSigner,
    Limit,
    PolicyException,
    PolicyRequirement,
    SecurityLevel,
    SingleLineText,
    VulnerabilityPolicy,
)

EXCEPTION_S_MAX = 366 * 24 * 3600


class PolicyView(ApiModel):
    """The effective security policy of the cluster or a stack, including inherited settings."""

    scope: str
    level: SecurityLevel
    registries: list[str] | None
    required: list[PolicyRequirement] | None
    vulnerabilities: VulnerabilityPolicy | None = None
    """Null means the default, which warns."""
    signers: list[ImageSigner]
    exceptions: list[PolicyException]
    host_paths: list[str]
    """The host path prefixes that the stack may mount."""
    tasks_max: int
    state_bytes_max: int
    image_bytes_max: int
    """The limits of each stack in the scope."""
    notes: list[str]


class PolicySettings(RequestModel):
    """A partial policy update. Null fields are unchanged, or with `reset` revert to the inherited value."""

    level: SecurityLevel | None = None
    registries: tuple[ImageScope, ...] | None = Field(default=None, max_length=ENTRIES_MAX)
    required: tuple[PolicyRequirement, ...] | None = Field(default=None, max_length=ENTRIES_MAX)
    vulnerabilities: VulnerabilityPolicy | None = None
    tasks_max: Limit | None = None
    state_bytes_max: Limit | None = None
    image_bytes_max: Limit | None = None
    reset: bool = False


class ImageSignerRequest(RequestModel):
    """A request to trust an image signing key."""

    public_key: str = Field(max_length=1_000)
    images: ImageScope | None = None


class PolicyExceptionRequest(RequestModel):
    """A request for an exemption from a policy rule."""

    service: SingleLineText = ""
    owner: SingleLineText | None = Field(default=None, min_length=1)
    """Default: the caller."""
    reason: SingleLineText = ""
    duration_s: float | None = Field(default=None, gt=0, le=EXCEPTION_S_MAX)
    """Default: the exception is permanent."""


class HostPathRequest(RequestModel):
    """A request to let a stack mount a host path and everything below it."""

    path: SingleLineText = Field(min_length=1)


class PolicyFindingView(ApiModel):
    """One violation of a policy rule by a running service."""

    service: str
    rule: str
    message: str
    allowed: bool
    """True if an unexpired exception permits the violation."""
    exception: PolicyException | None


class PolicyReport(LossReport):
    """The policy violations of running services. These services are not stopped."""

    revision: int
    findings: list[PolicyFindingView]
