"""The dashboard's login links and sessions on this node.

- A session stores the credential that created it, never its permissions. Every request authenticates that credential
  again, so revocation ends the session, and a worker forwards the user's own token.
- Its secret has two parts: an HttpOnly cookie, which scripts cannot read, and a CSRF token in localStorage. The cookie
  alone must be worthless, because browsers send it to every port of a host, including those that tasks publish.
- Records are encrypted under their secret, which the node does not keep. They are local, so logins need no quorum.

Host clock: a session exists only on this node. The expiry of its credential is checked at each request.
"""

import asyncio
import hashlib
import hmac
import re
import secrets
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
from aiohttp import web
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.atomic_file import write_atomically
from swarmlet._util.task_scope import TaskScope
from swarmlet.api.oidc.device_flow import OAuthGrantRefused, refresh
from swarmlet.api.oidc.tokens import IssuedTokens, join_bearer_token
from swarmlet.errors import SwarmletError
from swarmlet.model.oidc import OidcClient
from swarmlet.outbound.rules import OutboundRules

SESSIONS_FILE = "dashboard-sessions"
CSRF_HEADER = "Swarmlet-Csrf"
# Prefixes of secrets, so that a link cannot be used as a session.
LINK_PREFIX = "link "
SESSION_PREFIX = "session "
SECRET_BYTES = 32
NONCE_BYTES = 12
RECORDS_MAX = 512
SAVE_TIMEOUT_S = 5.0
REFRESH_AFTER_FRACTION = 0.75
"""The fraction of an ID token's lifetime after which it is renewed."""
REFRESH_RETRY_S = 10.0
log = structlog.get_logger()


class TokenRenewal(Struct, frozen=True):
    """How and when to renew an OIDC ID token."""

    client_json: str
    """The provider at login time. The refresh token is never sent to a provider configured later."""
    refresh_token: str
    id_token: str
    due_at: float


class BrowserLogin(Struct, frozen=True):
    """The credential behind a link or session: an `Authorization` header, a client certificate or a local uid."""

    expires_at: float
    authorization: str | None = None
    certificate: bytes | None = None
    user: int | None = None
    origin: str = ""
    """The `Origin` header of the login, which later requests must match. `Host` is not used: proxies rewrite it."""
    renewal: TokenRenewal | None = None
    claimed_name: str = ""
    """See `ApiCaller.claimed_name`."""


class _Record(Struct, frozen=True):
    """An encrypted `BrowserLogin`. The principal's name (`owner`) and the expiry are readable without the secret."""

    owner: str
    expires_at: float
    nonce: bytes
    ciphertext: bytes


def add_oidc_tokens(login: BrowserLogin, client: OidcClient, issued: IssuedTokens) -> BrowserLogin:
    """Return a login with fresh OIDC tokens as its credential, and with their renewal if they can be renewed."""
    due_at = time.time() + issued.lifetime_s * REFRESH_AFTER_FRACTION
    renewal = TokenRenewal(client.model_dump_json(), issued.refresh_token, issued.id_token, due_at)
    bearer_token = join_bearer_token(issued.id_token, issued.access_token)
    return replace(login, authorization=f"Bearer {bearer_token}", renewal=renewal if issued.refresh_token else None)


def read_csrf_token(headers: Mapping[str, str]) -> str | None:
    """Return the CSRF token of a request or WebSocket handshake, or None if it is not from the dashboard."""
    # Browsers cannot set headers on a WebSocket, so the dashboard sends the token as the subprotocol `csrf.TOKEN`.
    offered = re.search(r"\bcsrf\.([\w.]+)", headers.get("Sec-WebSocket-Protocol", ""))
    return offered[1] if offered else headers.get(CSRF_HEADER)


def format_cookie_name(csrf_token: str) -> str:
    """Return the name of the cookie that belongs to a CSRF token, which has the form `SITE_ID.SECRET`."""
    return "swarmlet-" + csrf_token.partition(".")[0]


def read_session_secret(headers: Mapping[str, str]) -> str | None:
    """Return a request's session secret, which combines its CSRF token and cookie, or None without a CSRF token."""
    if (csrf_token := read_csrf_token(headers)) is None:
        return None
    cookies = {}
    for cookie in headers.get("Cookie", "").split(";"):
        name, _, value = cookie.strip().partition("=")
        cookies[name] = value
    return f"{SESSION_PREFIX}{csrf_token} {cookies.get(format_cookie_name(csrf_token))}"


