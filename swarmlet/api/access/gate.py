"""Authentication of API requests.

The first of these credentials that a request has is used; an invalid one is rejected without trying the next.

1. A bearer token: the one in `api.token_file` (an admin), one issued by the cluster, or an OIDC ID token.
2. A client certificate that the cluster issued and still lists. A CA signature alone is not enough, so a node's
certificate grants no access.
3. The Unix socket, for root and the agent's own user: an admin on a voter, a viewer on a worker.

Loopback is not trusted: every local user and every host-network container can reach it. Only token digests are
compared, so response times reveal nothing about a token.
"""

import hashlib
import hmac
import os
import time
from collections.abc import Awaitable, Callable, Mapping

from aiohttp import web

from swarmlet.api.access.callers import ApiCaller, check_browser_headers
from swarmlet.api.access.limits import ConnectionOwners, RequestRates
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.peer import Peer
from swarmlet.api.rights import catch_up
from swarmlet.model.access import CREDENTIALS, AccessGrant, AccessRole, Credential, CredentialKind, Principal, Right
from swarmlet.model.token_forms import API_TOKEN_PREFIX

FAILURES_PART = 0.1
"""The allowed rate of authentication failures per address, as a fraction of the request rate limit."""
REPORTS_PER_S = 1.0
"""The rate limit for audit records about one address's TLS handshakes."""
ROOT_USER = 0
ADMIN, VIEWER = (AccessGrant(role=AccessRole.ADMIN),), (AccessGrant(role=AccessRole.VIEWER),)
OF_TOKEN_FILE = Principal("token-file", ADMIN)
HOW_TO = (
    "send 'Authorization: Bearer …' (the CLI reads SWARMLET_TOKEN) with a token of 'swarmlet auth token', run "
    "'swarmlet auth login' if the cluster has OIDC, or use the command as root on a voter's host, by its Unix socket"
)
NEEDS_TLS = "this API takes no plain HTTP from the network: write https://…, and revoke a token that was sent this way"

Bearer = Callable[[str], Awaitable[Principal | None]]
"""An authenticator for another kind of token. It returns None for other kinds, or raises `Unauthenticated`."""


class Unauthenticated(web.HTTPUnauthorized):
    """An HTTP 401 response with a bearer challenge."""

    def __init__(self, text: str) -> None:
        super().__init__(text=text, headers={"WWW-Authenticate": "Bearer"})


def digest_of(credential: bytes) -> str:
    """Return the SHA-256 hex digest of a token or certificate."""
    return hashlib.sha256(credential).hexdigest()


