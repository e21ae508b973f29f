"""OIDC provider discovery (OpenID Connect Discovery 1.0, §4), used by both agents and the CLI."""

from typing import TypeVar

import msgspec
from msgspec import Struct

from swarmlet.model.oidc import OidcClient
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

T = TypeVar("T")


class ProviderMetadata(Struct, frozen=True):
    """The endpoints in an OIDC provider's discovery document."""

    issuer: str
    jwks_uri: str
    token_endpoint: str = ""
    device_authorization_endpoint: str | None = None
    revocation_endpoint: str | None = None
    userinfo_endpoint: str | None = None
    scopes_supported: list[str] | None = None


async def discover_provider(outbound: OutboundRules, client: OidcClient) -> ProviderMetadata:
    """Fetch and validate the provider's discovery document. Raises `RequestFailed`."""
    url = client.issuer.removesuffix("/") + "/.well-known/openid-configuration"
    metadata = decode_provider_response(url, *await fetch(outbound, url, client.ca), ProviderMetadata)
    if metadata.issuer != client.issuer:
        raise RequestFailed(
            url, f"the provider reports its issuer as {metadata.issuer[:500]!r}; use exactly that value"
        )
    return metadata


def decode_provider_response(url: str, status: int, body: bytes, kind: type[T]) -> T:
    """Decode a provider's JSON response. Raises `RequestFailed`."""
    if status != 200:
        raise RequestFailed(url, f"it returned status {status}")
    try:
        return msgspec.json.decode(body, type=kind, strict=False)  # some providers send numbers as strings
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise RequestFailed(url, f"its response is not valid for an OpenID provider ({error})") from error
