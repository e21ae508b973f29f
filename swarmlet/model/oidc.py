"""The OpenID provider by which people log in, and which of its claims give which roles (decision 175).

The mappings are part of the provider's object: they mean nothing for the people of another provider.
"""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from swarmlet.model.access import AccessGrant
from swarmlet.model.frozen import Frozen, Stored

OIDC, PROVIDER = "oidc/", "provider"
MAPPINGS_MAX = 200
Word = Annotated[str, Field(pattern=r"^[!-~]{1,200}$")]


class OidcClient(Frozen):
    """What a person needs to log in. None of it is secret."""

    issuer: str = Field(pattern=r"^https://[A-Za-z0-9._~:/%\[\]-]{1,500}$")
    client_id: Word
    scopes: tuple[Word, ...] = Field(default=("openid", "email", "offline_access"), max_length=20)
    ca: str = Field(default="", max_length=16_384)
    """The certificates (PEM) that the provider's own is checked by. Empty: those of the host."""


class ClaimMapping(Frozen):
    name: str = Field(pattern=r"^[a-z0-9][a-z0-9_.-]{0,62}$")
    claim: Word
    """Its name; or, with dots, the path to it within other claims: `realm_access.roles`."""
    value: str = Field(min_length=1, max_length=256)
    """The claim is exactly this text, or a list that has it."""
    grant: AccessGrant

    def holds_for(self, claims: Mapping[str, Any]) -> bool:
        found = claim_of(claims, self.claim)
        return self.value in (found if isinstance(found, list) else [found])


class OidcProvider(Stored, key=OIDC + PROVIDER):
    client: OidcClient
    username_claim: Word = "email"
    mappings: tuple[ClaimMapping, ...] = Field(default=(), max_length=MAPPINGS_MAX)


def claim_of(claims: Mapping[str, Any], name: str) -> object:
    """None where there is none. An address that the provider has not verified is none: anybody may have typed it."""
    if name == "email" and claims.get("email_verified") is not True:
        return None
    if name in claims:
        return claims[name]
    found: object = claims
    for part in name.split("."):
        found = found.get(part) if isinstance(found, Mapping) else None
    return found
