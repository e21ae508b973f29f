"""Responses to ACME challenges, which prove to a CA that a host name belongs to this cluster (RFC 8555).

The CA may query any node, so every node answers all challenges in the committed state.

- HTTP-01 (RFC 8555, 8.3): a key authorization under `PATH`, served over plain HTTP before any rule is matched. It
  consists of the token and the account's thumbprint. Any token is answered for a name with a pending order, because a
  node whose agent crashes during the order never receives the token. Such a response proves nothing for another
  account.
- TLS-ALPN-01 (RFC 8737): a dedicated certificate for clients that offer `ALPN` (see `certificates`). No data follows.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

PATH = b"/.well-known/acme-challenge/"
TOKEN = re.compile(r"[A-Za-z0-9_-]{22,256}")
"""At least 128 bits, in base64url (RFC 8555, 8.3)."""
ALPN = "acme-tls/1"


class AcmeChallenges(NamedTuple):
    """All pending ACME challenges."""

    texts: Mapping[str, str] = {}
    """Key authorizations by token."""
    certificates: Mapping[str, bytes] = {}
    """TLS-ALPN-01 certificates with their keys, by host name."""
    thumbprints: Mapping[str, str] = {}
    """Thumbprint of the account with a pending order, by host name."""

    def http01_response(self, path: bytes, host: bytes = b"") -> bytes | None:
        """Return the HTTP-01 response body (`application/octet-stream`), or None if no challenge matches."""
        if not path.startswith(PATH):
            return None
        token = path.removeprefix(PATH).decode("ascii", "replace")
        key_authorization = self.texts.get(token)
        # This node may not have received the token yet, so it computes the response for any well-formed token.
        if key_authorization is None and TOKEN.fullmatch(token) and (thumbprint := self.thumbprints.get(host.decode())):
            key_authorization = f"{token}.{thumbprint}"
        return None if key_authorization is None else key_authorization.encode()
