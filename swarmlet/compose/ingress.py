"""Derive a stack's HTTP ingress routes from `x-swarmlet: ingress` or else from Traefik labels.

Problems in `x-swarmlet: ingress` are errors. Problems in labels (`proxy_labels`) are only warnings, because the labels
were written for another program; the routes that they affect deny all requests. An empty label is an error, since a
route without its middlewares would be open. Caddy labels are errors, unless the user's own proxy reads them: they are
not translated, and may hold a route's only access rules.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TypeVar

from msgspec.structs import replace

from swarmlet.compose.empty_values import empty_value_error, has_lost_variable
from swarmlet.compose.parse_context import ComposeError, ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.proxy_labels import traefik
from swarmlet.compose.proxy_labels.common import HostAndPath, Label, LabelledRoute, is_emptied
from swarmlet.compose.proxy_labels.middlewares import FALSE
from swarmlet.compose.proxy_labels.precedence import resolve_precedence
from swarmlet.compose.scalars import name_value_pairs
from swarmlet.compose.service.ingress import HTTP_PORT, ROUTES_MAX, choose_http_port, is_caddy_label, is_proxy_label
from swarmlet.compose.service.service import ParsedService, ServiceFields
from swarmlet.compose.yaml_nodes import Node
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.ingress import HttpMiddleware, HttpRoute, SharedMiddleware
from swarmlet.model.spec import HealthCheck, HttpProbe, ServiceSpec, TcpProbe
from swarmlet.model.warnings import WarningKind

M = TypeVar("M", bound=HttpMiddleware)
Services = Mapping[str, ParsedService]
_PROXY_IMAGE = re.compile(r"(^|/)(traefik|caddy-docker-proxy)([:@]|$)")
_HTTP_PORTS = frozenset({80, 443})
_CADDY_LABELS_ERROR = (
    "Caddy labels are not supported. Replace them with routes in 'x-swarmlet: ingress', and repeat every access rule "
    "there ('basic_auth', 'forward_auth', 'allow_from')"
)
LABELLED_ROUTES_MAX = 2_000
"""Each route from labels is compared with every other. A router counts once for each host, path and entry point."""


def add_ingress_routes(
    services: Services, declared: Services, documents: Sequence[Node], context: ParseContext
) -> Services:
    """Return the services with their ingress routes and ingress ports filled in.

    `declared` also includes the services that are not deployed, because their labels may define middlewares.
    `documents` are the Compose files before merging.
    """
    collector = _RouteCollector(services, context)
    for name, service in services.items():
        collector.add_shared_middlewares(name, service)
        if service.fields.extension.has_key("ingress"):
            collector.add_declared_routes(name, service)
    collector.check_caddy_labels()
    collector.add_label_routes(declared, documents)
    for name, service in services.items():
        collector.check_canary_analysis(name, service)
    return {name: collector.apply_routes(name, service) for name, service in services.items()}


def has_unread_access_rules(fields: ServiceFields, spec: ServiceSpec) -> bool:
    """Return whether a service's routes may lack access rules that were written for another proxy.

    Routes from labels lack those in Traefik's own configuration. Routes in `x-swarmlet.ingress` replace the labels, and
    so may lack the labels' rules, unless each of them has a rule of its own.
    """
    policies = [policy for _, policy in spec.served_routes if policy.is_proxied]
    if not policies or not fields.extension.has_key("ingress"):
        return bool(policies)
    labels = _proxy_labels(fields)
    has_labelled_rules = any(is_caddy_label(label.name) or ".middlewares" in label.name.lower() for label in labels)
    has_open_route = any(not (policy.restricts_clients or policy.middlewares) for policy in policies)
    return has_labelled_rules and has_open_route


class _RouteCollector:
    """Collects a stack's ingress routes and detects conflicts between them."""

    def __init__(self, services: Services, context: ParseContext) -> None:
        self._services = services
        self._context = context
        self._owners: dict[HostAndPath, str] = {}
        """The service that serves each host and path."""
        self._routes: dict[str, list[HttpRoute]] = defaultdict(list)
        self._ports: dict[str, set[int]] = defaultdict(set)
        """Ports to which the ingress forwards, by service. Guessed ports are excluded."""
        self._shared_middlewares: dict[str, dict[str, SharedMiddleware]] = defaultdict(dict)
        self._readiness: dict[str, HealthCheck] = {}
        """The readiness checks that come from Traefik's health check labels, by service."""
        self._own_proxy = context.inputs.proxy or next((name for name in services if _is_proxy(services[name])), "")
        """The user's own reverse proxy, which then handles proxy labels instead of swarmlet's ingress; "" if none."""

    def apply_routes(self, name: str, service: ParsedService) -> ParsedService:
        """Return the service with its collected routes, ports, middlewares and readiness check in its spec."""
        if not (self._routes[name] or self._ports[name] or self._shared_middlewares[name]):
            return service
        ports = tuple(sorted(self._ports[name]))
        readiness = service.spec.template.readiness or self._readiness.get(name)
        template = service.spec.template.model_copy(update={"ingress_ports": ports, "readiness": readiness})
        update = {
            "ingress": tuple(self._routes[name]),
            "middlewares": self._shared_middlewares[name],
            "template": template,
        }
        return replace(service, spec=service.spec.model_copy(update=update))

    def check_canary_analysis(self, name: str, service: ParsedService) -> None:
        """Reject canary analysis on a service without ingress traffic, because it would wait forever."""
        canary = service.spec.rollout.canary
        gets_requests = self._ports[name] or any(
            route.policy and route.policy.is_proxied for route in self._routes[name]
        )
        if canary is not None and canary.analysis is not None and not gets_requests:
            message = "has an analysis, which needs requests from the ingress: write 'ingress', or remove 'analysis'"
            service.fields.extension.rollout.report_error("canary", message)

    # Routes from x-swarmlet

    def add_shared_middlewares(self, name: str, service: ParsedService) -> None:
        """Collect the middlewares that a service defines in `x-swarmlet.middlewares`."""
        extension = service.fields.extension
        for middleware_name, middleware in extension.middlewares.items():
            with self._context.collect_errors():
                node = extension.node_for_key("middlewares") or extension.node
                self._shared_middlewares[name][middleware_name] = self._resolve_auth_services(middleware, node)

    def _resolve_auth_services(self, middleware: M, node: Node) -> M:
        """Validate the forward auth services and replace their names with full ids. Raises `ComposeError`."""
        resolved = []
        for auth in middleware.forward_auth:
            if auth.service not in self._services:
                remedy = suggest_closest(auth.service, self._services, "the name of one, or use a shared middleware")
                raise compose_error_at(node, f"forward auth: {auth.service} is not a service of this stack, {remedy}")
            if reason := _find_ingress_blocker(self._services[auth.service].spec):
                raise compose_error_at(node, f"forward auth: {auth.service} {reason}")
            self._ports[auth.service].add(auth.port)
            resolved.append(auth.model_copy(update={"service": f"{self._context.stack}.{auth.service}"}))
        return middleware.model_copy(update={"forward_auth": tuple(resolved)}) if resolved else middleware

    def _with_auth_services(self, route: HttpRoute, node: Node) -> HttpRoute:
        """Return the route with the names of its forward auth services replaced by full ids."""
        policy = None if route.policy is None else self._resolve_auth_services(route.policy, node)
        return route.model_copy(update={"policy": policy})

    def add_declared_routes(self, name: str, service: ParsedService) -> None:
        """Collect the routes in a service's `x-swarmlet.ingress`, recording errors for invalid or duplicate ones."""
        extension = service.fields.extension
        node = extension.node_for_key("ingress")
        if extension.ingress and (reason := _find_ingress_blocker(service.spec)):
            extension.report_error("ingress", reason)
            return
        for route_fields in extension.ingress:
            with self._context.collect_errors():
                known_ports = _declared_ports(service) or _probed_ports(service.spec)
                port = choose_http_port(known_ports)  # None if there are several, and none is port 80
                is_proxied = not (route_fields.redirect or route_fields.is_denied)
                is_port_ambiguous = port is None and route_fields.port is None
                if is_proxied and is_port_ambiguous:
                    ports = ", ".join(map(str, sorted(known_ports)))
                    raise compose_error_at(
                        route_fields.node, f"the service names several ports ({ports}), write 'port: …' here"
                    )
                for route in route_fields.to_http_routes(port or HTTP_PORT):
                    if (owner := self._claim_route(route, name)) is not None:
                        message = f"services.{owner} already serves {_host_and_path(route)}, write another host or path"
                        raise compose_error_at(route_fields.node, message)
                    self._add_route(name, self._with_auth_services(route, route_fields.node))
        if len(self._routes[name]) > ROUTES_MAX and node is not None:
            self._context.report_error(node, f"has more than {ROUTES_MAX} hosts and paths, write fewer")

    # Routes from proxy labels

    def check_caddy_labels(self) -> None:
        """Reject Caddy labels, or warn that they are left to the user's own proxy."""
        # A service with `x-swarmlet: ingress` is checked too, since its routes may lack the labels' access rules.
        for service in self._services.values():
            caddy_labels = [label for label in _proxy_labels(service.fields) if is_caddy_label(label.name)]
            if not caddy_labels:
                continue
            if self._own_proxy:
                message = f"labels for Caddy are left to {self._own_proxy}, which publishes the HTTP ports"
                self._context.warn(WarningKind.CADDY_LABELS_LEFT, caddy_labels[0].node, message)
            elif self._context.inputs.proxy is None:
                # None means unknown: the CLI, unlike an agent, cannot tell whether another stack runs a proxy.
                message = f"{_CADDY_LABELS_ERROR}. A deploy is refused unless your own proxy publishes port 80 or 443"
                self._context.warn(WarningKind.CADDY_LABELS_UNSUPPORTED, caddy_labels[0].node, message)
            else:
                self._context.report_error(caddy_labels[0].node, _CADDY_LABELS_ERROR)

    def add_label_routes(self, declared: Services, documents: Sequence[Node]) -> None:
        """Translate the stack's Traefik labels into routes, unless the user runs their own proxy."""
        services = self._services
        warn = self._context.warn
        labels_by_service = _collect_traefik_labels(services)
        for labels in labels_by_service.values():
            self._reject_empty_labels(labels)

        if self._own_proxy:
            explanation = "which publishes the HTTP ports: without it, every node serves ingress itself"
            for labels in labels_by_service.values():
                only_opts_out = all((label.name, label.value) == ("traefik.enable", "false") for label in labels)
                if not only_opts_out:
                    warn(
                        WarningKind.TRAEFIK_LABELS_LEFT,
                        labels[0].node,
                        f"labels for Traefik are left to {self._own_proxy}, {explanation}",
                    )
            return
        if not labels_by_service:
            return

        # A route to a service that the ingress cannot reach is kept, but marked with a problem that makes it deny
        # requests. Dropping it would hand its requests to another router.
        blockers = {name: _find_ingress_blocker(service.spec) for name, service in services.items()}
        reachable = {name for name in services if not blockers[name]}
        translator = traefik.TraefikTranslator(map(_traefik_labels, declared.values()), documents, reachable)
        candidates = []
        for route in translator.translate(labels_by_service, warn):
            if route.service in reachable:
                candidates.append(route)
            else:
                candidates.append(replace(route, problem=f"the service {blockers[route.service]}"))

        if len(candidates) > LABELLED_ROUTES_MAX:
            first_label = next(iter(labels_by_service.values()))[0]
            message = f"the labels of this stack have more than {LABELLED_ROUTES_MAX:,} routes, split the stack"
            self._context.report_error(first_label.node, message)
            return
        for route in resolve_precedence(candidates, warn):
            self._add_labelled_route(route, route.service, services[route.service])
        for name, labels in labels_by_service.items():
            # Too many routes are an error, because dropping some could leave their paths unprotected.
            if len(self._routes[name]) > ROUTES_MAX:
                self._context.report_error(labels[0].node, f"has more than {ROUTES_MAX} hosts and paths, write fewer")

    def _reject_empty_labels(self, labels: Sequence[Label]) -> None:
        """Record an error for each of a service's Traefik labels that is empty or lacks a part."""
        if any(label.name.lower() == "traefik.enable" and label.value in FALSE for label in labels):
            return
        for label in filter(is_emptied, labels):
            # The user's own proxy may accept an empty label, so only one that the file does not provide for is refused.
            if self._own_proxy and not has_lost_variable(label.node):
                continue
            error = empty_value_error(label.node, may_be_optional=bool(self._own_proxy))
            # The path of an item in a list of labels has only an index.
            key_path = error.key_path if error.key_path.endswith(label.name) else f"{error.key_path} ({label.name})"
            self._context.diagnostics.report_error(ComposeError(error.place, key_path, error.message))

    def _add_labelled_route(self, labelled_route: LabelledRoute, name: str, service: ParsedService) -> None:
        """Add a route that comes from Traefik labels, choosing its port. Conflicts are only warnings."""
        known_ports = _declared_ports(service) or _probed_ports(service.spec)
        url_scope = labelled_route.url_scope
        port = labelled_route.port or choose_http_port(known_ports) or HTTP_PORT
        route = HttpRoute(host=url_scope.host, path=url_scope.path, port=port, policy=labelled_route.policy)
        if owner := self._claim_route(route, name):
            message = f"services.{owner} already serves {labelled_route.url_scope}, write another host or path"
            self._context.warn(WarningKind.LABELLED_ROUTE_TAKEN, labelled_route.node, message)
            return
        if labelled_route.readiness is not None:
            self._readiness.setdefault(name, labelled_route.readiness)
        is_port_known = labelled_route.port is not None or bool(known_ports)
        if not is_port_known and labelled_route.policy.is_proxied:
            remedy = "if it listens on another port, write 'expose: [\"8080\"]'"
            self._context.warn(
                WarningKind.LABELLED_ROUTE_PORT,
                labelled_route.node,
                f"no port is specified, so requests go to port {HTTP_PORT}: {remedy}",
            )
        with self._context.collect_errors():
            self._add_route(name, self._with_auth_services(route, labelled_route.node), is_port_known=is_port_known)

    def _claim_route(self, route: HttpRoute, name: str) -> str | None:
        """Claim the route's host and path for service `name`, or return the service that already has it."""
        url_scope = _host_and_path(route)
        if url_scope in self._owners:
            return self._owners[url_scope]
        self._owners[url_scope] = name
        return None

    def _add_route(self, name: str, route: HttpRoute, *, is_port_known: bool = True) -> None:
        """Record a route. Unless its port is only a guess, also record that the ingress forwards to that port."""
        self._routes[name].append(route)
        if is_port_known and route.policy is not None and route.policy.is_proxied:
            self._ports[name].add(route.port)


