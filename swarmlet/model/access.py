"""Who may do what through the API: roles, their rights, and the credentials that the cluster has issued.

Rules (role-based access control, as in Kubernetes and Nomad):
- Nothing is allowed unless a grant allows it. Grants only add up.
- A grant holds for the whole cluster, or for the stacks whose names match its patterns. A grant for stacks, even for
  `*`, allows nothing that belongs to no stack: nodes, keys, backups, credentials.
- Each role has the rights of the one before it. Only admins have `exec` and `read-secrets` without being given them.
"""

from collections.abc import Mapping
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Annotated

from msgspec import Struct
from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored

CREDENTIALS = "credentials/"
STACK_PATTERNS_MAX = 32
StackPattern = Annotated[str, Field(pattern=r"^[a-z0-9_*-]{1,63}$")]


class Right(StrEnum):
    READ = "read"
    """States, events and logs."""
    INSPECT = "inspect"
    """Declared values, such as the environment."""
    DEPLOY = "deploy"
    OPERATE = "operate"
    ADMINISTER = "administer"
    EXEC = "exec"
    READ_SECRETS = "read-secrets"


class AccessRole(StrEnum):
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    ADMIN = "admin"


RIGHTS: Mapping[AccessRole, frozenset[Right]] = {
    AccessRole.VIEWER: frozenset({Right.READ}),
    AccessRole.DEPLOYER: frozenset({Right.READ, Right.INSPECT, Right.DEPLOY}),
    AccessRole.OPERATOR: frozenset({Right.READ, Right.INSPECT, Right.DEPLOY, Right.OPERATE}),
    AccessRole.ADMIN: frozenset(Right),
}


class AccessGrant(Frozen):
    role: AccessRole
    stacks: tuple[StackPattern, ...] = Field(default=(), max_length=STACK_PATTERNS_MAX)
    """Names, in which `*` stands for any text. Empty: the whole cluster."""
    rights: tuple[Right, ...] = Field(default=(), max_length=len(Right))
    """Besides those of the role."""

    def has(self, right: Right) -> bool:
        return right in RIGHTS[self.role] or right in self.rights

    def covers(self, stack: str | None) -> bool:
        return not self.stacks or (stack is not None and any(fnmatchcase(stack, each) for each in self.stacks))

    def __str__(self) -> str:
        more = f" with {', '.join(self.rights)}" if self.rights else ""
        return f"{self.role} of {', '.join(self.stacks) or 'the cluster'}{more}"


class Principal(Struct, frozen=True):
    """An authenticated person or program."""

    name: str
    """With the way it authenticated: `unix:0`, `token-file`, `token:ci`, `certificate:ada`."""
    grants: tuple[AccessGrant, ...]
    expires_at: float | None = None

    def may(self, right: Right, stack: str | None = None) -> bool:
        """Without a stack: in the whole cluster."""
        return any(each.has(right) and each.covers(stack) for each in self.grants)

    def may_anywhere(self, right: Right) -> bool:
        return any(each.has(right) for each in self.grants)

    def sees(self, name: str) -> bool:
        """A stack by its name, or a service by its id."""
        return self.may(Right.READ, name.partition(".")[0])


class CredentialKind(StrEnum):
    TOKEN = "token"
    CERTIFICATE = "certificate"


class Credential(Stored, key=CREDENTIALS + "{name}"):
    """It is valid only while this object exists: revoking deletes it."""

    name: str
    kind: CredentialKind
    digest: str
    """SHA-256 of the token, or of the certificate in DER, in hexadecimal."""
    grant: AccessGrant
    created_by: str
    created_at: float
    expires_at: float
    root: str = ""
    """In PEM: the root that the token pins, or that signed the certificate. It is kept here beyond its rotation."""

    @property
    def principal(self) -> Principal:
        return Principal(f"{self.kind}:{self.name}", (self.grant,), self.expires_at)
