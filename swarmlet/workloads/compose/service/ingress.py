"""`x-swarmlet: ingress`: at which hosts and paths nodes answer HTTP for a service, and on what conditions.

A host alone is enough. The port is the one that the service names otherwise (`port_of`).
"""

import base64
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from swarmlet.errors import shown
from swarmlet.model.secrets import SecretKind, owner_of, secret_id
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, IngressCanary, PlainHttp, RequestRate
from swarmlet.workloads.compose import scalars as read
from swarmlet.workloads.compose.keys import EMPTY, Fields, Section, each, key, needed, part
from swarmlet.workloads.compose.marks import Mapping, Node, Sequence
from swarmlet.workloads.compose.reading import StackReading, nearest, refused
from swarmlet.workloads.compose.service.callers import addresses

HTTP_PORT = 80
ROUTES_MAX = 500
"""Of one service: every node has them all in memory, and a certificate for each host."""
HEADERS_MAX, USERS_MAX = 100, 1_000
REQUESTS_MAX = 1_000_000
TIMEOUT_S_MAX = 24 * 3600.0
_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
HOST = re.compile(rf"(?=.{{1,253}}$)(\*\.)?{_LABEL}(\.{_LABEL})*")
"""Lower case, as certificates have it."""
_PATH = r"/[A-Za-z0-9._~!$&'()+,;=:@%/-]*"
_URL = re.compile(rf"https?://(?P<host>{_LABEL}(\.{_LABEL})*)(:[0-9]{{1,5}})?(?P<path>{_PATH})?")
_HEADER = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_HEADER_VALUE = re.compile(r"[\t -~]{0,4000}")
_OF_CONNECTIONS = frozenset(
    {"connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"}
)
"""Headers that each connection has its own of (RFC 9110, 7.6.1)."""
BCRYPT = re.compile(r"\$2[abxy]?\$(0[4-9]|1[0-4])\$[./A-Za-z0-9]{53}")
"""At a higher cost each password would take seconds of a processor."""
_PROXY_LABEL = re.compile(r"(?i:traefik\.)|caddy(_[0-9]+)?(\.|$)")


def is_proxy_label(name: str) -> bool:
    """Return whether a label configures Traefik or Caddy."""
    return _PROXY_LABEL.match(name) is not None


def host_name(node: Node, written: str) -> str:
    """Empty for any."""
    found = written.lower().removesuffix(".")
    if found == "*":
        return ""
    if HOST.fullmatch(found):
        return found
    bare = re.sub(r"^[a-z]+://|[:/].*$", "", found)
    if bare != found and HOST.fullmatch(bare):
        raise refused(node, f"{shown(written)} is more than a host, write {bare} here, and a path at 'path'")
    raise refused(node, f"{shown(written)} is no host name, write one like shop.example.com or *.example.com")


def _hosts(node: Node) -> tuple[str, ...]:
    written = node.items if isinstance(node, Sequence) else (node,)
    if not 1 <= len(written) <= ROUTES_MAX:
        raise refused(node, f"has {len(written)} hosts, write 1 to {ROUTES_MAX}, or remove it for any host")
    return tuple(dict.fromkeys(host_name(each, read.string(each)) for each in written))


def url_path(node: Node, written: str) -> str:
    if "*" in written:
        raise refused(node, f"{shown(written)} has a *, write the path alone: all below it is meant, too")
    return read.checked(node, written, _PATH, "is no path of a URL, write one like /api")


class ExactPath(Fields):
    exact = needed(lambda node: url_path(node, read.string(node)), "/api")


def _path(node: Node, reading: StackReading) -> tuple[str, bool]:
    """And whether it is meant alone."""
    if isinstance(node, Mapping):
        return ExactPath(node, reading).exact, True
    return url_path(node, read.string(node)).rstrip("/") or "/", False


def is_below(asked: str, path: str, *, is_exact: bool) -> bool:
    """Whether a route for `path` takes what is asked for."""
    return asked == path if is_exact else f"{asked}/".startswith(f"{path.rstrip('/')}/")


def _redirect(node: Node) -> str:
    written = read.string(node)
    if not _URL.fullmatch(written):
        raise refused(node, f"{shown(written)} is nowhere to send clients, write one like https://shop.example.com")
    return written


def header_fault(name: str, value: str) -> str:
    """Why it can't be sent; empty where it can."""
    if name.lower() in _OF_CONNECTIONS:
        return f"{shown(name)} is each connection's own, remove it"
    if not _HEADER.fullmatch(name) or not _HEADER_VALUE.fullmatch(value):
        return f"{shown(name)} can't be sent, write a header's name and its value, like X-Env: prod"
    return ""


def _headers(node: Node) -> dict[str, str]:
    found = {pair.name: pair.value or "" for pair in read.pairs(node)}
    for name, value in found.items():
        if fault := header_fault(name, value):
            raise refused(node, fault)
    if len(found) > HEADERS_MAX:
        raise refused(node, f"has {len(found)} headers, write at most {HEADERS_MAX}")
    return found


class Headers(Fields):
    request = key(_headers, EMPTY)
    response = key(_headers, EMPTY)


