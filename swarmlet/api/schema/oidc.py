"""Models for the cluster's OIDC provider and its role mappings."""

from swarmlet.api.schema import Request, Schema
from swarmlet.model.access import AccessGrant
from swarmlet.model.oidc import ClaimMapping, OidcClient, Word


class ProviderRequest(Request):
    """A request to configure the OIDC provider."""

    client: OidcClient
    username_claim: Word = "email"


class MappingRequest(Request):
    """A request to grant a role to users whose ID token has a given claim value."""

    claim: Word
    value: str
    grant: AccessGrant


class ProviderView(Schema):
    """The OIDC provider and its role mappings."""

    client: OidcClient
    username_claim: str
    mappings: list[ClaimMapping]
