"""The routes that a template adds to its platform's with Traefik labels.

- A label never claims a host name: only routers for the template's own hosts count.
- A route that the labels may restrict is closed. Their passwords are published, and their addresses are a stranger's.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from swarmlet.compose.proxy_labels.common import HostAndPath, Label, LabelledRoute
from swarmlet.compose.proxy_labels.precedence import resolve_precedence
from swarmlet.compose.proxy_labels.traefik import TraefikTranslator
from swarmlet.compose.service.ingress import ROUTES_MAX
from swarmlet.compose.yaml_nodes import Scalar, SourceLocation
from swarmlet.features.templates.core.catalogue import TemplateRefused
from swarmlet.features.templates.core.dialect import PathMatch, Route
from swarmlet.model.service.ingress import HttpPolicy

ENABLE_LABEL = "traefik.enable"
PLATFORM_MIDDLEWARES = frozenset({"gzip", "redirect-to-https"})
"""The middlewares that the platforms define. They restrict nothing."""
_MIDDLEWARES_LABEL = re.compile(r"traefik\.http\.routers\.[^.]+\.middlewares")
_TLS_OPTIONS_LABEL = re.compile(r"traefik\.http\.routers\.[^.]+\.tls\.options")
_NO_NODE = Scalar(SourceLocation("", 1, 1), "", "", plain=False)
"""Stands for a label's place in the file, which no note names."""


@dataclass
class Routing:
    """A template's routes, and the parts of its labels that they lack."""

    routes: list[Route]
    omitted_routers: set[str] = field(default_factory=set)
    simplified_routes: set[str] = field(default_factory=set)
    """The hosts and paths whose routers have further settings, none of which restricts access."""


def add_labelled_routes(
    routes: Sequence[Route], labels_by_service: Mapping[str, Mapping[str, str]], own_hosts: Collection[str]
) -> Routing:
    """Combine the platform's routes with the routers in literal labels. Raises `TemplateRefused`."""
    routed_services = {route.service for route in routes}
    labels: dict[str, list[Label]] = {}
    for service, texts in labels_by_service.items():
        # Both platforms enable the services that they route, and their Traefik ignores all others by default.
        if service in routed_services:
            labels[service] = _build_labels({**texts, ENABLE_LABEL: "true"})
        elif ENABLE_LABEL in texts:
            labels[service] = _build_labels(texts)

    routing = Routing(list(routes))
    candidates: list[LabelledRoute] = []
    for router in TraefikTranslator(labels.values(), (), ()).translate(labels, _ignore_warning):
        hosts = _select_hosts(router, routes, own_hosts)
        candidates += [replace(router, url_scope=router.url_scope._replace(host=host)) for host in hosts]
        if not hosts:
            routing.omitted_routers.add(router.source)
    if len(candidates) > ROUTES_MAX:
        raise TemplateRefused(f"its labels have more than {ROUTES_MAX} routes")

    for router in resolve_precedence(candidates, _ignore_warning):
        is_restricted = _may_restrict(labels[router.service]) if router.problem else _restricts(router.policy)
        if router.problem and not is_restricted:
            routing.omitted_routers.add(router.source)
        else:
            _add_route(routing, router, is_denied=is_restricted)
        if is_restricted:
            # With a priority, the router also gets the requests for the platform's routes below its path.
            for index, route in enumerate(routes):
                if route.host == router.url_scope.host and router.url_scope.covers_path(HostAndPath(path=route.path)):
                    routing.routes[index] = routing.routes[index]._replace(is_denied=True)
    return routing


def _build_labels(texts: Mapping[str, str]) -> list[Label]:
    """Return labels without their references to the platforms' middlewares."""
    labels = []
    for name, text in texts.items():
        if not _MIDDLEWARES_LABEL.fullmatch(name.lower()):
            labels.append(Label(name, text, _NO_NODE))
            continue
        references = [reference.strip() for reference in text.split(",")]
        own_references = [item for item in references if item.partition("@")[0] not in PLATFORM_MIDDLEWARES]
        if own_references:
            labels.append(Label(name, ",".join(own_references), _NO_NODE))
    return labels


def _ignore_warning(*_warning: object) -> None:
    """Drop a warning about labels, which the converted project does not have."""


def _select_hosts(router: LabelledRoute, routes: Iterable[Route], own_hosts: Collection[str]) -> list[str]:
    """Return the template's hosts that a router serves."""
    host = router.url_scope.host
    if host:
        return [host] if host in own_hosts else []
    # The platform's own routers outrank one that matches every request.
    return [] if router.url_scope.path == "/" else list(dict.fromkeys(route.host for route in routes))


def _may_restrict(labels: Iterable[Label]) -> bool:
    """Return whether a router in these labels that is not understood may restrict access."""
    names = [label.name.lower() for label in labels]
    return any(_MIDDLEWARES_LABEL.fullmatch(name) or _TLS_OPTIONS_LABEL.fullmatch(name) for name in names)


def _restricts(policy: HttpPolicy) -> bool:
    # A redirect, a rewrite or a removed header may be all that protects a path.
    edits = policy.regex_redirects, policy.rewrites, policy.request_headers
    return policy.restricts_clients or policy.is_passthrough or any((policy.middlewares, *edits))


def _add_route(routing: Routing, router: LabelledRoute, *, is_denied: bool) -> None:
    """Add a router's route, or merge it into the platform's route for the same host and path."""
    host, path, is_exact = router.url_scope
    policy = router.policy
    route = Route(
        service=router.service,
        host=host,
        port=str(router.port or ""),
        path="" if path == "/" and not is_exact else path,
        strips_path=policy.strips_path,
        match=PathMatch.EXACT if is_exact else PathMatch.STRING_PREFIX,
        compresses=policy.compresses,
        is_http2=policy.is_http2,
        is_denied=is_denied,
    )
    lost_settings = policy.response_headers, policy.rate, policy.body_bytes_max, policy.is_sticky, policy.is_https
    if not is_denied and any((*lost_settings, router.notes)):
        routing.simplified_routes.add(host + path)

    for index, existing in enumerate(routing.routes):
        if is_exact or (existing.host, existing.path) != (route.host, route.path) or existing.match is PathMatch.EXACT:
            continue
        has_same_backend = existing.service == route.service and route.port in ("", existing.port)
        if is_denied:
            routing.routes[index] = existing._replace(is_denied=True)
        elif has_same_backend:
            routing.routes[index] = existing._replace(is_http2=route.is_http2)
        else:
            routing.omitted_routers.add(router.source)
        return
    routing.routes.append(route)
