"""Parse a service's HTTP routes in `x-swarmlet.ingress`; `key(parser, default)` declares one Compose key.

A host name alone is a complete route. The port defaults to the one that the service declares elsewhere
(`choose_http_port`).
"""

import base64
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmlet._util.linear_regex import Substitution
from swarmlet.compose import scalars as read
from swarmlet.compose.empty_values import EmptyRule, empty_value_error
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    ConvertibleMapping,
    key,
    list_key,
    list_reader,
    nested_key,
    read_named_entries,
    required_key,
)
from swarmlet.compose.parse_context import ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.service.callers import read_cidr
from swarmlet.compose.yaml_nodes import Mapping, MappingEntry, Node, Sequence
from swarmlet.errors import quote_for_message
from swarmlet.model.secrets import SecretKind, secret_id, secret_owner_stack
from swarmlet.model.service.ingress import (
    CA_CHARS_MAX,
    BackendTls,
    ForwardAuth,
    HttpPolicy,
    HttpRoute,
    PathRewrite,
    PlainHttpMode,
    RegexRedirect,
    RequestRateLimit,
    SharedMiddleware,
)

HTTP_PORT = 80
ROUTES_MAX = 500
"""Maximum number of routes per service. Every node keeps all routes in memory, with a certificate per host."""
HEADERS_MAX = 100
USERS_MAX = 1_000
STEPS_MAX = 10
"""Maximum length of each list of redirects, rewrites, auth services and middlewares."""
REQUESTS_MAX = 1_000_000
TIMEOUT_S_MAX = 24 * 3600.0
_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
HOST = re.compile(rf"(?=.{{1,253}}$)(\*\.)?{_LABEL}(\.{_LABEL})*")
"""The pattern of a host name, in lower case as in certificates."""
SERVER_NAME = r"(?=.{1,253}$)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*"
"""The pattern of the name in a service's own certificate. Unlike `HOST`, it allows `_` but no wildcard."""
_PATH = r"/[A-Za-z0-9._~!$&'()+,;=:@%/-]*"
_URL = re.compile(rf"https?://(?P<host>{_LABEL}(\.{_LABEL})*)(:[0-9]{{1,5}})?(?P<path>{_PATH})?")
AUTH_URL = re.compile(r'http://(?P<service>[A-Za-z0-9_.-]+)(:(?P<port>[1-9][0-9]{0,4}))?(?P<target>/[!"$-~]{0,2000})?')
"""The pattern of a forward auth service's URL. Its path and query are printable ASCII without spaces and `#`."""
MIDDLEWARE_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
_HEADER = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_HEADER_VALUE = re.compile(r"[\t -~]{0,4000}")
_HOP_BY_HOP_HEADERS = frozenset(
    {"connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"}
)
"""Hop-by-hop headers (RFC 9110, 7.6.1)."""
BCRYPT = re.compile(r"\$2[abxy]?\$(0[4-9]|1[0-4])\$[./A-Za-z0-9]{53}")
"""The pattern of a bcrypt hash with a cost of at most 14. Higher costs take seconds of CPU per password."""
_PASSTHROUGH_KEYS = frozenset({"host", "port", "protocol", "deny", "internal", "allow_from", "middlewares"})
"""The only keys that a route with `protocol: tls` may have, since its requests are not decrypted."""
_CADDY_LABEL = re.compile(r"caddy(_[0-9]+)?(\.|$)")


def is_proxy_label(name: str) -> bool:
    """Return whether a label configures Traefik or Caddy."""
    return name.lower().startswith("traefik.") or is_caddy_label(name)


def is_caddy_label(name: str) -> bool:
    """Return whether a label configures caddy-docker-proxy."""
    return _CADDY_LABEL.match(name) is not None


def parse_route_host(node: Node, value: str) -> str:
    """Validate and normalize a route's host name. `*` (any host) becomes ""."""
    host = value.lower().removesuffix(".")
    if host == "*":
        return ""
    if HOST.fullmatch(host):
        return host
    # If the value is a URL, strip its scheme, port and path to suggest the host name in the error.
    host_only = re.sub(r"^[a-z]+://|[:/].*", "", host, flags=re.DOTALL)
    if host_only != host and HOST.fullmatch(host_only):
        raise compose_error_at(
            node, f"{quote_for_message(value)} is more than a host, write {host_only} here, and a path at 'path'"
        )
    raise compose_error_at(
        node, f"{quote_for_message(value)} is not a valid host name, write one like shop.example.com or *.example.com"
    )


