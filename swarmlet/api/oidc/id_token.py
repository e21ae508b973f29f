"""ID token validation (OpenID Connect Core 1.0, §3.1.3.7; RFC 8725). Keys and the time are passed in.

- Only the provider's published RSA, EC and EdDSA keys are trusted, never keys or URLs in a token's header.
- `aud` must contain this cluster's client id. `azp` must equal it if present, or if there are several audiences.
- Error messages never quote the token.
"""

import base64
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
from joserfc import jws
from joserfc.errors import JoseError
from joserfc.jwk import ECKey, OKPKey, RSAKey
from msgspec import Struct

from swarmlet.errors import SwarmletError
from swarmlet.model.oidc import OidcClient

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "Ed25519")
REGISTRY = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
CLOCK_SKEW_S = 60.0
"""How far ahead the provider's clock may be. Expiry gets no such tolerance."""
MODULUS_LENGTH_MIN = 342
"""2048 bits in base64."""
ID_TOKEN_TYPES = ("jwt", "jose", "id_token+jwt")
"""In lower case and without the optional `application/` (RFC 7515, §4.1.9)."""
MALFORMED = (JoseError, msgspec.DecodeError, ValueError, TypeError, KeyError, RecursionError)
"""joserfc raises Python's own errors for JSON of an unexpected shape."""
ProviderKey = RSAKey | ECKey | OKPKey


class IdTokenRefused(SwarmletError):
    """An ID token failed validation."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"invalid ID token: {cause}")
        self.cause = cause


class _Header(Struct):
    """The JWT header: algorithm, key id and token type. A token with critical extensions (`crit`) fails to parse."""

    alg: str
    kid: str | None = None
    typ: str = "JWT"
    crit: None = None


class _Claims(Struct):
    """The standard claims: issuer, subject, audience, expiry, issue time, start of validity and authorized party.

    `at_hash` is a hash of the access token that was issued with the ID token.
    """

    iss: str
    sub: str
    aud: str | list[str]
    exp: float
    iat: float
    nbf: float | None = None
    azp: str | None = None
    at_hash: str | None = None


class SignedToken:
    """A parsed but not yet verified JWT."""

    def __init__(self, text: str) -> None:
        """Parse a token. Raises `IdTokenRefused`."""
        self.text = text
        try:
            self._signed = jws.extract_compact(text.encode("ascii"), registry=REGISTRY)
            self._header = msgspec.convert(self._signed.headers(), _Header)
            self.claims = msgspec.json.decode(self._signed.payload, type=dict[str, Any])
        except MALFORMED:
            raise IdTokenRefused("it is malformed or encrypted") from None
        if self._header.alg not in ALGORITHMS:
            raise IdTokenRefused(f"its algorithm is not one of {', '.join(ALGORITHMS)}")

    def is_signed_by(self, keys: Sequence[ProviderKey]) -> bool:
        """Return True if one of the keys verifies the token's signature."""
        # A token that names no key id may have been signed by any of the keys.
        return any(self._verifies(key) for key in keys if self._header.kid in (None, key.kid))

    def _verifies(self, key: ProviderKey) -> bool:
        try:
            return jws.validate_compact(self._signed, key, registry=REGISTRY)
        except MALFORMED:
            return False  # the key is for another algorithm or use


class IdToken(SignedToken):
    """A parsed but not yet verified OIDC ID token."""

    def __init__(self, text: str) -> None:
        """Parse a token. Raises `IdTokenRefused`."""
        super().__init__(text)
        try:
            self._standard_claims = msgspec.convert(self.claims, _Claims)
        except MALFORMED:
            raise IdTokenRefused("it is malformed, or lacks one of iss, sub, aud, exp and iat") from None
        self.subject = self._standard_claims.sub
        self.expires_at = self._standard_claims.exp
        # Only logout and other security event tokens have an `events` claim.
        token_type = self._header.typ.lower().removeprefix("application/")
        if token_type not in ID_TOKEN_TYPES or "events" in self.claims:
            raise IdTokenRefused("it is another kind of token, such as an access or a logout token")

    def check_claims(self, client: OidcClient, now: float) -> None:
        """Raise `IdTokenRefused` unless the token has been issued to the client. The caller checks its expiry."""
        claims = self._standard_claims
        audience = {claims.aud} if isinstance(claims.aud, str) else set(claims.aud)

        if claims.iss != client.issuer:
            raise IdTokenRefused(f"its issuer is not {client.issuer}")
        if client.client_id not in audience:
            raise IdTokenRefused(f"its audience is not {client.client_id}")
        needs_authorized_party = claims.azp is not None or len(audience) > 1
        if needs_authorized_party and claims.azp != client.client_id:
            raise IdTokenRefused(f"its authorized party is not {client.client_id}")
        if max(claims.iat, claims.nbf or 0.0) > now + CLOCK_SKEW_S:
            raise IdTokenRefused("it is not valid yet; compare the clocks of this node and of the provider")

    def excludes(self, access_token: str) -> bool:
        """Return whether the token says that it was issued with another access token (Core 1.0, §3.1.3.8)."""
        expected_hash = self._standard_claims.at_hash
        if not expected_hash:
            return False
        # The hash function is that of the signature, and Ed25519 uses SHA-512.
        algorithm = self._header.alg
        hash_name = "sha512" if algorithm.startswith("Ed") else f"sha{algorithm[-3:]}"
        digest = hashlib.new(hash_name, access_token.encode()).digest()
        left_half = base64.urlsafe_b64encode(digest[: len(digest) // 2]).decode()
        return left_half.rstrip("=") != expected_hash.rstrip("=")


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
            elif jwk["kty"] == "OKP":
                yield OKPKey.import_key(jwk)
        except MALFORMED:
            continue
