"""Models for API credentials and the caller's identity.

A token is `swapi_SECRET`, or `swapi_SECRET_PIN` if the cluster CA signs the API's certificate. The pin is the SHA-256
of the root certificate, with which a client verifies the cluster before it sends the token.
"""

from typing import Literal

from pydantic import Field

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.access import STACK_PATTERNS_MAX, AccessRole, CredentialKind, Permission, StackPattern

TUNNEL_PATH = "/ui/tunnel"
TTL_S = 30 * 86_400
TTL_S_MAX = 365 * 86_400


class CredentialRequest(RequestModel):
    """A request to issue an API token."""

    name: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}$")
    role: AccessRole
    stacks: list[StackPattern] = Field(default=[], max_length=STACK_PATTERNS_MAX)
    """The stacks to which the role applies. Empty means the whole cluster."""
    permissions: list[Literal["exec", "read-secrets", "build"]] = Field(default=[], max_length=3)
    ttl_s: float = Field(default=TTL_S, gt=0, le=TTL_S_MAX)


class ClientCertificateRequest(CredentialRequest):
    """A request to issue a client certificate."""

    csr: str = Field(max_length=16_384)
    """A PKCS #10 request in PEM for a P-256 key. Only its public key is used."""


class GrantView(ApiModel):
    """A role, the stacks to which it applies, and additional permissions."""

    role: AccessRole
    stacks: list[str]
    permissions: list[Permission]


class CredentialView(GrantView):
    """An issued API token or client certificate, without its secret."""

    name: str
    kind: CredentialKind
    created_by: str
    created_at: float
    expires_at: float
    is_outdated: bool = False
    """True if its CA root no longer verifies the API. It still works for a client that has the current root."""

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


class IssuedCredential(CredentialView):
    """A newly issued credential, including its value."""

    credential: str
    """The token, or the certificate in PEM. The cluster stores only its digest."""


class ApiAddressesView(ApiModel):
    """Where other machines can reach the API."""

    is_public: bool
    """The cluster setting `api.public`."""
    addresses: list[str]
    """For `SWARMLET_ADDR`: the voters that listen on the network. Workers are left out, since they would see tokens."""
    closed_voters: list[str]
    """The names of the voters that listen only on loopback, or have not said where they listen."""


class WhoAmIView(ApiModel):
    """The caller's name, roles and credential expiry."""

    name: str
    grants: list[GrantView]
    expires_at: float | None


class DashboardLink(ApiModel):
    """A single-use login link, valid only at the node that created it."""

    path: str = Field(pattern=r"^/ui/#login=[0-9a-f]+$")
    """Append it to a URL of that node's API. The secret is in the fragment, which browsers do not send."""
    ttl_s: float
    local_url: str | None
    """The API's URL for a browser on the node itself, or None if it does not listen on loopback."""
