"""The OpenID Connect provider for user login, and the mappings from its claims to roles.

The mappings are stored with the provider because they are meaningless for another provider's users.
"""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from swarmlet.model.access import AccessGrant
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.texts import PublicKeyMaterial, PublicLocation, PublicName, PublicSetting

OIDC = "oidc/"
PROVIDER = "provider"
MAPPINGS_MAX = 200
PrintableToken = Annotated[PublicName, Field(pattern=r"^[!-~]{1,200}$")]


class OidcClient(FrozenModel):
    """The public OIDC client settings that a user needs to log in."""

    issuer: PublicLocation = Field(pattern=r"^https://[A-Za-z0-9._~:/%\[\]-]{1,500}$")
    client_id: PrintableToken
    scopes: tuple[PrintableToken, ...] = Field(default=("openid", "email", "offline_access"), max_length=20)
    ca: PublicKeyMaterial = Field(default="", max_length=16_384)
    """CA certificates (PEM) for verifying the provider. Empty uses the system trust store."""


class ClaimMapping(FrozenModel):
    """A rule that grants a role to users whose token has a given claim value."""

    name: PublicName = Field(pattern=r"^[a-z0-9][a-z0-9_.-]{0,62}$")
    claim: PrintableToken
    """Claim name, or a dotted path to a nested claim: `realm_access.roles`."""
    value: PublicSetting = Field(min_length=1, max_length=256)
    """The claim must equal this text or be a list that contains it."""
    grant: AccessGrant

    def matches_claims(self, claims: Mapping[str, Any]) -> bool:
        """Return whether a token's claims match this mapping."""
        claim = get_claim(claims, self.claim)
        return self.value in (claim if isinstance(claim, list) else [claim])


class OidcProvider(StoredModel, key=OIDC + PROVIDER):
    """The cluster's OIDC login configuration."""

    client: OidcClient
    username_claim: PrintableToken = "email"
    mappings: tuple[ClaimMapping, ...] = Field(default=(), max_length=MAPPINGS_MAX)


def get_claim(claims: Mapping[str, Any], name: str) -> object:
    """Return a claim by name or dotted path, or None.

    An unverified `email` is treated as missing, since anyone could enter it.
    """
    if name == "email" and claims.get("email_verified") is not True:
        return None
    if name in claims:
        return claims[name]
    value: object = claims
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value
