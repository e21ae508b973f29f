"""ACME client (RFC 8555), with renewal information (RFC 9773).

Each method performs one operation and makes no decisions; `core.orders` does that. Requests are signed with the account
key (ES256) and carry a nonce from the CA. The CA may expire nonces at any time, so a request with a rejected nonce is
retried.
"""

import asyncio
import json
import ssl
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from email.utils import parsedate_to_datetime
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any, TypeVar

from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec import Meta, MsgspecError, Struct
from msgspec.json import decode
from yarl import URL

import swarmlet
from swarmlet.cluster.pki.host_certificates import base64_url
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.ingress.certificates.core.orders import AcmeAuthorization, AcmeChallengeOffer, AcmeOrderStatus
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.http import HttpClient, read_body, translate_errors
from swarmlet.outbound.rules import OutboundRules

REQUEST_TIMEOUT_S = 30.0
RESPONSE_BYTES_MAX = 1024 * 1024
ATTEMPTS_MAX = 10
"""The most attempts for one request whose nonce is rejected."""
CACHED_NONCES_MAX = 20
AUTHORIZATIONS_MAX = 100
"""An order has one authorization per domain name, and fetching each authorization takes one request."""
HEADERS = {"User-Agent": f"swarmlet/{swarmlet.__version__}", "Content-Type": "application/jose+json"}
ERROR_TYPE_PREFIX = "urn:ietf:params:acme:error:"
NO_ACCOUNT = "accountDoesNotExist"
INVALID_CONTACT = "invalidContact"
BAD_NONCE = "badNonce"
RATE_LIMITED = "rateLimited"
T = TypeVar("T")


class CaUnreachable(SwarmletError):
    """The CA did not respond, or its response was unusable."""

    def __init__(self, problem: str, not_before_s: float = 0.0) -> None:
        super().__init__(escape_unprintable(problem))
        self.not_before_s = not_before_s


class CaRejectedRequest(SwarmletError):
    """The CA rejected a request.

    `names` holds the problem with each domain name, if given. `not_before_s` is the minimum delay before a retry.
    """

    def __init__(self, kind: str, detail: str, names: Mapping[str, str], not_before_s: float) -> None:
        super().__init__(escape_unprintable(detail))
        self.kind = kind
        self.names = names
        self.not_before_s = not_before_s

    def blames_some_name(self, *, is_new_order: bool) -> bool:
        """Return whether an order with the same names would be rejected again (RFC 8555, §6.7)."""
        # For an existing order, `malformed` can also mean that it has expired.
        if self.kind == "malformed":
            return is_new_order
        return self.kind in ("rejectedIdentifier", "unsupportedIdentifier", "caa")


# ACME resources, reduced to the fields in use


class _Identifier(Struct):
    value: str


class _Problem(Struct):
    type: str = ""
    detail: str = ""
    subproblems: list["_Subproblem"] = []


class _Subproblem(_Problem):
    identifier: _Identifier | None = None


class _Directory(Struct, rename="camel"):
    new_nonce: str
    new_account: str
    new_order: str
    renewal_info: str = ""


class _Order(Struct):
    status: str
    authorizations: Annotated[list[str], Meta(max_length=AUTHORIZATIONS_MAX)]
    finalize: str
    certificate: str = ""
    error: _Problem | None = None


class _Challenge(Struct):
    type: str
    url: str
    token: str = ""
    status: str = "pending"
    error: _Problem | None = None


class _Authorization(Struct):
    identifier: _Identifier
    status: str
    challenges: list[_Challenge]
    wildcard: bool = False


class _Window(Struct):
    start: datetime
    end: datetime


class _Renewal(Struct, rename="camel"):
    suggested_window: _Window


class RenewalInfo(Struct, frozen=True):
    """The CA's suggested renewal window for a certificate."""

    window: tuple[float, float]
    """Start and end as Unix times."""
    retry_after_s: float


class _Reply(Struct, frozen=True):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def not_before_s(self) -> float:
        """The delay that the Retry-After header requests (RFC 9110, 10.2.3)."""
        text = self.headers.get("Retry-After", "")
        try:
            # Host clock: the date is another server's, and only delays a retry.
            return float(text) if text.isdigit() else parsedate_to_datetime(text).timestamp() - time.time()
        except ValueError:
            return 0.0

    def read(self, kind: type[T]) -> T:
        """Decode the JSON body. Raises `CaUnreachable`."""
        try:
            return decode(self.body, type=kind)
        except (MsgspecError, UnicodeDecodeError) as error:
            raise CaUnreachable(f"its response is invalid: {error}") from error