def _read_hosts(node: Node) -> tuple[str, ...]:
    host_nodes = node.items if isinstance(node, Sequence) else (node,)
    if not 1 <= len(host_nodes) <= ROUTES_MAX:
        raise compose_error_at(node, f"has {len(host_nodes)} hosts, write 1 to {ROUTES_MAX}, or remove it for any host")
    return tuple(dict.fromkeys(parse_route_host(item, read.string(item)) for item in host_nodes))


def check_url_path(node: Node, path: str) -> str:
    """Validate a route's URL path, which must not contain wildcards."""
    if "*" in path:
        raise compose_error_at(
            node, f"{quote_for_message(path)} contains a *, write the plain path: it matches as a prefix"
        )
    return read.check_pattern(node, path, _PATH, "is not a valid URL path, write one like /api")


class PathFields(ComposeMapping):
    """The long syntax of a route's `path`, for matches other than a prefix of whole segments."""

    exact = key(lambda node: check_url_path(node, read.string(node)), "")
    """Match only this path."""
    starts_with = key(lambda node: check_url_path(node, read.string(node)), "")
    """Match every path that starts with this text: `/admin` also matches `/admin.php`."""

    def check(self) -> None:
        """Require exactly one kind of match."""
        if self.has_key("exact") == self.has_key("starts_with"):
            raise self.missing_key_error("needs either 'exact' or 'starts_with', write 'exact: /api'")


class _PathMatch(NamedTuple):
    """A route's path and how it matches. By default, it matches as a prefix of whole segments."""

    path: str
    is_exact: bool = False
    is_string_prefix: bool = False


def _read_path(node: Node, context: ParseContext) -> _PathMatch:
    """Parse a route's `path` in its short or long syntax."""
    if isinstance(node, Mapping):
        fields = PathFields(node, context)
        path = fields.exact or fields.starts_with or "/"
        return _PathMatch(path, is_exact=bool(fields.exact), is_string_prefix=bool(fields.starts_with))
    return _PathMatch(check_url_path(node, read.string(node)).rstrip("/") or "/")


def path_matches_route(request_path: str, path: str, *, is_exact: bool) -> bool:
    """Return whether a route for `path` matches `request_path`, exactly or as a prefix of whole segments."""
    return request_path == path if is_exact else f"{request_path}/".startswith(f"{path.rstrip('/')}/")


def _read_redirect_url(node: Node) -> str:
    url = read.string(node)
    if not _URL.fullmatch(url):
        raise compose_error_at(
            node, f"{quote_for_message(url)} is not a valid redirect URL, write one like https://shop.example.com"
        )
    return url


def header_problem(name: str, value: str) -> str:
    """Return why an HTTP header cannot be set, or "" if it is valid."""
    if name.lower() in _HOP_BY_HOP_HEADERS:
        return f"{quote_for_message(name)} is a hop-by-hop header, remove it"
    if not _HEADER.fullmatch(name) or not _HEADER_VALUE.fullmatch(value):
        return f"{quote_for_message(name)} is not a valid header, write a name and a value, like X-Env: prod"
    return ""


def _read_headers(node: Node) -> dict[str, str]:
    headers = {pair.name: pair.value or "" for pair in read.name_value_pairs(node)}
    for name, value in headers.items():
        if problem := header_problem(name, value):
            raise compose_error_at(node, problem)
    if len(headers) > HEADERS_MAX:
        raise compose_error_at(node, f"has {len(headers)} headers, write at most {HEADERS_MAX}")
    return headers


class RouteHeadersFields(ComposeMapping):
    """The request and response headers that a route sets."""

    request = key(_read_headers, EMPTY, empty=EmptyRule.OPTIONAL)
    """Request headers."""
    response = key(_read_headers, EMPTY, empty=EmptyRule.OPTIONAL)
    """Response headers."""


