"""What certificate authorities are answered who ask whether a host name is this cluster's (ACME, RFC 8555).

Every host answers all of it, since an authority may ask any of them: the agent tells what the cluster has agreed on.

- HTTP-01 (RFC 8555, 8.3): a text at a path below `PATH`, by plain HTTP, before any rule is looked at.
  The text is the token and the account's thumbprint, so for a name with an open order any token is answered: a host
  whose agent dies during the order never hears the token. Such an answer proves nothing for another account.
- TLS-ALPN-01 (RFC 8737): a certificate made for that, to whoever speaks `ALPN` (`certificates`). Nothing follows then.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

PATH = b"/.well-known/acme-challenge/"
TOKEN = re.compile(r"[A-Za-z0-9_-]{22,256}")
"""At least 128 bits, in base64url (RFC 8555, 8.3)."""
ALPN = "acme-tls/1"


class Challenges(NamedTuple):
    """All that are open."""

    texts: Mapping[str, str] = {}
    """By the last part of the path."""
    certificates: Mapping[str, bytes] = {}
    """With their keys, by host name."""
    thumbprints: Mapping[str, str] = {}
    """Of the account that has an open order, by host name."""

    def answer(self, path: bytes, host: bytes = b"") -> bytes | None:
        """The body for a request, as `application/octet-stream`; None: no open challenge is there."""
        if not path.startswith(PATH):
            return None
        token = path.removeprefix(PATH).decode("ascii", "replace")
        text = self.texts.get(token)
        if text is None and TOKEN.fullmatch(token) and (thumbprint := self.thumbprints.get(host.decode())):
            text = f"{token}.{thumbprint}"
        return None if text is None else text.encode()