class AcmeClient:
    """Client for one account at an ACME CA. Its requests raise `CaUnreachable` or `CaRejectedRequest`."""

    def __init__(
        self,
        outbound: OutboundRules,
        directory: str,
        key: EllipticCurvePrivateKey,
        account: str,
        ca_file: Path | None = None,
    ) -> None:
        """`account` is the account URL, or empty before registration."""
        self.account = account
        self._url = directory
        self._key = key
        self._ca_file = ca_file
        self._directory: _Directory | None = None
        self._nonces: list[str] = []
        self._outbound = outbound.trust_configured_url(directory)
        self._session: tuple[HttpClient, ssl.SSLContext] | None = None

    async def close(self) -> None:
        """Close the HTTP session."""
        if self._session is not None:
            client, _ = self._session
            await client.close()

    async def register(self, email: str) -> str:
        """Register the account and return its URL. A key that is already registered gets the same URL."""
        self.account = ""  # without an account URL, the request carries the public key, as a registration must
        payload = {"termsOfServiceAgreed": True, "contact": [f"mailto:{email}"] if email else []}
        reply = await self._post_signed((await self._fetch_directory()).new_account, payload)
        self.account = reply.headers.get("Location", "")
        return self.account

    async def update_contact(self, email: str) -> None:
        """Replace the address of the registered account (RFC 8555, 7.3.2)."""
        await self._post_signed(self.account, {"contact": [f"mailto:{email}"]})

    async def create_order(self, names: Sequence[str], replaces: str) -> AcmeOrderStatus:
        """Create a certificate order. `replaces` is the id of the certificate being renewed (RFC 9773, 5), or empty."""
        directory = await self._fetch_directory()
        payload: dict[str, Any] = {"identifiers": [{"type": "dns", "value": name} for name in names]}
        if replaces and directory.renewal_info:
            try:
                reply = await self._post_signed(directory.new_order, {**payload, "replaces": replaces})
                return _parse_order_status(reply)
            except CaRejectedRequest as error:
                # The CA refuses to replace a certificate that is another account's, already replaced or forgotten.
                # The error types for that vary, and the order works without `replaces`.
                if error.kind == RATE_LIMITED:
                    raise
        return _parse_order_status(await self._post_signed(directory.new_order, payload))

    async def fetch_order(self, url: str) -> AcmeOrderStatus:
        """Fetch the status of an order and its authorizations."""
        order = await self._post_signed(url)
        authorization_urls = order.read(_Order).authorizations
        replies = await asyncio.gather(*map(self._post_signed, authorization_urls))
        authorizations = [_convert_authorization(reply.read(_Authorization)) for reply in replies]
        return _parse_order_status(order, url, authorizations)

    async def validate_challenge(self, url: str) -> None:
        """Ask the CA to validate a challenge."""
        await self._post_signed(url, {})

    async def finalize_order(self, url: str, signing_request: bytes) -> None:
        """Finalize an order by submitting the certificate signing request."""
        await self._post_signed(url, {"csr": base64_url(signing_request)})

    async def download_certificate(self, url: str) -> bytes:
        """Download the certificate chain as PEM."""
        return (await self._post_signed(url)).body

    async def fetch_renewal_info(self, certificate: str) -> RenewalInfo | None:
        """Fetch the suggested renewal window for a certificate's id, or return None if the CA offers none."""
        path = (await self._fetch_directory()).renewal_info
        if not path or not certificate:
            return None
        reply = await self._send("GET", f"{path.rstrip('/')}/{certificate}")
        window = reply.read(_Renewal).suggested_window
        return RenewalInfo((window.start.timestamp(), window.end.timestamp()), reply.not_before_s)

    # Requests

    async def _fetch_directory(self) -> _Directory:
        """Return the CA's directory of endpoint URLs, fetching it on first use."""
        if self._directory is None:
            self._directory = (await self._send("GET", self._url)).read(_Directory)
        return self._directory

    async def _post_signed(self, url: str, payload: Mapping[str, Any] | None = None) -> _Reply:
        """Send a signed request. Without a payload it is a POST-as-GET (RFC 8555, 6.3)."""
        for _ in range(ATTEMPTS_MAX):
            if not self._nonces:
                # `_send` adds the response's nonce to `_nonces`.
                await self._send("HEAD", (await self._fetch_directory()).new_nonce)
            if not self._nonces:
                break  # the CA has sent none even on request
            body = sign_jws(self._key, self.account, url, self._nonces.pop(), payload)
            try:
                return await self._send("POST", url, body)
            except CaRejectedRequest as error:
                if error.kind != BAD_NONCE:
                    raise
        raise CaUnreachable("it rejects its own nonces")

    async def _send(self, method: str, url: str, body: bytes = b"") -> _Reply:
        """Send one HTTP request and save the response's nonce. Raises `CaUnreachable` or `CaRejectedRequest`."""
        if self._session is None:
            tls_context = await asyncio.to_thread(ssl.create_default_context, cafile=self._ca_file)
            # A concurrent request may have created the session during the await.
            self._session = self._session or (HttpClient(self._outbound, REQUEST_TIMEOUT_S), tls_context)
        client, tls_context = self._session
        try:
            with translate_errors(url):
                async with (
                    asyncio.timeout(REQUEST_TIMEOUT_S),
                    await client.request(method, URL(url), HEADERS, tls_context, body or None) as response,
                ):
                    reply = _Reply(response.status, response.headers, await read_body(response, RESPONSE_BYTES_MAX))
        except RequestFailed as error:
            if isinstance(error.__cause__, ssl.SSLCertVerificationError):
                hint = "install ca-certificates on this node, or set ca_file"
                raise CaUnreachable(f"its TLS certificate is not trusted: {hint}") from error
            raise CaUnreachable(str(error)) from error

        # Error responses carry a nonce too, which the retry after `badNonce` needs.
        if nonce := reply.headers.get("Replay-Nonce"):
            self._nonces = [*self._nonces, nonce][-CACHED_NONCES_MAX:]
        if reply.status >= 300:
            raise _error_from_reply(reply)
        return reply