def _read_users(node: Node) -> dict[str, str]:
    """Parse `basic_auth` into bcrypt password hashes by user name."""
    users = {pair.name: pair.value or "" for pair in read.name_value_pairs(node)}
    for name, hashed in users.items():
        if ":" in name or not BCRYPT.fullmatch(hashed):
            raise compose_error_at(
                node,
                (
                    f"{quote_for_message(name)} has no valid password hash: write what 'htpasswd -nB NAME' prints "
                    "after the ':', with each $ doubled ($$2y$$…)"
                ),
            )
    if not 1 <= len(users) <= USERS_MAX:
        raise compose_error_at(node, f"has {len(users)} users, write 1 to {USERS_MAX}, or remove it")
    return users


class RateLimitFields(ConvertibleMapping[RequestRateLimit]):
    """The keys of a route's `rate_limit`."""

    requests = required_key(read.integer(1, REQUESTS_MAX), "100")
    """Requests per period, all of which may come at once. Required."""
    per_s = key(read.positive_duration, 1.0, name="per")
    """The period. Default: 1s."""

    def to_value(self) -> RequestRateLimit:
        """Build the rate limit."""
        return RequestRateLimit(requests_per_s=self.requests / self.per_s, burst=self.requests)


@dataclass(frozen=True, slots=True)
class RouteCertificate:
    """A route's TLS certificate and private key, which are imported during the deploy.

    They are kept out of the service spec, because that is stored unencrypted.
    """

    hosts: tuple[str, ...]
    """The route's hosts, or empty if it matches any host."""
    chain_pem: bytes = field(repr=False)
    key_pem: bytes = field(repr=False)
    node: Node = field(compare=False)


def _read_secret_content(node: Node, context: ParseContext) -> bytes:
    return _read_content(node, context, SecretKind.SECRET, "or use `swarmlet network cert import`")


def _read_content(node: Node, context: ParseContext, kind: SecretKind, alternative: str) -> bytes:
    """Return the content of the config or secret that `node` names.

    Returns b"" if the content cannot be read; that error is reported where the config or secret is declared.
    `alternative` ends the error message for an external config or secret.
    """
    name = read.string(node)
    declared = context.contents.get(f"{kind}s", {})
    if name not in declared:
        # Do not quote the value, because the user may have pasted the private key here.
        remedy = suggest_closest(name, declared, "the name of one below 'secrets:' at the top level")
        raise compose_error_at(node, f"is not a declared secret, {remedy}")
    content = declared[name]
    if content is None:
        return b""
    is_external = secret_owner_stack(content.source) is None
    if is_external:
        raise compose_error_at(node, f"is external, write a {kind} with 'file' {alternative}")

    # The agent that receives the deploy must read a certificate to validate it. So the client may not send this content
    # encrypted, nor leave it out as unchanged when the stack is edited.
    content_id = secret_id(kind, content.source)
    context.encryptable_contents.pop(content_id, None)
    context.content_sources.pop(content_id, None)
    return base64.b64decode(content.content_base64)


def _read_ca_certificates(node: Node, context: ParseContext) -> str:
    """Return the PEM certificates in a named config or secret, or in the value itself. Private keys are left out."""
    # Lazy, because loading it would slow down every command that reads a Compose file.
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    text = read.string(node)
    content = text.encode()
    for kind in (SecretKind.CONFIG, SecretKind.SECRET):
        if text in (declared := context.contents.get(f"{kind}s", {})):
            if declared[text] is None:
                return ""  # it cannot be read, and that error is reported where it is declared
            content = _read_content(node, context, kind, "or the PEM text")
            break
    try:
        certificates = x509.load_pem_x509_certificates(content)
    except (ValueError, x509.InvalidVersion):
        message = "has no valid PEM certificate, write one, or the name of a config or secret that holds one"
        raise compose_error_at(node, message) from None
    pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates).decode()
    if len(pem) > CA_CHARS_MAX:
        raise compose_error_at(node, f"has more than {CA_CHARS_MAX} bytes of certificates, write only the service's CA")
    return pem


