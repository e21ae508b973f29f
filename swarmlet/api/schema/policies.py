"""Security policies, and what running services violate."""

from pydantic import Field

from swarmlet.api.schema import Request, Schema
from swarmlet.model.policy import (
    ENTRIES_MAX,
    EXPRESSION_CHARS_MAX,
    CelRule,
    ImageScope,
    ImageSigner,
    PolicyException,
    PolicyRequirement,
    Remark,
    SecurityLevel,
)

EXCEPTION_S_MAX = 366 * 24 * 3600


class PolicyView(Schema):
    """What holds for a stack, with all that it inherits, or for the cluster."""

    scope: str
    level: SecurityLevel
    registries: list[str] | None
    required: list[PolicyRequirement] | None
    signers: list[ImageSigner]
    rules: list[CelRule]
    exceptions: list[PolicyException]
    notes: list[str]


class PolicySettings(Request):
    """What is null stays as it is, unless `reset` makes it inherit."""

    level: SecurityLevel | None = None
    registries: tuple[ImageScope, ...] | None = Field(default=None, max_length=ENTRIES_MAX)
    required: tuple[PolicyRequirement, ...] | None = Field(default=None, max_length=ENTRIES_MAX)
    reset: bool = False


class CelRuleRequest(Request):
    expression: str = Field(min_length=1, max_length=EXPRESSION_CHARS_MAX)
    message: Remark = ""


class SignerRequest(Request):
    public_key: str = Field(max_length=1_000)
    images: ImageScope | None = None


class ExceptionRequest(Request):
    service: Remark = ""
    owner: Remark = Field(min_length=1)
    reason: Remark = ""
    duration_s: float = Field(gt=0, le=EXCEPTION_S_MAX)


class PolicyFindingView(Schema):
    service: str
    rule: str
    message: str
    allowed: bool
    """By an exception that has not ended."""
    exception: PolicyException | None


class PolicyReport(Schema):
    """What runs and breaks a rule. It runs on."""

    revision: int
    findings: list[PolicyFindingView]
