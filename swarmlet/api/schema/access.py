"""Credentials for the API, and who a caller is.

A token is `swapi_SECRET`, or `swapi_SECRET_PIN` where the cluster's authority vouches for the API. The pin is the
SHA-256 of the root certificate, by which a client recognises the cluster before it sends the token.
"""

from typing import Literal

from pydantic import Field

from swarmlet.api.schema import Request, Schema
from swarmlet.model.access import STACK_PATTERNS_MAX, AccessRole, CredentialKind, Right, StackPattern

ROOTS_PATH = "/v1/access/roots"
TTL_S, TTL_S_MAX = 30 * 86_400, 365 * 86_400


class CredentialRequest(Request):
    name: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}$")
    role: AccessRole
    stacks: list[StackPattern] = Field(default=[], max_length=STACK_PATTERNS_MAX)
    """Empty: the whole cluster."""
    rights: list[Literal["exec", "read-secrets"]] = Field(default=[], max_length=2)
    ttl_s: float = Field(default=TTL_S, gt=0, le=TTL_S_MAX)


class ClientCertificateRequest(CredentialRequest):
    csr: str = Field(max_length=16_384)
    """PKCS #10 in PEM, for a key of P-256. Only its key is used."""


class GrantView(Schema):
    role: AccessRole
    stacks: list[str]
    rights: list[Right]


class CredentialView(GrantView):
    name: str
    kind: CredentialKind
    created_by: str
    created_at: float
    expires_at: float
    is_outdated: bool = False
    """Its root no longer verifies the API. It still works for a client that has the present root."""


class IssuedCredential(CredentialView):
    credential: str
    """The token, or the certificate in PEM. The cluster keeps only its digest."""


class WhoAmIView(Schema):
    name: str
    grants: list[GrantView]
    expires_at: float | None


class ApiRootsView(Schema):
    certificates: list[str]
    """In PEM."""
