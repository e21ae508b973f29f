"""Routes that show the ingress's routing table and nodes."""

from collections.abc import Collection, Iterator, Mapping

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.service_views import port_closed_reason
from swarmlet.dataplane.ingress.rules import ANY_HOST
from swarmlet.features.ingress import endpoints
from swarmlet.features.ingress.certificates.trust import Trust, judge_trust
from swarmlet.features.ingress.routes.certificates import explain_no_certificate, is_public_name
from swarmlet.features.ingress.schema.ingress import (
    DnsNameView,
    FloatingIpView,
    IngressNodeView,
    IngressRouteView,
    IngressView,
)
from swarmlet.model.access import Permission
from swarmlet.model.certificates import Certificate
from swarmlet.model.dns_names import DNS_NAMES, find_domain
from swarmlet.model.ids import is_private_address
from swarmlet.model.objects import DesiredTaskState, Service
from swarmlet.model.observed import FloatingIpStatus, Liveness, ObservedNode
from swarmlet.network.certificate_hosts import list_ingress_hosts, select_certificates
from swarmlet.node.config.settings import AcmeSettings, IngressSettings

NOT_CONFIGURED = FloatingIpStatus(problem="the address is not in its ingress.vip")

routes = Routes()


@routes.view(endpoints.GET_INGRESS)
def show_ingress(snapshot: ClusterSnapshot, call: Call) -> IngressView:
    """Return the ingress routes, the nodes that serve them, and the floating IPs."""
    certificates = select_certificates(snapshot.state, list_ingress_hosts(snapshot.state), snapshot.now)
    settings = call.agent.config.current.ingress
    route_views: list[IngressRouteView] = []
    for service_id, stored in sorted(snapshot.state.services.items()):
        if call.principal.can_read(service_id):
            may_inspect = call.principal.has_permission(Permission.INSPECT, stored.value.stack)
            route_views += _route_views(snapshot, stored.value, certificates, settings, may_inspect=may_inspect)

    dns_names = []
    readable_hosts = {route.host for route in route_views}
    for name, dns_name in sorted(snapshot.state.tables[DNS_NAMES].objects.items()):
        if name in readable_hosts or call.principal.has_permission(Permission.READ, None):
            dns_names.append(DnsNameView.from_sources(dns_name.value))

    # DNS records should point only to nodes that accept connections and are not being drained.
    nodes = _ingress_nodes(snapshot)
    drained = {id_ for id_, node in snapshot.state.nodes.items() if node.value.drain}
    serving = []
    for node in nodes:
        accepts_connections = not node.connectivity.is_outbound_only and not _port_problems(snapshot, node)
        if accepts_connections and node.id not in drained:
            serving.append(node)

    vips = tuple(_floating_ip_views(nodes))
    public_addresses = [vip.address for vip in vips if not is_private_address(vip.address)]
    for node in serving:
        public_addresses += node.public_addresses

    # `http_ports` has the ingress's ports for both HTTP and HTTPS.
    https_port = snapshot.https_port
    http_port = next((port for port in snapshot.http_ports if port != https_port), 0)
    return IngressView(
        revision=snapshot.state.revision,
        routes=sorted(route_views, key=lambda route: (route.host, route.path, not route.exact)),
        nodes=list_ingress_nodes(snapshot, settings.nodes),
        round_robin=tuple(node.address.host for node in serving),
        public_addresses=tuple(dict.fromkeys(public_addresses)),
        vips=vips,
        http_port=http_port,
        https_port=https_port,
        domain=settings.domain or "",
        dns_names=tuple(dns_names),
    )


