"""Role-based access control (RBAC) for the API: roles, permissions and issued credentials.

The rules follow Kubernetes and Nomad:
- Everything is denied unless a grant allows it. Grants are additive.
- A grant applies to the whole cluster or to the stacks that match its patterns. A stack-scoped grant, even for `*`,
  gives no access to cluster-level resources: nodes, keys, backups, credentials.
- Each role includes the permissions of the previous one. Only admins have `exec`, `read-secrets` and `build`
  by default, and `build` only if they are admins of the whole cluster.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Annotated

from msgspec import Struct
from pydantic import Field

from swarmlet.model.clone_purposes import (
    ClonePurpose,
    find_governing_stack,
    find_reserved_purpose,
)
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.texts import PublicKeyMaterial, PublicName

CREDENTIALS = "credentials/"
STACK_PATTERNS_MAX = 32
StackPattern = Annotated[PublicName, Field(pattern=r"^[a-z0-9_*-]{1,63}$")]


class Permission(StrEnum):
    """An API permission."""

    READ = "read"
    """Read status, events and logs."""
    INSPECT = "inspect"
    """Read declared values, such as environment variables."""
    DEPLOY = "deploy"
    OPERATE = "operate"
    ADMINISTER = "administer"
    EXEC = "exec"
    READ_SECRETS = "read-secrets"
    BUILD = "build"
    """Build images on a node. A build can become root there."""


class AccessRole(StrEnum):
    """A built-in RBAC role."""

    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    ADMIN = "admin"


ROLE_PERMISSIONS: Mapping[AccessRole, frozenset[Permission]] = {
    AccessRole.VIEWER: frozenset({Permission.READ}),
    AccessRole.DEPLOYER: frozenset({Permission.READ, Permission.INSPECT, Permission.DEPLOY}),
    AccessRole.OPERATOR: frozenset({Permission.READ, Permission.INSPECT, Permission.DEPLOY, Permission.OPERATE}),
    AccessRole.ADMIN: frozenset(Permission),
}


class AccessGrant(FrozenModel):
    """A role and optional extra permissions, scoped to the cluster or to some stacks."""

    role: AccessRole
    stacks: tuple[StackPattern, ...] = Field(default=(), max_length=STACK_PATTERNS_MAX)
    """Stack names; `*` matches any text. Empty means the whole cluster."""
    permissions: tuple[Permission, ...] = Field(default=(), max_length=len(Permission))
    """Permissions in addition to those of the role."""

    def has_permission(self, permission: Permission) -> bool:
        """Return whether the grant includes a permission, regardless of scope."""
        if permission in self.permissions:
            return True
        # An image build can become root on a voter node, and so escape a grant's limit to some stacks. A stack-scoped
        # grant therefore has this permission only if it lists it explicitly.
        if permission is Permission.BUILD and self.stacks:
            return False
        return permission in ROLE_PERMISSIONS[self.role]

    def covers_stack(self, stack: str | None) -> bool:
        """Return whether the grant applies to a stack, or to the whole cluster if `stack` is None."""
        is_cluster_wide = not self.stacks
        # The temporary stack in which a backup is tested needs a cluster-wide grant. Its name could match a pattern
        # that the original stack's name does not, and so expose that stack's data.
        if stack is None or find_reserved_purpose(stack) is ClonePurpose.BACKUP_TEST:
            return is_cluster_wide
        return is_cluster_wide or any(fnmatchcase(find_governing_stack(stack), pattern) for pattern in self.stacks)

    def __str__(self) -> str:
        permissions_note = f" with {', '.join(self.permissions)}" if self.permissions else ""
        return f"{self.role} of {', '.join(self.stacks) or 'the cluster'}{permissions_note}"


class WithheldStack(Struct, frozen=True):
    """A clone whose sanitizer, the command that removes personal data from it, has not succeeded yet.

    The clone still holds its parent's data, so access to it also needs a grant for the parent.
    """

    parent: str | None
    """The parent stack. None if it has been removed, in which case only cluster-wide grants give access."""


def withhold_every_stack(_stack: str) -> WithheldStack:
    """Treat a stack as an unsanitized clone without a parent, to which only cluster-wide grants give access."""
    return WithheldStack(parent=None)


def withhold_no_stack(_stack: str) -> None:
    """Skip the check for unsanitized clones. Never use this for a principal that stands for a user."""


class Principal(Struct, frozen=True):
    """An authenticated user or program."""

    name: str
    """Prefixed with the authentication method: `unix:root`, `token-file`, `token:ci`, `certificate:ada`.

    A name in parentheses, as in `unix:root (ada)`, is only the client's claim.
    """
    grants: tuple[AccessGrant, ...]
    expires_at: float | None = None
    credential: str = ""
    """The name of the issued credential that authenticates it, if any."""
    # Optional: a credential does not know the cluster's clones, so its grants for stacks give no access by default.
    find_withheld: Callable[[str], WithheldStack | None] = withhold_every_stack
    """Returns a `WithheldStack` if the named stack is an unsanitized clone, and otherwise None.

    For a request or a deployment, `withhold_unsanitized_clones` supplies a function that reads the live state, because
    a stack can be cloned while a long request is in progress.
    """
    missing_roles_reason: str = ""
    """Why an OIDC user has no role, or may lack some. It is shown when a request is denied."""

    def has_permission(self, permission: Permission, stack: str | None = None) -> bool:
        """Return whether the principal has a permission on a stack, or cluster-wide if `stack` is None."""
        if not self._is_granted(permission, stack):
            return False
        withheld = self.find_withheld(stack) if stack else None
        if withheld is None:
            return True
        # The clone still has its parent's data, so the principal needs the same permission on the parent. `exec` on the
        # parent suffices too: it reveals that data anyway, and it is the permission that cloning requires.
        return self._is_granted(permission, withheld.parent) or self._is_granted(Permission.EXEC, withheld.parent)

    def is_withheld(self, permission: Permission, stack: str) -> bool:
        """Return whether the principal is granted a permission on a clone, but must wait until it is sanitized."""
        return self._is_granted(permission, stack) and not self.has_permission(permission, stack)

    def has_permission_in_any_scope(self, permission: Permission) -> bool:
        """Return whether the principal has a permission in at least one scope."""
        return any(grant.has_permission(permission) for grant in self.grants)

    def can_read(self, name: str) -> bool:
        """Return whether the principal may read the stack or service with this name or ID."""
        stack, _, _ = name.partition(".")  # a service's ID is STACK.SERVICE
        return self.has_permission(Permission.READ, stack)

    def _is_granted(self, permission: Permission, stack: str | None) -> bool:
        """Return whether any grant gives the permission on the stack, ignoring the rule for unsanitized clones."""
        return any(grant.has_permission(permission) and grant.covers_stack(stack) for grant in self.grants)


def normalize_author(name: str) -> str:
    """Return a stored principal's name as it is spelled today. Records before version 8 name root by its uid."""
    return "unix:root" if name == "unix:0" else name


def strip_claim(name: str) -> str:
    """Return the authenticated part of a principal's name. Compare that wherever another name would allow more."""
    return normalize_author(name).partition(" (")[0] if name.startswith("unix:") else name


class CredentialKind(StrEnum):
    """The type of an API credential."""

    TOKEN = "token"
    CERTIFICATE = "certificate"


class Credential(StoredModel, key=CREDENTIALS + "{name}"):
    """An issued API token or client certificate. Deleting this object revokes it."""

    name: PublicName
    kind: CredentialKind
    digest: PublicKeyMaterial
    """SHA-256 of the token, or of the certificate in DER, in hexadecimal."""
    grant: AccessGrant
    created_by: PublicName
    created_at: float
    expires_at: float
    root: PublicKeyMaterial = ""
    """PEM of the root CA that the token pins or that signed the certificate. It is kept after a CA rotation."""
    acts_as: PublicName = ""
    """The principal's name, for a credential that the cluster has issued to itself."""

    @property
    def principal(self) -> Principal:
        """The principal that this credential authenticates."""
        return Principal(self.acts_as or f"{self.kind}:{self.name}", (self.grant,), self.expires_at, self.name)
