"""Asks a certificate authority by ACME: RFC 8555, with the renewal times of RFC 9773.

Each call is one thing to ask, as `controllers.certificates.orders` has it; nothing is decided here. Requests are signed
with the account's key (ES256) and carry a nonce of the authority's. It gives those up when it likes, so a request whose
nonce is refused is sent again. Decision record 0134.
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
from typing import Any, TypeVar

import aiohttp
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec import MsgspecError, Struct
from msgspec.json import decode

import swarmlet
from swarmlet.cluster.pki.host_certificates import base64_url
from swarmlet.errors import SwarmletError, one_line
from swarmlet.network.certificates.core.orders import Offer, OrderStatus, Question

ANSWER_WITHIN_S = 30.0
ANSWER_BYTES_MAX = 1024 * 1024
ATTEMPTS_MAX = 10
"""For one request, while its nonce is refused."""
NONCES_KEPT_MAX = 20
PROBLEMS = "urn:ietf:params:acme:error:"
NO_ACCOUNT, BAD_NONCE, ALREADY_REPLACED = "accountDoesNotExist", "badNonce", "alreadyReplaced"
T = TypeVar("T")


class AuthorityUnreachable(SwarmletError):
    """It gives no answer, or none that says anything of what it was asked."""

    def __init__(self, problem: str, not_before_s: float = 0.0) -> None:
        super().__init__(one_line(problem))
        self.not_before_s = not_before_s


class AuthorityRefuses(SwarmletError):
    """`names`: what is wrong with each, where it says that. `not_before_s`: when to ask again at the earliest."""

    def __init__(self, kind: str, detail: str, names: Mapping[str, str], not_before_s: float) -> None:
        super().__init__(one_line(detail))
        self.kind, self.names, self.not_before_s = kind, names, not_before_s


# What it says, as far as it matters here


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
    authorizations: list[str]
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


class Renewal(Struct, frozen=True):
    """When an authority wants a certificate to be renewed."""

    window: tuple[float, float]
    """Wall times."""
    look_again_s: float


class _Reply(Struct, frozen=True):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def not_before_s(self) -> float:
        """How long it asks not to be asked again (RFC 9110, 10.2.3)."""
        text = self.headers.get("Retry-After", "")
        try:
            return float(text) if text.isdigit() else parsedate_to_datetime(text).timestamp() - time.time()
        except ValueError:
            return 0.0

    def read(self, kind: type[T]) -> T:
        """Raises `AuthorityUnreachable`."""
        try:
            return decode(self.body, type=kind)
        except (MsgspecError, UnicodeDecodeError) as error:
            raise AuthorityUnreachable(f"its answer is not understood: {error}") from error


class AcmeClient:
    """Each call raises `AuthorityUnreachable` or `AuthorityRefuses`."""

    def __init__(self, directory: str, key: EllipticCurvePrivateKey, account: str, ca_file: Path | None = None) -> None:
        """`account`: its URL; empty before it is registered."""
        self.account = account
        self._url, self._key, self._ca_file = directory, key, ca_file
        self._directory: _Directory | None = None
        self._nonces: list[str] = []
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def register(self, email: str) -> str:
        """The account's URL: the same one where this key is registered already."""
        self.account = ""
        wanted = {"termsOfServiceAgreed": True, "contact": [f"mailto:{email}"] if email else []}
        reply = await self._ask((await self._paths()).new_account, wanted)
        self.account = reply.headers.get("Location", "")
        return self.account

    async def order(self, names: Sequence[str], replaces: str) -> OrderStatus:
        """`replaces`: the certificate that it renews (RFC 9773, 5); empty where there is none."""
        paths = await self._paths()
        wanted: dict[str, Any] = {"identifiers": [{"type": "dns", "value": name} for name in names]}
        try:
            renewing = {"replaces": replaces} if replaces and paths.renewal_info else {}
            return _standing(await self._ask(paths.new_order, {**wanted, **renewing}))
        except AuthorityRefuses as error:
            if error.kind != ALREADY_REPLACED:
                raise
        return _standing(await self._ask(paths.new_order, wanted))

    async def look(self, url: str) -> OrderStatus:
        order = await self._ask(url)
        asked = await asyncio.gather(*(self._ask(each) for each in order.read(_Order).authorizations))
        return _standing(order, url, [_question(each.read(_Authorization)) for each in asked])

    async def prove(self, url: str) -> None:
        """Have it look for the answer."""
        await self._ask(url, {})

    async def finish(self, url: str, signing_request: bytes) -> None:
        await self._ask(url, {"csr": base64_url(signing_request)})

    async def take(self, url: str) -> bytes:
        """The certificate and its issuers', as PEM."""
        return (await self._ask(url)).body

    async def renewal(self, certificate: str) -> Renewal | None:
        """None: it leaves that to its clients."""
        path = (await self._paths()).renewal_info
        if not path or not certificate:
            return None
        reply = await self._send("GET", f"{path.rstrip('/')}/{certificate}")
        window = reply.read(_Renewal).suggested_window
        return Renewal((window.start.timestamp(), window.end.timestamp()), reply.not_before_s)

    # Requests

    async def _paths(self) -> _Directory:
        if self._directory is None:
            self._directory = (await self._send("GET", self._url)).read(_Directory)
        return self._directory

    async def _ask(self, url: str, payload: Mapping[str, Any] | None = None) -> _Reply:
        """Signed. Without a payload it only reads (RFC 8555, 6.3)."""
        for _ in range(ATTEMPTS_MAX):
            if not self._nonces:
                await self._send("HEAD", (await self._paths()).new_nonce)
            if not self._nonces:
                break
            body = signed(self._key, self.account, url, self._nonces.pop(), payload)
            try:
                return await self._send("POST", url, body)
            except AuthorityRefuses as error:
                if error.kind != BAD_NONCE:
                    raise
        raise AuthorityUnreachable("it takes none of its own nonces")

    async def _send(self, method: str, url: str, body: bytes = b"") -> _Reply:
        if self._session is None:
            trusted = await asyncio.to_thread(ssl.create_default_context, cafile=self._ca_file)
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=trusted),
                headers={"User-Agent": f"swarmlet/{swarmlet.__version__}", "Content-Type": "application/jose+json"},
                timeout=aiohttp.ClientTimeout(ANSWER_WITHIN_S),
                trust_env=True,  # a host may have to ask by a proxy
            )
        try:
            async with self._session.request(method, url, data=body or None) as answer:
                content = bytearray()
                async for part in answer.content.iter_any():
                    content += part
                    if len(content) > ANSWER_BYTES_MAX:
                        raise AuthorityUnreachable("its answer has no end")
                reply = _Reply(answer.status, answer.headers, bytes(content))
        except aiohttp.ClientConnectorCertificateError as error:
            hint = "install ca-certificates on this node, or set ca_file"
            raise AuthorityUnreachable(f"its own certificate is not trusted: {hint}") from error
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise AuthorityUnreachable(str(error) or "no answer in time") from error
        if nonce := reply.headers.get("Replay-Nonce"):
            self._nonces = [*self._nonces, nonce][-NONCES_KEPT_MAX:]
        if reply.status >= 400:
            raise _refusal(reply)
        return reply