def _users(node: Node) -> dict[str, str]:
    found = {pair.name: pair.value or "" for pair in read.pairs(node)}
    for name, hashed in found.items():
        if ":" in name or not BCRYPT.fullmatch(hashed):
            raise refused(
                node,
                f"{shown(name)} has no hash of a password there: write what 'htpasswd -nB NAME' prints behind the ':', "
                "with each $ twice ($$2y$$…)",
            )
    if not 1 <= len(found) <= USERS_MAX:
        raise refused(node, f"has {len(found)} users, write 1 to {USERS_MAX}, or remove it")
    return found


class RateSection(Section[RequestRate]):
    requests = needed(read.integer(1, REQUESTS_MAX), "100")
    per_s = key(read.positive_duration, 1.0, name="per")
    burst = key(read.integer(1, REQUESTS_MAX), None)

    def meaning(self) -> RequestRate:
        return RequestRate(requests_per_s=self.requests / self.per_s, burst=self.burst or self.requests)


class CanarySection(Section[IngressCanary]):
    model = IngressCanary
    service = needed(read.string, "web-next")
    percent = needed(read.integer(1, 100), "10")


@dataclass(frozen=True, slots=True)
class RouteCertificate:
    """A deploy imports it. It is no part of the service's specification, which is stored unsealed."""

    hosts: tuple[str, ...]
    """Empty where the route is for any host."""
    chain_pem: bytes = field(repr=False)
    key_pem: bytes = field(repr=False)
    node: Node = field(compare=False)


def _secret(node: Node, reading: StackReading) -> bytes:
    """Its content; empty where that is not here, which is reported at the secret."""
    name, declared = read.string(node), reading.contents.get("secrets", {})
    if name not in declared:
        # Not quoted: somebody may have written the private key itself here.
        remedy = nearest(name, declared, "the name of one below 'secrets:' at the top level")
        raise refused(node, f"is no declared secret, {remedy}")
    found = declared[name]
    if found is None:
        return b""
    if owner_of(found.source) is None:
        raise refused(node, "is external, write a secret with 'file' or use `swarmlet network cert import`")
    reading.sealable.pop(secret_id(SecretKind.SECRET, found.source), None)  # a peer has to check the certificate
    return base64.b64decode(found.content_base64)


class CertificateSecrets(Fields):
    chain_pem = needed(_secret, "shop-cert", name="cert")
    key_pem = needed(_secret, "shop-key", name="key")


class RouteFields(Fields):
    hosts = key(_hosts, ("",), name="host")
    path = key(_path, ("/", False), below=ExactPath)
    port = key(read.port_number, None)
    protocol = key(read.one_of("http", "h2c", "grpc"), "http")
    strips_path = key(read.boolean, False, name="strip_path")
    redirect = key(_redirect, "")
    plain = key(read.one_of(*PlainHttp), PlainHttp.AUTO, name="http")
    headers = part(Headers)
    users = key(_users, EMPTY, name="basic_auth")
    allow_from = key(each(addresses), ())
    body_bytes_max = key(read.size, 0, name="max_body")
    answer_within_s = key(read.at_most(read.positive_duration, TIMEOUT_S_MAX), 60.0, name="timeout")
    rate = key(RateSection.read, None, name="rate_limit")
    is_sticky = key(read.boolean, False, name="sticky")
    canary = key(CanarySection.read, None)
    secrets = key(CertificateSecrets, None, name="certificate")

    @property
    def certificate(self) -> RouteCertificate | None:
        if self.secrets is None:
            return None
        hosts = tuple(filter(None, self.hosts))
        return RouteCertificate(hosts, self.secrets.chain_pem, self.secrets.key_pem, self.secrets.node)

    def check(self) -> None:
        if not self.has("redirect"):
            return
        for name in ("port", "protocol", "strip_path", "timeout", "sticky", "canary"):
            self.refuse(name, "is for a service that is asked, and 'redirect' asks none: remove one of the two")
        path, is_exact = self.path
        goes_to = _URL.fullmatch(self.redirect)
        if goes_to and goes_to["host"] in self.hosts and is_below(goes_to["path"] or "/", path, is_exact=is_exact):
            message = "sends clients to where they are, write another host, or 'http: redirect' for HTTPS"
            self.refuse("redirect", message)

    def routes(self, port: int) -> Iterator[HttpRoute]:
        """`port`: where none is written."""
        path, is_exact = self.path
        policy = self.built(
            HttpPolicy,
            is_exact=is_exact,
            is_http2=self.protocol != "http",
            redirect=self.redirect if is_exact else self.redirect.rstrip("/"),
            request_headers=self.headers.request,
            response_headers=self.headers.response,
        )
        for host in self.hosts:
            yield HttpRoute(host=host, path=path, port=self.port or port, policy=policy)


def port_of(named: Collection[int]) -> int | None:
    """Where a service answers HTTP that names these ports of its own. None where that could be several."""
    if len(named) == 1:
        return next(iter(named))
    return HTTP_PORT if not named or HTTP_PORT in named else None