def _error_from_reply(reply: _Reply) -> SwarmletError:
    """Convert an error response: to `CaUnreachable` for an outage or overload, otherwise to `CaRejectedRequest`."""
    problem = reply.read(_Problem) if "json" in reply.headers.get("Content-Type", "") else _Problem()
    detail = problem.detail or f"it returned status {reply.status}"
    # A 429 with an ACME problem type is a rate limit on this request. Without one, the server is merely overloaded.
    is_overloaded = reply.status == HTTPStatus.TOO_MANY_REQUESTS and not problem.type
    if reply.status >= 500 or is_overloaded:
        return CaUnreachable(detail, reply.not_before_s)
    names = {
        subproblem.identifier.value: subproblem.detail for subproblem in problem.subproblems if subproblem.identifier
    }
    return CaRejectedRequest(problem.type.removeprefix(ERROR_TYPE_PREFIX), detail, names, reply.not_before_s)


def _parse_order_status(
    order: _Reply, url: str = "", authorizations: Sequence[AcmeAuthorization] = ()
) -> AcmeOrderStatus:
    parsed = order.read(_Order)
    return AcmeOrderStatus(
        url=url or order.headers.get("Location", ""),
        status=parsed.status,
        authorizations=tuple(authorizations),
        finalize_url=parsed.finalize,
        certificate_url=parsed.certificate,
        problem=parsed.error.detail if parsed.error else "",
        retry_after_s=order.not_before_s,
    )


def _convert_authorization(authorization: _Authorization) -> AcmeAuthorization:
    offers = [
        AcmeChallengeOffer(challenge.type, challenge.url, challenge.token, challenge.status == "pending")
        for challenge in authorization.challenges
    ]
    problems = (challenge.error.detail for challenge in authorization.challenges if challenge.error)
    name = f"*.{authorization.identifier.value}" if authorization.wildcard else authorization.identifier.value
    return AcmeAuthorization(name, authorization.status, tuple(offers), next(problems, ""))


# Signatures (RFC 7515)


def sign_jws(
    key: EllipticCurvePrivateKey, account: str, url: str, nonce: str, payload: Mapping[str, Any] | None
) -> bytes:
    """Build a signed JWS request body. Without an account URL, it embeds the public key."""
    key_header = {"kid": account} if account else {"jwk": _public_jwk(key)}
    protected_header = base64_url(json.dumps({"alg": "ES256", "nonce": nonce, "url": url, **key_header}).encode())
    body = "" if payload is None else base64_url(json.dumps(payload).encode())
    # JWS encodes an ECDSA signature as its two 32-byte integers concatenated, not in DER (RFC 7518, 3.4).
    r, s = decode_dss_signature(key.sign(f"{protected_header}.{body}".encode(), ECDSA(SHA256())))
    signature = base64_url(r.to_bytes(32) + s.to_bytes(32))
    return json.dumps({"protected": protected_header, "payload": body, "signature": signature}).encode()


def jwk_thumbprint(key: EllipticCurvePrivateKey) -> str:
    """Return the JWK thumbprint of an account key (RFC 7638)."""
    return base64_url(sha256(json.dumps(_public_jwk(key), sort_keys=True, separators=(",", ":")).encode()).digest())


def _public_jwk(key: EllipticCurvePrivateKey) -> dict[str, str]:
    numbers = key.public_key().public_numbers()
    x = base64_url(numbers.x.to_bytes(32))
    y = base64_url(numbers.y.to_bytes(32))
    return {"crv": "P-256", "kty": "EC", "x": x, "y": y}