class Gatekeeper:
    """Authenticates and rate-limits API requests and TLS handshakes."""

    def __init__(self, peer: Peer, token: str | None, tls: ApiTls, requests_per_s: float) -> None:
        """Create the authenticator. `token` is the content of `api.token_file`."""
        self.bearers: list[Bearer] = []
        self._peer, self.tls, self.connections = peer, tls, ConnectionOwners()
        self._requests, self._failures = RequestRates(requests_per_s), RequestRates(requests_per_s * FAILURES_PART)
        self._handshakes, self._reports = RequestRates(requests_per_s * FAILURES_PART), RequestRates(REPORTS_PER_S)
        self._file_digest = digest_of(token.encode()) if token else ""

    async def authenticate(self, caller: ApiCaller, headers: Mapping[str, str]) -> Principal:
        """Return the principal that made a request.

        Raises `Unauthenticated`, `HTTPForbidden` or `HTTPTooManyRequests`.
        """
        try:
            return await self._identify(caller, headers)
        except Unauthenticated:
            if self._failures.take(caller.worker or caller.source, time.monotonic()):
                raise
        raise web.HTTPTooManyRequests(text=f"too many requests from {caller.source} had no valid credential: {HOW_TO}")

    def count(self, caller: ApiCaller, principal: Principal) -> None:
        """Count a request against its principal's limits. Raises `HTTPTooManyRequests`."""
        is_limited = caller.user is None and principal is not OF_TOKEN_FILE and not principal.may(Right.ADMINISTER)
        is_first = self.connections.is_stranger(caller.descriptor)
        self.connections.claim(caller.descriptor, principal.name, is_limited=is_limited)
        if is_first:
            self._handshakes.give_back(caller.source)
        if is_limited and not self._requests.take(principal.name, time.monotonic()):
            raise web.HTTPTooManyRequests(text=f"{principal.name} asks more often than api.requests_per_s allows")

    def may_shake_hands(self, source: str) -> bool:
        """Return True if the address is within its TLS handshake rate limit."""
        has_room = self._handshakes.has_room(source, time.monotonic())
        if not has_room:
            self._report(source, "too many handshakes without a credential")
        return has_room

    def count_handshake(self, source: str, error: OSError | None = None) -> None:
        """Count a TLS handshake against its address. It is refunded when the client authenticates."""
        self._handshakes.take(source, time.monotonic())
        if error is not None:
            of_openssl = getattr(error, "verify_message", None) or getattr(error, "reason", None)
            self._report(source, of_openssl or "the client did not finish it")

    def _report(self, source: str, reason: str) -> None:
        if self._reports.take(source, time.monotonic()):
            self._peer.audit.record("", "TLS", "handshake", "denied", source, reason=reason)

    async def _identify(self, caller: ApiCaller, headers: Mapping[str, str]) -> Principal:
        if caller.is_exposed and not self.tls.takes_plain:
            raise web.HTTPForbidden(text=NEEDS_TLS)
        if caller.user is not None and caller.user not in (ROOT_USER, os.geteuid()):
            raise web.HTTPForbidden(
                text=f"this socket is for root and for the agent's own user, not for user {caller.user}"
            )
        check_browser_headers(caller, headers)
        if (authorization := headers.get("Authorization")) is not None:
            principal = await self._of_token(caller, authorization)
        elif caller.certificate is not None:
            principal = await self._issued(caller, CredentialKind.CERTIFICATE, digest_of(caller.certificate))
        elif caller.user is not None:
            principal = Principal(f"unix:{caller.user}", VIEWER if self._peer.is_worker() else ADMIN)
        else:
            raise Unauthenticated(f"this request needs a credential: {HOW_TO}")
        if principal.expires_at is not None and principal.expires_at <= time.time():
            raise Unauthenticated(f"{principal.name} has expired: get a new credential")
        return principal

    async def _of_token(self, caller: ApiCaller, authorization: str) -> Principal:
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() == "bearer" and token.isascii():
            digest = digest_of(token.encode())
            if hmac.compare_digest(digest, self._file_digest):
                return OF_TOKEN_FILE
            if token.startswith(API_TOKEN_PREFIX):
                return await self._issued(caller, CredentialKind.TOKEN, digest)
            for bearer in self.bearers:
                if (principal := await bearer(token)) is not None:
                    return principal
        raise Unauthenticated(f"{self._peer.name} does not know this token: {HOW_TO}")

    async def _issued(self, caller: ApiCaller, kind: CredentialKind, digest: str) -> Principal:
        await self._peer.consensus.recall()  # after a restart, the log's tail may hold a revocation
        credential = self._find(digest)
        if credential is None and self._failures.has_room(caller.worker or caller.source, time.monotonic()):
            await catch_up(self._peer)
            credential = self._find(digest)
        if credential is None or credential.kind is not kind:
            remedy = f"an admin makes one by 'swarmlet auth {kind}'"
            raise Unauthenticated(f"this {kind} is expired, unknown or revoked: {remedy}")
        return credential.principal

    def _find(self, digest: str) -> Credential | None:
        """Look up a credential by digest, ignoring one with unknown fields: a newer release may have restricted it."""
        state = self._peer.consensus.replica.state
        stored = next(iter(state.tables[CREDENTIALS].by["digest"].get(digest, {}).values()), None)
        return None if stored is None or (state.unreadable and stored.key in state.unreadable) else stored.value


GATE = web.AppKey("gate", Gatekeeper)