class BackendTlsFields(ConvertibleMapping[BackendTls]):
    """The keys of a route's `backend_tls`."""

    model = BackendTls
    ca_pem = key(_read_ca_certificates, "", name="ca")
    """The certificates to trust: the name of a config or secret, or PEM text. Default: the node's system CAs."""
    server_name = key(read.pattern_reader(SERVER_NAME, "is not a valid name, write one like web.internal"), "")
    """The name to send (SNI) and to expect in the certificate. Default: the request's host."""
    skips_verification = key(read.boolean, False, name="insecure_skip_verify")
    """`true` accepts any certificate."""

    def check(self) -> None:
        """Reject a CA that would not be used."""
        if self.skips_verification:
            self.report_error("ca", "has no effect with 'insecure_skip_verify': remove one of the two")


class CertificateSecrets(ComposeMapping):
    """The secrets that hold a route's certificate chain and private key."""

    chain_pem = required_key(_read_secret_content, "shop-cert", name="cert")
    """The secret with the PEM certificate and its chain. Required."""
    key_pem = required_key(_read_secret_content, "shop-key", name="key")
    """The secret with the PEM private key, which is stored encrypted. Required."""


def regex_problem(pattern: str, replacement: str) -> str:
    """Return why the pattern and replacement of a redirect or rewrite are unusable, or "" if they are valid."""
    if not re.fullmatch(r"[!-~]*", replacement):
        return f"{quote_for_message(replacement)} is not valid in a URL, write spaces and the like as %20"
    try:
        Substitution(pattern, replacement)
    except ValueError as error:
        return f"{quote_for_message(pattern)} is not a usable pattern ({error}), write it in RE2 syntax"
    return ""


class SubstitutionFields(ComposeMapping):
    """The keys that regex redirects and rewrites share."""

    pattern = required_key(read.string, "^/old/(.*)")
    """A regular expression in RE2 syntax. Required."""
    replacement = required_key(read.string, "/new/$${1}")
    """The replacement for each match, in which `$${1}` is the first group. Required."""

    def check(self) -> None:
        """Reject a pattern that is invalid or too costly."""
        if problem := regex_problem(self.pattern, self.replacement):
            raise compose_error_at(self.node, problem)


class RewriteFields(SubstitutionFields, ConvertibleMapping[PathRewrite]):
    """The keys of one item of `rewrite`."""

    model = PathRewrite


class RegexRedirectFields(SubstitutionFields, ConvertibleMapping[RegexRedirect]):
    """The keys of one item of `redirect_regex`."""

    model = RegexRedirect
    is_permanent = key(read.boolean, False, name="permanent")
    """`true` responds with status 301 instead of 302, or 308 instead of 307 for methods other than GET."""


def _read_auth_url(node: Node) -> tuple[str, int, str]:
    """Parse a forward auth URL into (service name, port, path with query)."""
    url = AUTH_URL.fullmatch(read.string(node))
    if url is None or (port := int(url["port"] or HTTP_PORT)) > read.PORT_MAX:
        raise compose_error_at(node, "is not the URL of a service, write one like http://authelia:9091/api/verify")
    return url["service"], port, url["target"] or "/"


def _read_header_names(node: Node) -> tuple[str, ...]:
    names = read.string_list(node)
    for name in names:
        if problem := header_problem(name, ""):
            raise compose_error_at(node, problem)
    if len(names) > HEADERS_MAX:
        raise compose_error_at(node, f"has {len(names)} headers, write at most {HEADERS_MAX}")
    return names


class ForwardAuthFields(ConvertibleMapping[ForwardAuth]):
    """The keys of one item of `forward_auth`."""

    url = required_key(_read_auth_url, "http://authelia:9091/api/authz/forward-auth")
    """The URL to request, whose host is a service of this stack. Required."""
    request_headers = key(_read_header_names, ())
    """The client's headers to send to that service. Default: all."""
    response_headers = key(_read_header_names, ())
    """Headers to copy from its approval to the request, such as `Remote-User`. Clients cannot set them. `Set-Cookie`
    goes to the response.
    """

    def to_value(self) -> ForwardAuth:
        """Build the forward auth settings. The service's name is resolved later."""
        service, port, target = self.url
        return self.build_model(ForwardAuth, service=service, port=port, target=target)