def _host_and_path(route: HttpRoute) -> HostAndPath:
    return HostAndPath(route.host, route.path, is_exact=route.policy is not None and route.policy.is_exact)


def _find_ingress_blocker(spec: ServiceSpec) -> str:
    """Return why a service cannot receive ingress traffic, or "" if it can."""
    if spec.job is not None:
        return "is a job, which does not serve requests: remove one of the two"
    if spec.template.options.network is NetworkMode.NONE:
        return "has no network (network_mode: none): remove one of the two"
    if spec.allow_from is not None and not any(caller.addresses for caller in spec.allow_from):
        return "allows no external clients (allow_from): write addresses there, too, as in 0.0.0.0/0 and ::/0"
    return ""


def _declared_ports(service: ParsedService) -> set[int]:
    """Return the TCP container ports listed in `ports` and `expose`."""
    ports = {port.target for port in service.spec.template.ports if port.protocol == "tcp"}
    for exposed in service.fields.expose:
        number = exposed.removesuffix("/tcp")
        if number.isascii() and number.isdecimal():
            ports.add(int(number))
    return ports


def _probed_ports(spec: ServiceSpec) -> set[int]:
    """Return the container ports of a service's HTTP and TCP probes."""
    ports = set()
    for check in (spec.template.health_check, spec.template.readiness):
        if check and isinstance(check.probe, HttpProbe | TcpProbe):
            ports.add(check.probe.port)
    return ports


