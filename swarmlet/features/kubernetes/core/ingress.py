"""Export HTTP routes as an Ingress, which can express only hosts, paths and TLS.

A route with any other setting counts as protected, unless `_UNPROTECTIVE` lists that setting. Protected routes are
omitted, and so are the routes that would then receive their requests: `/` must not serve a protected `/admin`.
"""

from collections.abc import Mapping, Sequence

from swarmlet.features.kubernetes.core.document import BREAKS, DIFFERS, OPENS, Document, omit_empty
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.features.kubernetes.core.services import build_service
from swarmlet.model.host_names import short_hash
from swarmlet.model.ids import is_ip_address
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, PlainHttpMode, SharedMiddleware
from swarmlet.model.spec import ServiceSpec

KEY = "x-swarmlet.ingress"
_UNPROTECTIVE = {
    **dict.fromkeys(("redirect", "strips_path", "is_http2", "is_https", "backend_tls"), BREAKS),
    **dict.fromkeys(("is_string_prefix", "response_timeout_s", "is_sticky", "canary", "compresses"), DIFFERS),
    "response_headers": OPENS,
}
_TRANSLATED = {"is_exact", "plain", "middlewares", "is_default"}
_LABELS = {
    "users": "basic_auth", "is_denied": "deny", "rate": "rate limit", "body_bytes_max": "body size limit",
    "strips_path": "strip_path", "response_timeout_s": "timeout", "compresses": "compression",
}  # fmt: skip


def select_routes(stack: Sequence[PodMember]) -> dict[str, list[HttpRoute]]:
    """Return the routes to export by service name, and add notes about omitted routes and lost settings."""
    # Other stacks count too: their middlewares may apply here, and their protected routes may overlap with these.
    other_services = stack[0].facts.other_services if stack else None
    specs = list(other_services.values()) if other_services else []
    specs += [member.spec for member in stack]
    middlewares: dict[str, SharedMiddleware] = {}
    for spec in specs:
        middlewares.update(spec.middlewares)

    protected_routes = []
    for spec in specs:
        for route in spec.ingress:
            if _list_settings(spec, route, middlewares) - _UNPROTECTIVE.keys():
                protected_routes.append(route)

    selected_routes: dict[str, list[HttpRoute]] = {}
    for member in stack:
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
        notes.add_if(policy.plain is not PlainHttpMode.SERVE, KEY, message, OPENS)
        notes.add_if(issuer and "*" in route.host, KEY, "a wildcard host needs an issuer with a DNS-01 solver")

    tls = []
    for host in filter(None, hosts):
        secret = names.name_with_suffix(f"tls-{short_hash(host)}")
        tls.append({"hosts": [host], "secretName": secret})
        message = f"{host} has no certificate: pass --certificate-issuer, or create the TLS Secret {secret}"
        notes.add_if(not issuer, KEY, message, BREAKS)

    notes.add(KEY, "every pod can reach the routed ports directly, since the ingress controller is unknown", OPENS)
    message = "the default middlewares of other stacks are unknown: export the deployed stack"
    notes.add_if(member.facts.other_services is None, KEY, message, OPENS)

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
    member: PodMember, route: HttpRoute, shared: Mapping[str, SharedMiddleware], protected: Sequence[HttpRoute]
) -> bool:
    """Add the notes about a route, and return whether to export it."""
    settings = _list_settings(member.spec, route, shared)
    place = route.host + route.path
    labels = {name: _LABELS.get(name, name.removeprefix("is_")) for name in sorted(settings)}

    unsupported = [labels[name] for name in ("is_denied", "redirect", "is_passthrough") if name in settings]
    if unsupported or is_ip_address(route.host):
        reason = unsupported[0] if unsupported else "an IP address as its host"
        member.notes.add(KEY, f"{place} is omitted: an Ingress does not support {reason}", BREAKS)
        return False

    lost_protections = []
    for name, label in labels.items():
        if name in _UNPROTECTIVE:
            member.notes.add(KEY, f"{label} is lost: configure it in the ingress controller", _UNPROTECTIVE[name])
        else:
            lost_protections.append(label)
    if lost_protections:
        return member.accept_loss(KEY, place, f"loses {', '.join(lost_protections)}")
    if any(_is_fallback(route, other) for other in protected):
        return member.accept_loss(KEY, place, "receives the requests of a more specific, protected route")
    return True


def _list_settings(spec: ServiceSpec, route: HttpRoute, shared: Mapping[str, SharedMiddleware]) -> set[str]:
    """Return the untranslatable settings that apply to a route, including those of its middlewares and its service."""
    policy = route.policy or HttpPolicy()
    settings = set(policy.model_dump(exclude_defaults=True))
    for name, middleware in shared.items():
        if middleware.is_default or name in policy.middlewares:
            settings.update(middleware.model_dump(exclude_defaults=True))
    settings -= _TRANSLATED

    # An unknown middleware may be a protection, so it counts as one.
    for name in policy.middlewares:
        if name not in shared:
            settings.add(f"the middleware {name}")
    if spec.allow_from is not None:
        settings.add("allow_from")
    return settings


def _is_fallback(route: HttpRoute, omitted: HttpRoute) -> bool:
    """Return whether a route may receive requests that another route takes from it in swarmlet."""
    covers = omitted.path.startswith(route.path.rstrip("/"))  # some controllers match within a segment
    if route.host == omitted.host:
        return covers and not (route.policy and route.policy.is_exact)
    parent_domain = omitted.host.partition(".")[2]
    is_wider = route.host in ("", f"*.{parent_domain}")
    return is_wider and (covers or route.path.startswith(omitted.path.rstrip("/")))