class MiddlewareFields(ComposeMapping):
    """The keys that routes and shared middlewares have in common."""

    is_denied = key(read.boolean, False, name="deny")
    """`true` responds with status 403."""
    is_internal = key(read.boolean, False, name="internal")
    """`true` allows only clients in the cluster's `ingress.internal_networks`, by default private addresses."""
    headers = nested_key(RouteHeadersFields, empty=EmptyRule.COLLECTION)
    """Headers to set, stored encrypted. An empty value removes the header."""
    users = key(_read_users, EMPTY, name="basic_auth")
    """Users and their bcrypt password hashes, as printed by `htpasswd -nB`, with each `$` doubled."""
    allow_from = key(list_reader(read_cidr), ())
    """Allowed client address ranges, such as 192.0.2.0/24."""
    body_bytes_max = key(read.byte_size, 0, name="max_body")
    """The maximum request body size, such as 10M. Default: no limit."""
    rate = key(RateLimitFields.read, None, name="rate_limit")
    """A limit per client address."""
    forward_auth = list_key(ForwardAuthFields.read, short="url", allow_single=True)
    """Services that must approve each request, such as Authelia: a URL, a mapping, or a list of these."""
    compresses = key(read.boolean, False, name="compress", empty=EmptyRule.ABSENT)
    """`true` compresses text responses with gzip."""

    def check(self) -> None:
        """Reject an empty mapping, which would let everyone in, and long lists, whose items each request pays for."""
        if isinstance(self.node, Mapping) and not self.node.entries:
            raise empty_value_error(self.node)
        for name in ("forward_auth", "redirect_regex", "rewrite", "middlewares"):
            # Shared middlewares have only `forward_auth`.
            if name in self.keys and len(self.value_of(self.keys[name])) > STEPS_MAX:
                self.report_error(name, f"has too many items, write at most {STEPS_MAX}")


class SharedMiddlewareFields(MiddlewareFields):
    """The keys of one entry of `x-swarmlet.middlewares`."""

    is_default = key(read.boolean, False, name="default")
    """`true` applies the middleware to every route in the cluster."""


_NAME_PROBLEM = "is not a valid middleware name, write up to 63 letters, digits and _ . -"


def read_shared_middlewares(node: Node, context: ParseContext) -> dict[str, SharedMiddleware]:
    """Parse `x-swarmlet.middlewares`."""

    def middleware(entry: MappingEntry) -> SharedMiddleware:
        read.check_pattern(entry.value, entry.key, MIDDLEWARE_NAME, _NAME_PROBLEM)
        fields = SharedMiddlewareFields(entry.value, context)
        return fields.build_model(
            SharedMiddleware, request_headers=fields.headers.request, response_headers=fields.headers.response
        )

    return read_named_entries(node, middleware, context)


