"""The tokens of an OIDC login, and the bearer token in which a client sends them to a node.

The bearer token is `ID_TOKEN~ACCESS_TOKEN`, or an ID token alone. A node needs the access token only to read UserInfo.
"""

import base64
import json
import re
from typing import Any

from msgspec import Struct

SEPARATOR = "~"
"""Allowed in a bearer token (RFC 6750, §2.1), and never part of a JWT."""
BEARER_CHARS_MAX = 8_000
"""The API's server, like nginx, refuses a header above 8 KB."""


class IssuedTokens(Struct, frozen=True):
    """The current tokens of a login."""

    id_token: str
    access_token: str
    refresh_token: str
    lifetime_s: float
    """The time until the first of the new tokens expires. It counts from their receipt, which tolerates clock skew."""


def join_bearer_token(id_token: str, access_token: str) -> str:
    """Return the bearer token of a login. It leaves out an access token that a header cannot carry."""
    bearer_token = f"{id_token}{SEPARATOR}{access_token}"
    fits_into_header = len(bearer_token) <= BEARER_CHARS_MAX and re.fullmatch("[!-~]+", access_token)
    return bearer_token if fits_into_header else id_token


def split_bearer_token(bearer_token: str) -> tuple[str, str]:
    """Return the ID token and the access token, which may be empty."""
    id_token, _, access_token = bearer_token.partition(SEPARATOR)
    return id_token, access_token


def read_unverified_claims(token: str) -> dict[str, Any]:
    """Return the claims of a JWT without checking its signature. Any other token has none."""
    try:
        _header, payload, _signature = token.split(".")
        claims = json.loads(base64.urlsafe_b64decode(payload + "=="))
    except (ValueError, RecursionError):
        return {}
    return claims if isinstance(claims, dict) else {}