def _refusal(reply: _Reply) -> SwarmletError:
    problem = reply.read(_Problem) if "json" in reply.headers.get("Content-Type", "") else _Problem()
    detail = problem.detail or f"it answers with status {reply.status}"
    if reply.status >= 500 or (reply.status == HTTPStatus.TOO_MANY_REQUESTS and not problem.type):
        return AuthorityUnreachable(detail, reply.not_before_s)
    names = {each.identifier.value: each.detail for each in problem.subproblems if each.identifier}
    return AuthorityRefuses(problem.type.removeprefix(PROBLEMS), detail, names, reply.not_before_s)


def _standing(order: _Reply, url: str = "", questions: Sequence[Question] = ()) -> OrderStatus:
    told = order.read(_Order)
    return OrderStatus(
        url=url or order.headers.get("Location", ""),
        status=told.status,
        questions=tuple(questions),
        finish_url=told.finalize,
        certificate_url=told.certificate,
        problem=told.error.detail if told.error else "",
        look_again_s=order.not_before_s,
    )


def _question(told: _Authorization) -> Question:
    offers = [Offer(each.type, each.url, each.token, each.status == "pending") for each in told.challenges]
    problems = (each.error.detail for each in told.challenges if each.error)
    name = f"*.{told.identifier.value}" if told.wildcard else told.identifier.value
    return Question(name, told.status, tuple(offers), next(problems, ""))


# Signatures (RFC 7515)


def signed(
    key: EllipticCurvePrivateKey, account: str, url: str, nonce: str, payload: Mapping[str, Any] | None
) -> bytes:
    """Without an account the request says which key it is signed with."""
    who = {"kid": account} if account else {"jwk": _public(key)}
    head = base64_url(json.dumps({"alg": "ES256", "nonce": nonce, "url": url, **who}).encode())
    body = "" if payload is None else base64_url(json.dumps(payload).encode())
    r, s = decode_dss_signature(key.sign(f"{head}.{body}".encode(), ECDSA(SHA256())))
    signature = base64_url(r.to_bytes(32) + s.to_bytes(32))
    return json.dumps({"protected": head, "payload": body, "signature": signature}).encode()


def thumbprint_of(key: EllipticCurvePrivateKey) -> str:
    """RFC 7638."""
    return base64_url(sha256(json.dumps(_public(key), sort_keys=True, separators=(",", ":")).encode()).digest())


def _public(key: EllipticCurvePrivateKey) -> dict[str, str]:
    numbers = key.public_key().public_numbers()
    return {
        "crv": "P-256",
        "kty": "EC",
        **{each: base64_url(getattr(numbers, each).to_bytes(32)) for each in ("x", "y")},
    }