class RouteFields(MiddlewareFields):
    """The keys of one item of `x-swarmlet.ingress`."""

    hosts = key(_read_hosts, ("",), name="host")
    """One or more host names, such as `shop.example.com` or `*.example.com`. Default: any host."""
    path = key(_read_path, _PathMatch("/"), nested_fields=PathFields)
    """A path prefix, such as `/api`. Default: `/`."""
    port = key(read.port_number, None)
    """The container port. Default: the only port named by `ports`, `expose` or a probe, otherwise 80."""
    protocol = key(read.one_of("http", "https", "h2c", "grpc", "tls"), "http")
    """To the tasks: `http` (the default), `https`, `grpc` or `h2c` (both HTTP/2 without TLS), or `tls`, which passes
    connections through by SNI.
    """
    backend_tls = key(BackendTlsFields.read, None, empty=EmptyRule.COLLECTION)
    """How to [verify the service's certificate](../guides/ingress.md#reach-services-that-use-tls) with `https`."""
    strips_path = key(read.boolean, False, name="strip_path")
    """`true` removes the matched path before forwarding."""
    redirect = key(_read_redirect_url, "")
    """Redirect clients to this URL, such as `https://new.example.com`, appending the rest of their path."""
    regex_redirects = list_key(RegexRedirectFields.read, allow_single=True, name="redirect_regex")
    """Redirects by a pattern in the whole URL, such as `^https://old.example.com/(.*)`."""
    rewrites = list_key(RewriteFields.read, allow_single=True, name="rewrite")
    """Replacements in the path before forwarding."""
    plain = key(read.one_of(*PlainHttpMode), PlainHttpMode.AUTO, name="http")
    """For plain HTTP: `redirect` to HTTPS, `serve`, or `auto` (the default), which redirects if clients trust the
    certificate or the route has a login.
    """
    response_timeout_s = key(read.duration_at_most(read.duration, TIMEOUT_S_MAX), 60.0, name="timeout")
    """How long the service may take to start its response, or `0s` for no limit. Default: 60s, and none for `grpc`."""
    middlewares = key(list_reader(read.pattern_reader(MIDDLEWARE_NAME, _NAME_PROBLEM)), ())
    """Names of [shared middlewares](../guides/ingress.md#share-middlewares) to apply."""
    is_sticky = key(read.boolean, False, name="sticky", empty=EmptyRule.ABSENT)
    """`true` uses a cookie to keep each client on one task while that task responds."""
    secrets = key(CertificateSecrets, None, name="certificate")
    """[Your own certificate](../guides/ingress.md#use-your-own-certificate) for these hosts, from `secrets`."""

    @property
    def certificate(self) -> RouteCertificate | None:
        """The route's user-supplied TLS certificate, if any."""
        if self.secrets is None:
            return None
        hosts = tuple(filter(None, self.hosts))  # "" stands for any host
        return RouteCertificate(hosts, self.secrets.chain_pem, self.secrets.key_pem, self.secrets.node)

    def check(self) -> None:
        """Reject HTTP settings on TLS passthrough, and a redirect that loops or is combined with proxy settings."""
        super().check()
        # `report_error` does nothing if the key that it names is absent.
        if self.protocol == "tls":
            for name in self.keys.keys() - _PASSTHROUGH_KEYS:
                self.report_error(name, "needs decrypted requests, which 'protocol: tls' lacks: remove one of the two")
            matches_any_host = "" in self.hosts
            if matches_any_host:
                self.report_error("protocol", "'tls' selects the route by its host name, write 'host: …'")
        elif self.protocol != "https":
            self.report_error(
                "backend_tls", "only applies to HTTPS connections to the service, write 'protocol: https'"
            )
        if not self.has_key("redirect"):
            return
        for name in ("port", "protocol", "strip_path", "timeout", "sticky", "rewrite", "forward_auth"):
            self.report_error(
                name, "only applies to proxied requests, and 'redirect' proxies none: remove one of the two"
            )
        path, is_exact, _ = self.path
        target = _URL.fullmatch(self.redirect)
        if (
            target
            and target["host"] in self.hosts
            and path_matches_route(target["path"] or "/", path, is_exact=is_exact)
        ):
            message = "would cause a redirect loop, write another host, or 'http: redirect' for HTTPS"
            self.report_error("redirect", message)

    def to_http_routes(self, port: int) -> Iterator[HttpRoute]:
        """Yield one HTTP route per host, using `port` if the item specifies none."""
        path, is_exact, is_string_prefix = self.path
        policy = self.build_model(
            HttpPolicy,
            is_exact=is_exact,
            is_string_prefix=is_string_prefix,
            is_http2=self.protocol in ("h2c", "grpc"),
            is_https=self.protocol == "https",
            is_passthrough=self.protocol == "tls",
            # For a prefix match, the rest of the request's path is appended to the URL.
            redirect=self.redirect if is_exact else self.redirect.rstrip("/"),
            request_headers=self.headers.request,
            response_headers=self.headers.response,
        )
        if self.protocol == "grpc" and not self.has_key("timeout"):
            # A call carries its own deadline, and a stream's response may begin only with its first event.
            policy = policy.model_copy(update={"response_timeout_s": 0.0})
        for host in self.hosts:
            yield HttpRoute(host=host, path=path, port=self.port or port, policy=policy)


def choose_http_port(declared_ports: Collection[int]) -> int | None:
    """Choose the HTTP port among a service's declared ports, or return None if the choice is ambiguous."""
    if len(declared_ports) == 1:
        return next(iter(declared_ports))
    return HTTP_PORT if not declared_ports or HTTP_PORT in declared_ports else None
