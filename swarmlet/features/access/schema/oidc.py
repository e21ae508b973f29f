"""Models for the cluster's OIDC provider and its role mappings."""

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.access import AccessGrant
from swarmlet.model.oidc import ClaimMapping, OidcClient, PrintableToken


class OidcProviderRequest(RequestModel):
    """A request to configure the OIDC provider."""

    client: OidcClient
    username_claim: PrintableToken = "email"
    trusts_emails: bool = False
    """Count an email as verified if the provider sends no `email_verified`."""


class ClaimMappingRequest(RequestModel):
    """A request to grant a role to users who have a given claim value."""

    claim: PrintableToken
    value: str
    grant: AccessGrant


class OidcProviderView(ApiModel):
    """The OIDC provider and its role mappings."""

    client: OidcClient
    username_claim: str
    trusts_emails: bool
    mappings: list[ClaimMapping]
