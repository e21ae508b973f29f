"""HTTP ingress settings of a service (`ServiceSpec.ingress`): hosts, paths and request policies."""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import HIDDEN_PATH
from swarmlet.model.texts import EncryptedSpecText, PublicKeyMaterial, PublicLocation, PublicName

Port = Annotated[int, Field(ge=1, le=65535)]
CA_CHARS_MAX = 16 << 10


class PlainHttpMode(StrEnum):
    """The handling of requests that arrive without TLS."""

    AUTO = "auto"
    """Redirect to HTTPS if clients trust the host's certificate or the route has a login; otherwise serve it."""
    SERVE = "serve"
    REDIRECT = "redirect"


class RequestRateLimit(FrozenModel):
    """A per-client request rate limit."""

    requests_per_s: float = Field(gt=0)
    burst: int = Field(ge=1)
    """Number of requests allowed at once after an idle period."""


class ForwardAuth(FrozenModel):
    """A service that approves each request with a 2xx status. Any other response goes to the client."""

    service: PublicName
    """A service ID. While a stack is parsed, the name of one of its services."""
    port: Port
    target: EncryptedSpecText = "/"
    """The path and query to request."""
    request_headers: tuple[PublicName, ...] = ()
    """The client's headers to send to the service. Empty sends all."""
    response_headers: tuple[PublicName, ...] = ()
    """Headers to copy from the auth service's approval to the request; `Set-Cookie` goes to the response instead.

    The client's own headers with these names are removed.
    """


class BackendTls(FrozenModel):
    """How the ingress verifies the certificates of a route's tasks."""

    ca_pem: PublicKeyMaterial = Field(default="", max_length=CA_CHARS_MAX, pattern=r"^[ -~\n]*$")
    """The trusted certificates. Empty trusts the node's system CAs."""
    server_name: PublicLocation = Field(default="", max_length=253, pattern=r"^([a-z0-9_-]+(\.[a-z0-9_-]+)*)?$")
    """The name to send and to verify. Empty uses the request's host."""
    skips_verification: bool = False


class PathRewrite(FrozenModel):
    """A replacement in the request's path (`_util.linear_regex`)."""

    pattern: PublicLocation
    replacement: EncryptedSpecText


class RegexRedirect(FrozenModel):
    """A redirect to the result of a replacement in the request's whole URL (`_util.linear_regex`)."""

    pattern: PublicLocation
    replacement: PublicLocation
    is_permanent: bool = False


class HttpMiddleware(FrozenModel):
    """Access control, limits and header changes for requests. The defaults allow all clients and change nothing."""

    is_denied: bool = False
    """Respond to every request with status 403."""
    is_internal: bool = False
    """Allow only clients in the node's `ingress.internal_networks`."""
    allow_from: tuple[PublicLocation, ...] = ()
    """Allowed client CIDR ranges. Empty allows all."""
    rate: RequestRateLimit | None = None
    body_bytes_max: int = Field(default=0, ge=0)
    """0: no limit."""
    users: dict[PublicName, EncryptedSpecText] = Field(default_factory=dict)
    """Allowed users and their bcrypt password hashes. Empty disables authentication."""
    forward_auth: tuple[ForwardAuth, ...] = ()
    """The auth services that must all approve a request, in this order. They see the path before any rewrite."""
    request_headers: dict[PublicName, EncryptedSpecText] = Field(default_factory=dict)
    """Headers to override in requests. An empty value removes the header."""
    response_headers: dict[PublicName, EncryptedSpecText] = Field(default_factory=dict)
    """Headers to override in responses. An empty value removes the header."""
    compresses: bool = False

    @property
    def has_login(self) -> bool:
        """Whether clients must send a password or a session."""
        return bool(self.users or self.forward_auth)

    @property
    def restricts_clients(self) -> bool:
        """Whether some clients are refused."""
        return self.has_login or self.is_denied or self.is_internal or bool(self.allow_from)


class SharedMiddleware(HttpMiddleware):
    """A middleware that the routes of all stacks can use by name (`ServiceSpec.middlewares`)."""

    is_default: bool = False
    """Apply it to every route in the cluster."""


class HttpPolicy(HttpMiddleware):
    """The settings of a route: how it matches, its own middleware, and how it reaches tasks."""

    is_exact: bool = False
    """Match the path exactly instead of as a prefix."""
    is_string_prefix: bool = False
    """Match the prefix within a segment too, as Traefik does: `/admin` then matches `/admin.php`."""
    middlewares: tuple[PublicName, ...] = ()
    """Names of shared middlewares. The route denies all requests while one is undefined."""
    strips_path: bool = False
    """Remove the route's path prefix from a request before forwarding it."""
    redirect: PublicLocation = ""
    """Redirect clients to this URL, with the rest of their path appended, instead of proxying."""
    regex_redirects: tuple[RegexRedirect, ...] = ()
    """The first redirect that changes the URL applies, before authentication."""
    rewrites: tuple[PathRewrite, ...] = ()
    """Applied in this order, after authentication and `strips_path`."""
    plain: PlainHttpMode = PlainHttpMode.AUTO
    response_timeout_s: float = Field(default=60.0, ge=0)
    """Timeout until the response begins. 0: no limit."""
    is_sticky: bool = False
    """Keep sending a client to the task that served it first."""
    is_http2: bool = False
    """Use cleartext HTTP/2 (h2c) to reach tasks, as gRPC requires."""
    is_https: bool = False
    """Use HTTP/1.1 over TLS to reach tasks."""
    backend_tls: BackendTls | None = None
    """Applies with `is_https`. None verifies the request's host against the node's system CAs."""
    is_passthrough: bool = False
    """Select the route by SNI, and let the tasks terminate TLS."""
    original_hosts: tuple[PublicLocation, ...] = ()
    """In a copy of a stack: a request must also pass `regex_redirects` and `forward_auth` under these host names."""

    @property
    def is_proxied(self) -> bool:
        """Whether the route sends requests to tasks."""
        return not (self.redirect or self.is_denied)


class HttpRoute(FrozenModel):
    """An ingress rule that maps a host and path to a container port."""

    host: PublicLocation = ""
    """`*.example.org` matches exactly one more label. Empty matches any host."""
    path: PublicLocation = "/"
    """Path prefix."""
    port: Port
    """Container port."""
    policy: HttpPolicy | None = None
    """None if nodes do not serve the route; it is then used only for exports."""
    source_host: PublicLocation | None = None
    """In a copy of a stack: the host name in the Compose file, from which the copy's `host` was derived."""
    is_path_private: bool = False
    """No Compose file spells out the path. It comes from a variable, and may be a credential, as for a webhook."""

    @property
    def shown_path(self) -> str:
        """The path for views and messages."""
        return HIDDEN_PATH if self.is_path_private else self.path

    @property
    def label(self) -> str:
        """The host and the path, for views and messages."""
        return (self.host or "*") + self.shown_path