class BrowserSessions:
    """Logins by secret, in memory and in a file."""

    def __init__(self, path: Path | None, outbound: OutboundRules) -> None:
        """Create an empty table. Without `path`, logins end with the process."""
        self._path = path
        self._save_lock = asyncio.Lock()
        self._scope = TaskScope("dashboard sessions")
        self._outbound = outbound
        self._records: dict[bytes, _Record] = {}
        self._renewals: dict[str, asyncio.Task[None]] = {}

    async def load(self, _app: web.Application) -> None:
        """Read the file. If it is missing or damaged, users must log in again."""
        if self._path is not None:
            with suppress(OSError, ValueError, msgspec.DecodeError):
                content = await asyncio.to_thread(self._path.read_bytes)
                self._records = msgspec.msgpack.decode(content, type=dict[bytes, _Record])

    async def close(self, _app: web.Application) -> None:
        """Cancel token renewals."""
        await self._scope.close()

    def find(self, secret: str) -> BrowserLogin | None:
        """Return the login with this secret, unless it has expired."""
        record = self._records.get(_derive_from_secret(secret, b"id"))
        if record is not None and record.expires_at > time.time():
            with suppress(InvalidTag, msgspec.DecodeError):
                plaintext = AESGCM(_derive_from_secret(secret, b"key")).decrypt(record.nonce, record.ciphertext, None)
                return msgspec.msgpack.decode(plaintext, type=BrowserLogin)
        return None

    async def find_renewed(self, secret: str) -> BrowserLogin | None:
        """Return the login with this secret, after renewing its ID token if that is due."""
        login = self.find(secret)
        if login is None or login.renewal is None or time.time() < login.renewal.due_at:
            return login
        # A refresh token may be single-use, so concurrent requests share one renewal task. The task continues even if
        # those requests are cancelled.
        if secret not in self._renewals:
            self._renewals[secret] = self._scope.spawn(self._renew(secret, login, login.renewal))
            self._renewals[secret].add_done_callback(lambda _: self._renewals.pop(secret))
        await asyncio.wait([self._renewals[secret]])
        return self.find(secret)

    async def store(self, secret: str, owner: str, login: BrowserLogin) -> None:
        """Store a login. If the table is full, the principal with the most logins loses its oldest."""
        nonce = secrets.token_bytes(NONCE_BYTES)
        now = time.time()
        ciphertext = AESGCM(_derive_from_secret(secret, b"key")).encrypt(nonce, msgspec.msgpack.encode(login), None)

        # Drop the expired logins, and add the new one.
        records = {key: record for key, record in self._records.items() if record.expires_at > now}
        self._records = records
        records[_derive_from_secret(secret, b"id")] = _Record(owner, login.expires_at, nonce, ciphertext)

        if len(records) > RECORDS_MAX:
            [(busiest_owner, _)] = Counter(record.owner for record in records.values()).most_common(1)
            # The dict is in the order of the logins, so the first match is the oldest.
            oldest_key = next(key for key, record in records.items() if record.owner == busiest_owner)
            del records[oldest_key]
        # A slow disk delays the request only until the timeout. The file is then written in the background.
        await asyncio.wait([self._scope.spawn(self._save())], timeout=SAVE_TIMEOUT_S)

    async def remove(self, secret: str) -> str | None:
        """Remove a login, and return its principal's name if it existed."""
        if (record := self._records.pop(_derive_from_secret(secret, b"id"), None)) is None:
            return None
        await asyncio.wait([self._scope.spawn(self._save())], timeout=SAVE_TIMEOUT_S)
        return record.owner

    async def _renew(self, secret: str, login: BrowserLogin, renewal: TokenRenewal) -> None:
        """Refresh a login's ID token. End the login if the provider has revoked it, and retry after other errors."""
        try:
            client = OidcClient.model_validate_json(renewal.client_json)
            issued = await refresh(self._outbound, client, renewal.refresh_token, renewal.id_token)
        except SwarmletError as error:
            log.info("dashboard_token_renewal_failed", error=str(error))
            is_revoked = isinstance(error, OAuthGrantRefused) and error.code == "invalid_grant"
            if is_revoked:
                login = replace(login, expires_at=0.0)  # a time in the past ends the login
            login = replace(login, renewal=replace(renewal, due_at=time.time() + REFRESH_RETRY_S))
        else:
            login = add_oidc_tokens(login, client, issued)
        # If the record is gone, the user has logged out during the renewal.
        if (record := self._records.get(_derive_from_secret(secret, b"id"))) is not None:
            await self.store(secret, record.owner, login)

    async def _save(self) -> None:
        """Write all logins to the file, or delete the file if that fails."""
        if self._path is None:
            return
        async with self._save_lock:
            try:
                await asyncio.to_thread(write_atomically, self._path, msgspec.msgpack.encode(self._records))
            except OSError as error:
                # The error is not raised, since a full disk must not prevent logins. The outdated file is deleted,
                # since it would bring back logged-out sessions after a restart.
                log.warning("dashboard_sessions_not_saved", error=str(error))
                await asyncio.to_thread(self._path.unlink, missing_ok=True)


def _derive_from_secret(secret: str, purpose: bytes) -> bytes:
    """Derive a record's lookup id or its encryption key from a secret. Neither value reveals the other."""
    return hmac.digest(purpose, secret.encode(errors="replace"), hashlib.sha256)
