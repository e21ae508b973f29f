"""Models for ingress routes, ingress nodes and floating IPs."""

from swarmlet.api.schema import ApiModel


class IngressRouteView(ApiModel):
    """An ingress route: a host and path, and the service behind them."""

    host: str
    """`*.example.org` matches one additional label, and `*` matches any host."""
    path: str
    exact: bool
    """True if only this exact path matches, not the paths below it."""
    service: str
    port: int
    """The container port."""
    ready: int
    desired: int
    """The desired number of tasks."""
    http: str
    """How plain HTTP is handled: `redirect` to HTTPS, `serve`, or `auto`."""
    redirect: str = ""
    """The target to which clients are redirected, if any."""
    denied: bool = False
    """True if the route has `deny`."""
    certificate: str = ""
    """The issuer of the host's certificate. Empty for the cluster's internal CA."""
    is_public: bool = False
    """True if the host is a public domain name, which needs DNS records."""
    trust: str = ""
    """A sentence on whether browsers trust the host's certificate, and what to do if they do not."""
    is_trusted: bool | None = None
    """Whether they do. Null if that depends on its issuer, or if the service has its own (TLS passthrough)."""
    is_dns_managed: bool = False
    """True if `ingress.dns_hosts` lets the cluster create the host's records."""


class DnsNameView(ApiModel):
    """A name in `ingress.dns_hosts`, whose records should follow the healthy ingress nodes."""

    name: str
    addresses: tuple[str, ...]
    """The records that the cluster owns, or is about to create."""
    note: str
    problem: str


class IngressNodeView(ApiModel):
    """A node that should serve ingress traffic."""

    node: str
    address: str
    """The node's address within the cluster. Behind NAT, its public address differs. Empty if unknown."""
    problems: list[str]
    """That it is down, or else the ports that it does not serve, and why."""
    is_up: bool = True


class FloatingIpView(ApiModel):
    """A floating IP and the nodes that can hold it."""

    address: str
    holder: str | None
    standby: list[str]
    """Nodes that can take it over."""
    problems: dict[str, str]
    """Why a node cannot hold it, by node name."""


class IngressView(ApiModel):
    """The ingress's routes, nodes and floating IPs."""

    revision: int
    routes: list[IngressRouteView]
    nodes: list[IngressNodeView]
    """The nodes to which DNS records may point, including those that are down."""
    round_robin: tuple[str, ...] = ()
    """Addresses for round-robin DNS: the nodes that serve ingress, accept connections and are not drained."""
    public_addresses: tuple[str, ...] = ()
    """The public addresses of those nodes, and the public floating IPs."""
    vips: tuple[FloatingIpView, ...] = ()
    http_port: int = 80
    """0 if it is disabled, like `https_port`."""
    https_port: int = 443
    domain: str = ""
    """The setting `ingress.domain`, under which previews get their host names."""
    dns_names: tuple[DnsNameView, ...] = ()
