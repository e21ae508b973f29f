"""What a provider says of itself (OpenID Connect Discovery 1.0, §4). Agents and the command both begin here."""

from typing import TypeVar

import msgspec
from msgspec import Struct

from swarmlet._util.https import HttpsFailed, https_request
from swarmlet.model.oidc import OidcClient

T = TypeVar("T")


class ProviderMetadata(Struct, frozen=True):
    issuer: str
    jwks_uri: str
    token_endpoint: str = ""
    device_authorization_endpoint: str = ""
    revocation_endpoint: str = ""


async def discover(client: OidcClient) -> ProviderMetadata:
    """Raises `HttpsFailed`."""
    url = client.issuer.removesuffix("/") + "/.well-known/openid-configuration"
    found = document(url, *await https_request(url, client.ca), ProviderMetadata)
    if found.issuer != client.issuer:
        raise HttpsFailed(url, f"the provider calls itself {found.issuer[:500]!r}; write the issuer exactly so")
    return found


def document(url: str, status: int, body: bytes, kind: type[T]) -> T:
    """Raises `HttpsFailed`."""
    if status != 200:
        raise HttpsFailed(url, f"it answers with status {status}")
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise HttpsFailed(url, f"it does not answer as an OpenID provider does ({error})") from error
