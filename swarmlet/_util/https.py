"""One request to a server outside the cluster that is trusted with credentials: an OpenID provider, an audit sink.

It uses HTTPS only (unless `or_plain`), follows no redirect (which would take the credentials elsewhere), and has
limits of time and size.
"""

import asyncio
import ssl
from collections.abc import Mapping
from functools import lru_cache

import aiohttp

from swarmlet.errors import SwarmletError, one_line

ANSWER_WITHIN_S = 5.0
ANSWER_BYTES_MAX = 256 * 1024


class HttpsFailed(SwarmletError):
    def __init__(self, url: str, cause: str) -> None:
        super().__init__(one_line(f"{url}: {cause}"))
        self.cause = cause


async def https_request(
    url: str,
    ca: str,
    content: bytes | Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    or_plain: bool = False,
) -> tuple[int, bytes]:
    """Status and body of a GET, or of a POST of bytes or a form. `ca`: PEM, or empty for the host's authorities."""
    if not url.startswith("https://") and not or_plain:
        raise HttpsFailed(url, "it must begin with https://")
    try:
        trusted = await asyncio.to_thread(trusting, ca) if ca else True  # True: aiohttp's default context
        method, body = "GET" if content is None else "POST", bytearray()
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(ANSWER_WITHIN_S), trust_env=True) as session,
            session.request(method, url, data=content, headers=headers, ssl=trusted, allow_redirects=False) as answer,
        ):
            async for part in answer.content.iter_any():
                body += part
                if len(body) > ANSWER_BYTES_MAX:
                    raise HttpsFailed(url, f"its answer is longer than {ANSWER_BYTES_MAX} bytes")
            return answer.status, bytes(body)
    except aiohttp.ClientConnectorCertificateError as error:
        why = getattr(error.certificate_error, "verify_message", error.certificate_error)
        raise HttpsFailed(
            url, f"its certificate is not trusted ({why}); a private authority needs its CA file"
        ) from error
    except aiohttp.ClientConnectorError as error:
        raise HttpsFailed(url, f"it can't be reached ({error.strerror or type(error.os_error).__name__})") from error
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise HttpsFailed(url, str(error) or f"no answer within {ANSWER_WITHIN_S:.0f} s") from error


@lru_cache(4)
def trusting(ca: str) -> ssl.SSLContext:
    # Bundles have comments in any language; `ssl` takes ASCII only.
    return ssl.create_default_context(cadata=ca.encode("ascii", "replace").decode() or None)
