"""Authentication of API requests.

The first of these credentials that a request has is used; an invalid one is rejected without trying the next.

1. A bearer token: the one in `api.token_file` (an admin), one issued by the cluster, or an OIDC ID token.
2. A client certificate that the cluster issued and still lists. A CA signature alone is not enough, so a node's
certificate grants no access.
3. The Unix socket, for root and the agent's own user: an admin on a voter, a viewer on a worker.

A request with the dashboard's CSRF token uses only its session, which holds one of these (`browser_sessions`).

Loopback is not trusted: every local user and every host-network container can reach it. Only token digests are
compared, so response times reveal nothing about a token.
"""

import hashlib
import hmac
import os
import time
from collections.abc import Awaitable, Callable, Mapping

from aiohttp import web
from msgspec.structs import replace

from swarmlet.api.access.browser_sessions import BrowserLogin, BrowserSessions, read_session_secret
from swarmlet.api.access.callers import ApiCaller, check_browser_headers, check_fetch_site
from swarmlet.api.access.limits import ConnectionLimiter, RateLimiter
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.authorization import catch_up_with_leader
from swarmlet.model.access import (
    CREDENTIALS,
    AccessGrant,
    AccessRole,
    Credential,
    CredentialKind,
    Permission,
    Principal,
)
from swarmlet.model.token_formats import API_TOKEN_PREFIX

FAILURE_RATE_FRACTION = 0.1
"""The allowed rate of authentication failures per address, as a fraction of the request rate limit."""
REPORTS_PER_S = 1.0
"""The rate limit for audit records about one address's TLS handshakes."""
ROOT_USER = 0
ADMIN = (AccessGrant(role=AccessRole.ADMIN),)
VIEWER = (AccessGrant(role=AccessRole.VIEWER),)
TOKEN_FILE_PRINCIPAL = Principal("token-file", ADMIN)
AUTHENTICATION_HINT = (
    "send 'Authorization: Bearer …' (the CLI reads SWARMLET_TOKEN) with a token from 'swarmlet auth token', run "
    "'swarmlet auth login' if the cluster has OIDC, or run the command as root on a voter, over its Unix socket"
)
NEEDS_TLS = "this API does not accept plain HTTP from the network: use https://…, and revoke any token sent this way"

TokenAuthenticator = Callable[[str], Awaitable[Principal | None]]
"""An authenticator for another kind of token. It returns None for other kinds, or raises `Unauthenticated`."""


class Unauthenticated(web.HTTPUnauthorized):
    """An HTTP 401 response with a bearer challenge."""

    def __init__(self, cause: str, hint: str = "") -> None:
        super().__init__(text=f"{cause}: {hint}" if hint else cause, headers={"WWW-Authenticate": "Bearer"})
        self.cause = cause
        self.hint = hint


def credential_digest(credential: bytes) -> str:
    """Return the SHA-256 hex digest of a token or certificate."""
    return hashlib.sha256(credential).hexdigest()