def _is_proxy(service: ParsedService) -> bool:
    """Return whether a service publishes port 80 or 443, or runs a proxy that reads labels itself."""
    published = {port.published for port in service.spec.template.published_ports if port.protocol == "tcp"}
    return not published.isdisjoint(_HTTP_PORTS) or _PROXY_IMAGE.search(service.spec.template.image) is not None


def _traefik_labels(service: ParsedService) -> list[Label]:
    return [label for label in _proxy_labels(service.fields) if not is_caddy_label(label.name)]


def _collect_traefik_labels(services: Services) -> dict[str, list[Label]]:
    """Return the Traefik labels by service, omitting services that have none or declare `x-swarmlet.ingress`."""
    labels_by_service = {}
    for name, service in services.items():
        if service.fields.extension.has_key("ingress"):
            continue
        if labels := _traefik_labels(service):
            labels_by_service[name] = labels
    return labels_by_service


def _proxy_labels(keys: ServiceFields) -> list[Label]:
    """Return a service's Traefik and Caddy labels from `deploy.labels`, `label_file` and `labels`."""
    labels_node = keys.node_for_key("labels")
    label_file_node = keys.node_for_key("label_file")

    labels: dict[str, Label] = {}
    for pair in keys.deploy.labels:
        labels[pair.name] = Label(pair.name, pair.value or "", pair.node)
    if label_file_node is not None:
        for name, value in keys.label_file.items():
            labels[name] = Label(name, value, label_file_node)
    if labels_node is not None:
        for pair in name_value_pairs(labels_node):
            labels[pair.name] = Label(pair.name, pair.value or "", pair.node)
    return [label for label in labels.values() if is_proxy_label(label.name)]
