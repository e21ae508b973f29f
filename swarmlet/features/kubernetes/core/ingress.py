"""Export HTTP routes as a Kubernetes Ingress, and warn about the settings that an Ingress cannot express.

An Ingress has only hosts, paths and TLS. A route with any other setting counts as protected, unless
`_NON_PROTECTIVE_SETTINGS` lists that setting. Protected routes are omitted, and so are the routes that would then
receive their requests: `/` must not serve a protected `/admin`.
"""

from collections.abc import Mapping, Sequence

from swarmlet.features.kubernetes.core.document import BREAKS, DIFFERS, LOSES_PROTECTION, Document, omit_empty
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.features.kubernetes.core.services import build_service
from swarmlet.model.host_names import short_hash
from swarmlet.model.ids import is_ip_address
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, PlainHttpMode, SharedMiddleware
from swarmlet.model.spec import ServiceSpec

INGRESS_KEY = "x-swarmlet.ingress"
_NON_PROTECTIVE_SETTINGS = {
    **dict.fromkeys(("redirect", "strips_path", "is_http2", "is_https", "backend_tls"), BREAKS),
    **dict.fromkeys(("is_string_prefix", "response_timeout_s", "is_sticky", "compresses"), DIFFERS),
    "response_headers": LOSES_PROTECTION,
}
"""The route settings that do not restrict access, each with the severity of the warning that it is lost."""
_TRANSLATED_SETTINGS = {"is_exact", "plain", "middlewares", "is_default"}
"""The settings that the export handles, and that therefore do not count as lost."""
_SETTING_LABELS = {
    "users": "basic_auth", "is_denied": "deny", "rate": "rate limit", "body_bytes_max": "body size limit",
    "strips_path": "strip_path", "response_timeout_s": "timeout", "compresses": "compression",
}  # fmt: skip
"""The name of a setting in warnings, where it differs from the field name."""


def select_routes(stack_members: Sequence[PodMember]) -> dict[str, list[HttpRoute]]:
    """Return the routes to export by service name, and add notes about omitted routes and lost settings."""
    # Other stacks count too: their middlewares may apply here, and their protected routes may overlap with these.
    # All members share one `facts` object.
    other_services = stack_members[0].facts.other_services if stack_members else None
    specs = list(other_services.values()) if other_services else []
    specs += [member.spec for member in stack_members]
    middlewares: dict[str, SharedMiddleware] = {}
    for spec in specs:
        middlewares.update(spec.middlewares)

    # A route is protected if it has a setting that may restrict access, such as basic auth.
    protected_routes = []
    for spec in specs:
        for route in spec.ingress:
            protective_settings = _list_lost_settings(spec, route, middlewares) - _NON_PROTECTIVE_SETTINGS.keys()
            if protective_settings:
                protected_routes.append(route)

    selected_routes: dict[str, list[HttpRoute]] = {}
    for member in stack_members:
        selected_routes[member.spec.name] = []
        for route in member.spec.ingress:
            if _check_route(member, route, middlewares, protected_routes):
                selected_routes[member.spec.name].append(route)
    return selected_routes


def build_ingress(member: PodMember, routes: Sequence[HttpRoute]) -> list[Document]:
    """Build the Ingress for a service's selected routes, and its backend Service."""
    names = member.names
    notes = member.notes
    issuer = member.options.certificate_issuer
    if not routes:
        return []

    backend = names.name_with_suffix("http")
    hosts = sorted({route.host for route in routes})
    paths: dict[str, list[Document]] = {host: [] for host in hosts}
    for route in routes:
        policy = route.policy or HttpPolicy()
        service = {"name": backend, "port": {"number": route.port}}
        kind = "Exact" if policy.is_exact else "Prefix"
        paths[route.host].append({"path": route.path, "pathType": kind, "backend": {"service": service}})
        message = "plain HTTP is redirected to HTTPS only if the ingress controller is configured to do so"
        notes.add_if(policy.plain is not PlainHttpMode.SERVE, INGRESS_KEY, message, LOSES_PROTECTION)
        notes.add_if(issuer and "*" in route.host, INGRESS_KEY, "a wildcard host needs an issuer with a DNS-01 solver")

    tls = []
    for host in filter(None, hosts):  # a route without a host matches all hosts, and can have no certificate
        secret = names.name_with_suffix(f"tls-{short_hash(host)}")
        tls.append({"hosts": [host], "secretName": secret})
        message = f"{host} has no certificate: pass --certificate-issuer, or create the TLS Secret {secret}"
        notes.add_if(not issuer, INGRESS_KEY, message, BREAKS)

    notes.add(
        INGRESS_KEY,
        "every pod can reach the routed ports directly, since the ingress controller is unknown",
        LOSES_PROTECTION,
    )
    message = "the default middlewares of other stacks are unknown: export the deployed stack"
    notes.add_if(member.facts.other_services is None, INGRESS_KEY, message, LOSES_PROTECTION)

    ingress = names.build_manifest(
        "networking.k8s.io/v1 Ingress",
        ingressClassName=member.options.ingress_class or None,
        tls=tls,
        rules=[omit_empty(host=host or None, http={"paths": paths[host]}) for host in hosts],
    )
    if issuer and tls:
        ingress["metadata"]["annotations"] = {"cert-manager.io/cluster-issuer": issuer}
    backend_ports = {(route.port, "tcp"): route.port for route in routes}
    return [build_service(names, backend, backend_ports), ingress]