class Authenticator:
    """Authenticates and rate-limits API requests and TLS handshakes."""

    def __init__(
        self, agent: AgentContext, token: str | None, tls: ApiTls, requests_per_s: float, sessions: BrowserSessions
    ) -> None:
        """Create the authenticator. `token` is the content of `api.token_file`."""
        self.token_authenticators: list[TokenAuthenticator] = []
        self.sessions = sessions
        self._agent = agent
        self.tls = tls
        self.connections = ConnectionLimiter()
        self._request_limiter = RateLimiter(requests_per_s)
        self._failure_limiter = RateLimiter(requests_per_s * FAILURE_RATE_FRACTION)
        self._handshake_limiter = RateLimiter(requests_per_s * FAILURE_RATE_FRACTION)
        self._audit_limiter = RateLimiter(REPORTS_PER_S)
        self._token_file_digest = credential_digest(token.encode()) if token else ""

    async def authenticate(self, caller: ApiCaller, headers: Mapping[str, str]) -> Principal:
        """Return the principal that made a request.

        Raises `Unauthenticated`, `HTTPForbidden` or `HTTPTooManyRequests`.
        """
        try:
            return await self._identify(caller, headers)
        except Unauthenticated:
            # A failure gets status 401 until its source has exceeded the rate limit for failures, and 429 after that.
            # A forwarded request counts against the worker that forwarded it, since the worker could forge `source`.
            is_within_limit = self._failure_limiter.try_acquire(caller.worker or caller.source, time.monotonic())
            if is_within_limit:
                raise
        raise web.HTTPTooManyRequests(
            text=f"too many requests from {caller.source} had no valid credential: {AUTHENTICATION_HINT}"
        )

    def enforce_rate_limit(self, caller: ApiCaller, principal: Principal) -> None:
        """Count a request against its principal's limits. Raises `HTTPTooManyRequests`."""
        # Unix socket users, the dashboard's watches and admins are exempt, so that they keep access under overload.
        is_limited = (
            caller.user is None  # only a Unix socket client has a uid
            and not caller.is_paced  # the agent paces the dashboard's watches itself
            and principal is not TOKEN_FILE_PRINCIPAL
            and not principal.has_permission(Permission.ADMINISTER)  # cluster-wide, so a stack's admin is limited
        )

        # A connection counts as unauthenticated until its first valid credential assigns it to a principal.
        is_first_request = self.connections.is_unauthenticated(caller.descriptor)
        self.connections.assign_principal(caller.descriptor, principal.name, is_limited=is_limited)
        if is_first_request:
            # Only handshakes that are never followed by a valid credential count against an address.
            self._handshake_limiter.refund(caller.source)
        if is_limited and not self._request_limiter.try_acquire(principal.name, time.monotonic()):
            raise web.HTTPTooManyRequests(text=f"{principal.name} has exceeded the rate limit (api.requests_per_s)")

    def allows_handshake(self, source: str) -> bool:
        """Return True if the address is within its TLS handshake rate limit."""
        is_allowed = self._handshake_limiter.is_within_limit(source, time.monotonic())
        if not is_allowed:
            self._audit_handshake(source, "too many handshakes without a credential")
        return is_allowed

    def count_handshake(self, source: str, error: OSError | None = None) -> None:
        """Count a TLS handshake against its address. It is refunded when the client authenticates."""
        self._handshake_limiter.try_acquire(source, time.monotonic())
        if error is not None:
            openssl_reason = getattr(error, "verify_message", None) or getattr(error, "reason", None)
            self._audit_handshake(source, openssl_reason or "the client did not finish the request")

    def _audit_handshake(self, source: str, reason: str) -> None:
        """Write an audit record of a failed TLS handshake, at a limited rate for each address."""
        if self._audit_limiter.try_acquire(source, time.monotonic()):
            self._agent.audit.record("", "TLS", "handshake", "denied", source, reason=reason)

    def check_connection(self, caller: ApiCaller) -> None:
        """Raise `HTTPForbidden` if no credential is accepted on this connection."""
        if caller.is_remote_plaintext and not self.tls.allows_plain_http:
            raise web.HTTPForbidden(text=NEEDS_TLS)
        if caller.user is not None and caller.user not in (ROOT_USER, os.geteuid()):
            raise web.HTTPForbidden(
                text=f"this socket is for root and for the agent's own user, not for user {caller.user}"
            )

    async def authenticate_login(self, caller: ApiCaller, login: BrowserLogin) -> Principal:
        """Return the principal of the credential behind a dashboard login. Raises `Unauthenticated`."""
        caller_at_login = replace(
            caller, certificate=login.certificate, user=login.user, claimed_name=login.claimed_name
        )
        return await self._authenticate_credential(caller_at_login, login.authorization)

    def find_authorization(self, headers: Mapping[str, str]) -> str | None:
        """Return the `Authorization` header of a request, or that of its dashboard session."""
        if (secret := read_session_secret(headers)) is None:
            return headers.get("Authorization")
        return login.authorization if (login := self.sessions.find(secret)) else None

    async def _identify(self, caller: ApiCaller, headers: Mapping[str, str]) -> Principal:
        """Return the principal of a request, from its dashboard session if it has one and else from its credential."""
        self.check_connection(caller)
        if (secret := read_session_secret(headers)) is None:
            check_browser_headers(caller, headers)
            return await self._authenticate_credential(caller, headers.get("Authorization"))

        # A dashboard session stands for the credential that logged in, which is authenticated again on each request.
        check_fetch_site(headers)
        if (login := await self.sessions.find_renewed(secret)) is None:
            raise Unauthenticated("this dashboard session has ended: log in again")
        if headers.get("Origin", login.origin) != login.origin:
            raise web.HTTPForbidden(text=f"this dashboard session accepts requests only from {login.origin}")
        principal = await self.authenticate_login(caller, login)
        # Access ends with the session or with its credential, whichever expires first.
        credential_expires_at = principal.expires_at or login.expires_at
        return replace(principal, expires_at=min(credential_expires_at, login.expires_at))

    async def _authenticate_credential(self, caller: ApiCaller, authorization: str | None) -> Principal:
        """Authenticate the first credential that the caller has: a token, a client certificate or a Unix user."""
        if authorization is not None:
            principal = await self._authenticate_token(caller, authorization)
        elif caller.certificate is not None:
            principal = await self._authenticate_issued(
                caller, CredentialKind.CERTIFICATE, credential_digest(caller.certificate)
            )
        elif caller.user is not None:
            # Root on a worker must not control the whole cluster, so only a voter's local user is an admin.
            principal = Principal(caller.name_unix_user(), VIEWER if self._agent.is_worker() else ADMIN)
        else:
            raise Unauthenticated("this request needs a credential", AUTHENTICATION_HINT)
        # Host clock: the later time counts, so that neither a slow host nor a slow leader extends a credential.
        now = max(time.time(), self._agent.clocks.now())
        if principal.expires_at is not None and principal.expires_at <= now:
            raise Unauthenticated(f"{principal.name} has expired: get a new credential")
        return principal

    async def _authenticate_token(self, caller: ApiCaller, authorization: str) -> Principal:
        """Authenticate a bearer token: the one in `api.token_file`, one issued by the cluster, or an OIDC ID token."""
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() == "bearer" and token.isascii():
            digest = credential_digest(token.encode())
            if hmac.compare_digest(digest, self._token_file_digest):
                return TOKEN_FILE_PRINCIPAL
            if token.startswith(API_TOKEN_PREFIX):
                return await self._authenticate_issued(caller, CredentialKind.TOKEN, digest)
            for authenticator in self.token_authenticators:
                if (principal := await authenticator(token)) is not None:
                    return principal
        raise Unauthenticated(f"{self._agent.name} does not recognize this token", AUTHENTICATION_HINT)

    async def _authenticate_issued(self, caller: ApiCaller, kind: CredentialKind, digest: str) -> Principal:
        """Authenticate a token or certificate that the cluster has issued, by looking up its digest."""
        await self._agent.consensus.catch_up_after_restart()  # to see revocations from while this node was down
        credential = self._find_credential(digest)
        # The credential may just have been created through another node. Asking the leader is costly, so a source that
        # has failed too often does not trigger it.
        source = caller.worker or caller.source  # a forwarded request counts against the worker that forwarded it
        if credential is None and self._failure_limiter.is_within_limit(source, time.monotonic()):
            await catch_up_with_leader(self._agent)
            credential = self._find_credential(digest)
        if credential is None or credential.kind is not kind:
            remedy = f"an admin can create one with 'swarmlet auth {kind}'"
            raise Unauthenticated(f"this {kind} is expired, unknown or revoked: {remedy}")
        return credential.principal

    def _find_credential(self, digest: str) -> Credential | None:
        """Look up a credential by digest, ignoring one with unknown fields: a newer release may have restricted it."""
        state = self._agent.consensus.replica.state
        matches = state.tables[CREDENTIALS].by["digest"].get(digest, {})
        stored = next(iter(matches.values()), None)  # a digest has at most one match
        # `unreadable` lists the objects with unknown fields. It is usually empty, which saves computing `stored.key`.
        if stored is None or (state.unreadable and stored.key in state.unreadable):
            return None
        credential: Credential = stored.value
        return credential


AUTHENTICATOR = web.AppKey("gate", Authenticator)
