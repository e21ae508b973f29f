"""The OpenID Connect provider for user login, and the mappings from its claims to roles.

The mappings are stored with the provider because they are meaningless for another provider's users.
"""

import json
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
    scopes: tuple[PrintableToken, ...] = Field(default=(), max_length=20)
    """Empty requests `openid` and `email`, and `profile`, `groups` and `offline_access` if the provider lists them."""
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
        for value in claim if isinstance(claim, list) else [claim]:
            # A boolean or a whole number is compared as it is written in JSON.
            text = json.dumps(value) if isinstance(value, int) else value
            if text == self.value:
                return True
        return False


class OidcProvider(StoredModel, key=OIDC + PROVIDER):
    """The cluster's OIDC login configuration."""

    client: OidcClient
    username_claim: PrintableToken = "email"
    mappings: tuple[ClaimMapping, ...] = Field(default=(), max_length=MAPPINGS_MAX)
    trusts_emails: bool = False
    """Whether an email counts as verified if the provider sends no `email_verified`."""

    @property
    def claim_names(self) -> set[str]:
        """The claims that decide a user's name and roles."""
        return {self.username_claim, *(mapping.claim for mapping in self.mappings)}


def has_verified_email(claims: Mapping[str, Any]) -> bool:
    """Return whether `email_verified` is true. Some providers, such as Amazon Cognito, send it as a string."""
    is_verified = claims.get("email_verified")
    return is_verified is True or is_verified == "true"


def get_claim(claims: Mapping[str, Any], name: str) -> object:
    """Return a claim by name or dotted path, or None.

    An unverified `email` is treated as missing, since anyone could enter it.
    """
    if name == "email" and not has_verified_email(claims):
        return None
    if name in claims:
        return claims[name]
    value: object = claims
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value