def _check_route(
    member: PodMember,
    route: HttpRoute,
    middlewares_by_name: Mapping[str, SharedMiddleware],
    protected_routes: Sequence[HttpRoute],
) -> bool:
    """Add the notes about a route, and return whether to export it."""
    settings = _list_lost_settings(member.spec, route, middlewares_by_name)
    route_label = route.host + route.path
    labels = {name: _SETTING_LABELS.get(name, name.removeprefix("is_")) for name in sorted(settings)}

    # Some routes have no equivalent in an Ingress at all.
    unsupported = [labels[name] for name in ("is_denied", "redirect", "is_passthrough") if name in settings]
    if unsupported or is_ip_address(route.host):
        reason = unsupported[0] if unsupported else "an IP address as its host"
        member.notes.add(INGRESS_KEY, f"{route_label} is omitted: an Ingress does not support {reason}", BREAKS)
        return False

    # A route that would lose access control, or expose another route's protected paths, needs --allow-unprotected.
    lost_protections = []
    for name, label in labels.items():
        if name in _NON_PROTECTIVE_SETTINGS:
            member.notes.add(
                INGRESS_KEY, f"{label} is lost: configure it in the ingress controller", _NON_PROTECTIVE_SETTINGS[name]
            )
        else:
            lost_protections.append(label)
    # `note_lost_protection` returns True only if the user has passed --allow-unprotected.
    if lost_protections:
        return member.note_lost_protection(INGRESS_KEY, route_label, f"loses {', '.join(lost_protections)}")
    if any(_is_fallback(route, other) for other in protected_routes):
        return member.note_lost_protection(
            INGRESS_KEY, route_label, "receives the requests of a more specific, protected route"
        )
    return True


def _list_lost_settings(
    spec: ServiceSpec, route: HttpRoute, middlewares_by_name: Mapping[str, SharedMiddleware]
) -> set[str]:
    """Return the untranslatable settings that apply to a route, including those of its middlewares and its service."""
    policy = route.policy or HttpPolicy()
    settings = set(policy.model_dump(exclude_defaults=True))
    for name, middleware in middlewares_by_name.items():
        if middleware.is_default or name in policy.middlewares:
            settings.update(middleware.model_dump(exclude_defaults=True))
    settings -= _TRANSLATED_SETTINGS

    # An unknown middleware may be a protection, so it counts as one.
    for name in policy.middlewares:
        if name not in middlewares_by_name:
            settings.add(f"the middleware {name}")
    if spec.allow_from is not None:
        settings.add("allow_from")
    return settings


def _is_fallback(route: HttpRoute, omitted_route: HttpRoute) -> bool:
    """Return whether `route` may receive the requests for `omitted_route` once that route is left out."""
    # Compare plain string prefixes, because some ingress controllers let `/a` match `/admin`.
    covers_path = omitted_route.path.startswith(route.path.rstrip("/"))
    if route.host == omitted_route.host:
        return covers_path and not (route.policy and route.policy.is_exact)

    # A route for all hosts, or for a matching wildcard, takes over wherever the two paths overlap.
    parent_domain = omitted_route.host.partition(".")[2]
    has_wider_host = route.host in ("", f"*.{parent_domain}")
    return has_wider_host and (covers_path or route.path.startswith(omitted_route.path.rstrip("/")))
