"""The OpenID provider of a cluster, and the roles that its claims give."""

from swarmlet.api.schema import Request, Schema
from swarmlet.model.access import AccessGrant
from swarmlet.model.oidc import ClaimMapping, OidcClient, Word


class ProviderRequest(Request):
    client: OidcClient
    username_claim: Word = "email"


class MappingRequest(Request):
    claim: Word
    value: str
    grant: AccessGrant


class ProviderView(Schema):
    client: OidcClient
    username_claim: str
    mappings: list[ClaimMapping]