def _route_views(
    snapshot: ClusterSnapshot,
    service: Service,
    certificates: Mapping[str, Certificate],
    settings: IngressSettings,
    *,
    may_inspect: bool,
) -> Iterator[IngressRouteView]:
    """Yield a view of each of the service's ingress routes, with its task counts and certificate."""
    desired_tasks = [
        task.value for task in snapshot.state.tasks_of(service.id) if task.value.desired is DesiredTaskState.RUN
    ]
    is_preview = service.stack in snapshot.state.clones
    for route, policy in service.spec.served_routes:
        certificate = certificates.get(route.host)
        trust = Trust(None, "")
        if not policy.is_passthrough:  # with TLS passthrough, browsers see the service's own certificate
            trust = _describe_trust(snapshot, route.host, certificate, settings.acme)
        yield IngressRouteView(
            host=route.host or ANY_HOST,
            path=route.path if may_inspect else route.shown_path,
            exact=policy.is_exact,
            service=service.id,
            port=route.port,
            ready=sum(map(snapshot.is_ready, desired_tasks)),
            desired=len(desired_tasks),
            http=policy.plain,
            redirect=policy.redirect,
            denied=policy.is_denied,
            certificate=certificate.issuer if certificate is not None else "",
            is_public=is_public_name(route.host),
            trust=trust.text,
            is_trusted=trust.is_trusted,
            is_dns_managed=not is_preview and bool(find_domain(route.host, settings.dns_hosts)),
        )


def _describe_trust(snapshot: ClusterSnapshot, host: str, certificate: Certificate | None, acme: AcmeSettings) -> Trust:
    """Say whether browsers trust a host's certificate. If it needs one, add whether one is on its way."""
    trust = judge_trust(certificate, snapshot.now)
    if certificate is not None and certificate.expires_at > snapshot.now:
        return trust
    pending = "another is being ordered, which needs correct DNS records: see 'swarmlet network cert ls'"
    obstacle = explain_no_certificate(snapshot.state, acme, host)
    return Trust(trust.is_trusted, f"{trust.text}; {obstacle or pending}")


def list_ingress_nodes(snapshot: ClusterSnapshot, allowed_names: Collection[str]) -> list[IngressNodeView]:
    """List the nodes that should serve the ingress, by name. DNS records may still point to one that is down.

    `allowed_names` is the setting `ingress.nodes`, which decides about a node that has not reported its own facts.
    """
    views = []
    for node in _ingress_nodes(snapshot):
        views.append(
            IngressNodeView(node=node.name, address=node.address.host, problems=_port_problems(snapshot, node))
        )

    for id_, stored in snapshot.state.nodes.items():
        if snapshot.observed.liveness(id_) is Liveness.ALIVE or not snapshot.is_member(id_):
            continue
        name = stored.value.name
        last_seen = snapshot.observed.nodes.get(id_)
        is_allowed = not allowed_names or name in allowed_names
        if is_allowed and (last_seen is None or last_seen.serves_ingress):
            address = last_seen.address.host if last_seen else ""
            views.append(IngressNodeView(node=name, address=address, problems=["it is down"], is_up=False))
    return sorted(views, key=lambda view: view.node)


def _ingress_nodes(snapshot: ClusterSnapshot) -> list[ObservedNode]:
    """Return the live nodes that serve the ingress, sorted by name."""
    nodes = snapshot.observed.nodes.values()
    ingress_nodes = [node for node in nodes if node.liveness is Liveness.ALIVE and node.serves_ingress]
    return sorted(ingress_nodes, key=lambda node: node.name)


def _port_problems(snapshot: ClusterSnapshot, node: ObservedNode) -> list[str]:
    """Return a message for each ingress port that the node does not serve."""
    problems = []
    for port in snapshot.http_ports:
        if reason := port_closed_reason(node, port):
            problems.append(f"port {port}: {reason}")
    return problems


def _floating_ip_views(nodes: list[ObservedNode]) -> Iterator[FloatingIpView]:
    """Yield each floating IP with the node that holds it, the standby nodes, and the nodes that cannot hold it."""
    vips_by_node = {node.name: node.facts.vips for node in nodes if node.facts}
    addresses: set[str] = set()
    for vips in vips_by_node.values():
        addresses.update(vips)

    for address in sorted(addresses):
        statuses = {name: vips.get(address, NOT_CONFIGURED) for name, vips in vips_by_node.items()}
        holder = next((name for name, status in statuses.items() if status.is_held), None)
        standby = [name for name, status in statuses.items() if not status.is_held and not status.problem]
        problems = {name: status.problem for name, status in statuses.items() if status.problem}
        yield FloatingIpView(address=address, holder=holder, standby=standby, problems=problems)
