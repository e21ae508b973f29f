"""ID token validation (OpenID Connect Core 1.0, §3.1.3.7; RFC 8725). Keys and the time are passed in.

- Only the provider's published RSA and EC keys are trusted, never keys or URLs in a token's header.
- `aud` must contain this cluster's client id. `azp` must equal it if present, or if there are several audiences.
- Error messages never quote the token.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
from joserfc import jws
from joserfc.errors import JoseError
from joserfc.jwk import ECKey, RSAKey
from msgspec import Struct

from swarmlet.errors import SwarmletError
from swarmlet.model.access import Principal
from swarmlet.model.oidc import OidcProvider, get_claim

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")
REGISTRY = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
CLOCK_SKEW_S = 60.0
"""How far ahead the provider's clock may be. Expiry gets no such tolerance."""
MODULUS_LENGTH_MIN = 342
"""2048 bits in base64."""
NAME_LENGTH_MAX = 255
MALFORMED = (JoseError, msgspec.DecodeError, ValueError, TypeError, KeyError, RecursionError)
"""joserfc raises Python's own errors for JSON of an unexpected shape."""
ProviderKey = RSAKey | ECKey


class IdTokenRefused(SwarmletError):
    """An ID token failed validation."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"invalid ID token: {cause}")


class _Header(Struct):
    """The JWT header: algorithm, key id and token type. A token with critical extensions (`crit`) fails to parse."""

    alg: str
    kid: str | None = None
    typ: str = "JWT"
    crit: None = None


class _Claims(Struct):
    """The standard claims: issuer, subject, audience, expiry, issue time, start of validity and authorized party."""

    iss: str
    sub: str
    aud: str | list[str]
    exp: float
    iat: float
    nbf: float = 0.0
    azp: str | None = None


class IdToken:
    """A parsed but not yet verified OIDC ID token."""

    def __init__(self, text: str) -> None:
        """Parse a token. Raises `IdTokenRefused`."""
        try:
            self._signed = jws.extract_compact(text.encode("ascii"), registry=REGISTRY)
            self._header = msgspec.convert(self._signed.headers(), _Header)
            self._raw_claims = msgspec.json.decode(self._signed.payload, type=dict[str, Any])
            self._claims = msgspec.convert(self._raw_claims, _Claims)
        except MALFORMED:
            raise IdTokenRefused("it is malformed, or lacks one of iss, sub, aud, exp and iat") from None
        if self._header.alg not in ALGORITHMS:
            raise IdTokenRefused(f"its algorithm is not one of {', '.join(ALGORITHMS)}")
        # Only logout and other security event tokens have an `events` claim.
        if self._header.typ.upper() != "JWT" or "events" in self._raw_claims:
            raise IdTokenRefused("it is another kind of token, such as an access or a logout token")

    def is_signed_by(self, keys: Sequence[ProviderKey]) -> bool:
        """Return True if one of the keys verifies the token's signature."""
        # A token that names no key id may have been signed by any of the keys.
        return any(self._verifies(key) for key in keys if self._header.kid in (None, key.kid))

    def principal(self, provider: OidcProvider, now: float) -> Principal:
        """Validate the claims and return the principal. Verify the signature first. Raises `IdTokenRefused`."""
        claims = self._claims
        client = provider.client
        audience = {claims.aud} if isinstance(claims.aud, str) else set(claims.aud)

        if claims.iss != client.issuer:
            raise IdTokenRefused(f"its issuer is not {client.issuer}")
        if client.client_id not in audience:
            raise IdTokenRefused(f"its audience is not {client.client_id}")
        needs_authorized_party = claims.azp is not None or len(audience) > 1
        if needs_authorized_party and claims.azp != client.client_id:
            raise IdTokenRefused(f"its authorized party is not {client.client_id}")
        if now >= claims.exp:
            raise IdTokenRefused("it has expired; run 'swarmlet auth login'")
        if max(claims.iat, claims.nbf) > now + CLOCK_SKEW_S:
            raise IdTokenRefused("it is not valid yet; compare the clocks of this node and of the provider")

        # The configured claim names the user, and the role mappings that match the claims give the permissions.
        name = get_claim(self._raw_claims, provider.username_claim)
        if not (isinstance(name, str) and 0 < len(name) <= NAME_LENGTH_MAX and name.isprintable()):
            missing = "verified email" if provider.username_claim == "email" else f"'{provider.username_claim}'"
            raise IdTokenRefused(
                f"it has no {missing}; an admin can identify users by another claim (--username-claim)"
            )

        grants = tuple(mapping.grant for mapping in provider.mappings if mapping.matches_claims(self._raw_claims))
        return Principal(f"oidc:{name}", grants, claims.exp)

    def _verifies(self, key: ProviderKey) -> bool:
        try:
            return jws.validate_compact(self._signed, key, registry=REGISTRY)
        except MALFORMED:
            return False  # the key is for another algorithm or use


def usable_signing_keys(published: Iterable[dict[str, Any]]) -> Iterator[ProviderKey]:
    """Yield a JWK set's usable keys, skipping weak or unsupported ones (RFC 7517, §5)."""
    for jwk in published:
        try:
            if "d" in jwk:
                continue  # `d` is the private key. With that published, anyone could sign.
            if jwk["kty"] == "RSA" and len(jwk["n"]) >= MODULUS_LENGTH_MIN:
                yield RSAKey.import_key(jwk)
            elif jwk["kty"] == "EC":
                yield ECKey.import_key(jwk)
        except MALFORMED:
            continue
