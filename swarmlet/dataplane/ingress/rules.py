"""Ingress rules as sent by the agent: which hosts and paths lead to which service, under which policies.

No I/O, and no imports of the model's libraries. An agent of another release may send fewer fields, so new fields go
last, with a default that preserves the previous behavior (`table.trim_default_fields`).
"""

from typing import NamedTuple

from swarmlet.model.ids import HIDDEN_PATH, ServiceId, stack_of

ANY_HOST = "*"


class Backend(NamedTuple):
    """A service port that receives a rule's requests.

    Its routing table key is `table.backend_route_key(service, port)`.
    """

    service: ServiceId
    port: int
    """The container port."""


class RateLimit(NamedTuple):
    """A token bucket rate limit per client address."""

    requests_per_s: float
    burst: int


class AuthService(NamedTuple):
    """A forward auth service (`model.service.ingress.ForwardAuth`)."""

    service: ServiceId
    port: int
    target: str = "/"
    request_headers: tuple[str, ...] = ()
    response_headers: tuple[str, ...] = ()


class TaskTls(NamedTuple):
    """The TLS settings of connections to tasks (`model.service.ingress.BackendTls`)."""

    ca_pem: str = ""
    server_name: str = ""
    skips_verification: bool = False


class GatedVolume(NamedTuple):
    """A volume at the epoch in which a request has begun."""

    name: str
    id: str
    epoch: int


class Rule(NamedTuple):
    """An ingress rule for one host and path.

    The most specific rule wins: an exact host before `*.parent` before `*`, an exact path before a prefix, and a longer
    prefix before a shorter one.
    """

    host: str
    """Lowercase, as in certificates: `shop.example.org`, `*.example.org` for one extra label, or `*` for any host."""
    path: str
    """Starts with a slash. Prefixes match whole segments: `/a` matches `/a` and `/a/b`, but not `/ab`."""
    backend: Backend | None
    """None if the rule redirects or denies."""
    is_exact: bool = False
    """Match `path` exactly instead of as a prefix."""
    strips_path: bool = False
    """Remove the prefix before forwarding, and pass it in `X-Forwarded-Prefix`."""
    redirect: str = ""
    """Target of a 308 redirect, to which the rest of the path and the query are appended."""
    plain: str = "auto"
    """Handling of plain HTTP: `serve`, `redirect` to HTTPS, or `auto` to redirect if the certificate is trusted or
    the rule has a login.
    """
    request_headers: tuple[tuple[str, str], ...] = ()
    """Request headers to replace. An empty value removes the header."""
    response_headers: tuple[tuple[str, str], ...] = ()
    users: tuple[tuple[str, str], ...] = ()
    """User names and bcrypt password hashes for Basic authentication (RFC 7617)."""
    allow_from: tuple[str, ...] = ()
    """Allowed client networks. Empty allows all."""
    body_bytes_max: int = 0
    """Request body limit, or 0 for none."""
    response_timeout_s: float = 60.0
    """Timeout until the service starts its response, or 0 for none."""
    rate: RateLimit | None = None
    is_sticky: bool = False
    """Use a cookie to keep each client on the task that served it first."""
    is_http2: bool = False
    """Use HTTP/2 for connections to tasks."""
    denial: str = ""
    """If set, the reason with which every request gets status 403."""
    is_string_prefix: bool = False
    """The prefix may end within a segment: `/a` also matches `/ab`."""
    is_internal: bool = False
    """Allow only clients in the node's internal networks."""
    auth_services: tuple[AuthService, ...] = ()
    regex_redirects: tuple[tuple[str, str, bool], ...] = ()
    """The pattern and replacement for the URL, and whether the redirect is permanent."""
    rewrites: tuple[tuple[str, str], ...] = ()
    """The pattern and replacement for the path."""
    compresses: bool = False
    tls: TaskTls | None = None
    """If set, use TLS for connections to tasks."""
    is_passthrough: bool = False
    """Relay the host's TLS connections to the tasks without decrypting them."""
    middlewares: tuple[str, ...] = ()
    """Names of shared middlewares. The agent merges their settings into the other fields."""
    owner: str = ""
    """The service that declares a rule without a backend."""
    original_hosts: tuple[str, ...] = ()
    """If the stack is a copy of another stack: the original's host names.

    A request must also pass `regex_redirects` and `auth_services` under these names.
    """
    stack_created: int = 0
    """The store revision at which the stack was created, which tells it from an earlier stack of the same name."""
    is_path_private: bool = False
    """The path may be a credential."""
    gated_volumes: tuple[GatedVolume, ...] = ()
    """The volumes whose replicas must have a request's writes before its response is sent (`output_gate`)."""

    @property
    def shown_path(self) -> str:
        """The path for metrics and messages."""
        return HIDDEN_PATH if self.is_path_private else self.path

    @property
    def stack(self) -> str:
        """The stack that declares the rule."""
        return stack_of(self.service or self.owner)

    @property
    def restricts_access(self) -> bool:
        """True if the rule may deny or redirect a request instead of forwarding it to its service."""
        checks = self.denial, self.allow_from, self.is_internal, self.users, self.auth_services
        return any((*checks, self.redirect, self.regex_redirects))

    @property
    def inspects_path(self) -> bool:
        """True if the treatment of a request that matches the rule depends on its path."""
        return bool(self.auth_services or self.regex_redirects or self.rewrites)

    @property
    def has_login(self) -> bool:
        """True if clients must send a password or a session."""
        return bool(self.users or self.auth_services)

    @property
    def requires_https(self) -> bool:
        """True if plain HTTP is redirected even while clients do not trust the host's certificate."""
        return self.plain == "redirect" or (self.plain == "auto" and self.has_login)

    @property
    def all_backends(self) -> tuple[Backend, ...]:
        """The service ports that the rule connects to, including those of auth services."""
        auth_backends = tuple(Backend(auth.service, auth.port) for auth in self.auth_services)
        return (self.backend, *auth_backends) if self.backend else auth_backends

    @property
    def service(self) -> str:
        """The service that owns the rule, or empty if it has no backend."""
        return self.backend.service if self.backend else ""
