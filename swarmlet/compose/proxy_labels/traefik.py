"""Translate a stack's Traefik labels (routers, services and middlewares) into routes for `precedence`.

Source: https://doc.traefik.io/traefik/reference/routing-configuration/other-providers/docker/. A router that is not
understood still yields its routes, with a problem, so that no other router gets its requests.
"""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.compose.proxy_labels.common import (
    SOME_HOSTS,
    SYSTEM_CAS_NOTE,
    USE_INGRESS_HINT,
    Exposure,
    HostAndPath,
    Label,
    LabelledRoute,
    Labels,
    Listener,
    PolicyChanges,
    UnsupportedLabelError,
    Warn,
    build_policy,
    is_emptied,
    merge_policy_changes,
    parse_port,
    use_shared_middleware,
)
from swarmlet.compose.proxy_labels.middlewares import (
    FALSE,
    STRIPPED_PREFIXES,
    TRUE,
    apply_middleware,
    duration_option,
    list_option,
    reject_unknown_options,
    text_option,
)
from swarmlet.compose.proxy_labels.traefik_rules import RuleMatch, parse_traefik_rule
from swarmlet.compose.yaml_nodes import Mapping as YamlMapping
from swarmlet.compose.yaml_nodes import Node, Scalar
from swarmlet.errors import quote_for_message
from swarmlet.model.service.ingress import BackendTls
from swarmlet.model.spec import HealthCheck, HttpProbe
from swarmlet.model.warnings import WarningKind

CHAIN_MAX = 50
"""Maximum number of middlewares per router, including the members of chains."""
ENTRY_POINTS = {"web": Exposure.HTTP, "http": Exposure.HTTP, "websecure": Exposure.HTTPS, "https": Exposure.HTTPS}
"""The entry points that are taken to be public."""
_ROUTER_OPTIONS = (
    r"rule|rulesyntax|entrypoints|middlewares|service|priority|tls|tls\.(certresolver|domains.*)|observability\..*"
)
_SERVICE_OPTIONS = (
    r"loadbalancer\.(server\.(port|scheme|weight)|(sticky|healthcheck|passivehealthcheck|responseforwarding).*"
    r"|passhostheader|serverstransport|strategy)"
)
_PROBE_OPTIONS = frozenset({"path", "port", "interval", "timeout"})
_STATIC_OPTION = re.compile(
    r"(?:--|traefik_)entrypoints[._]([^.\s=]{1,100}?)[._](http[._]middlewares|http[._]tls[._]options|address)"
    r"[^\s=]{0,9}[= ]['\"]?((?:, *|[^\s'\"])*)"
)
"""Matches the entry point settings that can restrict access, as a lower-case argument or variable."""
_SKIP_VERIFY = re.compile(r"(?:--|traefik_)serverstransport[._]insecureskipverify(=\S*| \w+|)")
"""Matches the setting of Traefik's default transport. As a flag, it needs no value."""
_PUBLIC_ADDRESS = re.compile(r"(0\.0\.0\.0|\[::\])?:[0-9]+(/tcp|/udp)?")

LabelGroups = Mapping[str, Labels]
"""The options of each Traefik router, service or middleware, by its name."""


class _EntryPointSetting(NamedTuple):
    entry_point: str
    option: str
    value: str


class _Router(Struct):
    """A Traefik router, as defined by the labels of one Compose service."""

    service: str
    """The Compose service that has the labels."""
    name: str
    options: Labels
    backends: LabelGroups
    """The Traefik services in the same labels."""
    is_enabled: bool
    """Whether the service has the label `traefik.enable=true`."""

    @property
    def entry_points(self) -> list[str]:
        return [name.lower() for name in list_option(self.options, "entrypoints")]

    def build_base_route(self) -> LabelledRoute:
        """Return a route that only identifies this router and the label at which to report warnings."""
        node = (self.options.get("rule") or next(iter(self.options.values()))).node
        return LabelledRoute(service=self.service, source=f"Traefik's router {quote_for_message(self.name)}", node=node)


class TraefikTranslator:
    """Translates a stack's Traefik routers, using the middlewares and entry point settings that they share."""

    def __init__(
        self, declared: Iterable[Sequence[Label]], documents: Iterable[Node], auth_servers: Collection[str]
    ) -> None:
        """Collect middlewares and entry point settings.

        Args:
            declared: The labels of each service, including services that are not deployed.
            documents: The Compose files before merging, which still contain a Traefik that `!reset` removes.
            auth_servers: The services to which the ingress can send requests.
        """
        self._auth_servers = auth_servers
        self._middlewares: dict[str, list[Labels]] = defaultdict(list)
        for labels in declared:
            for name, options in _group_labels(labels, "http.middlewares").items():
                self._middlewares[name].append(options)

        # Traefik's static configuration may be given as command arguments or environment variables of any service, so
        # search all text in the Compose files for it.
        scalars: list[str] = []
        for document in documents:
            scalars.extend(_iterate_texts(document))
        text = " ".join(scalars).lower()
        self._entry_point_settings: list[_EntryPointSetting] = []
        for entry_point, option, value in _STATIC_OPTION.findall(text):
            self._entry_point_settings.append(_EntryPointSetting(entry_point, option.replace("_", "."), value))
        # Skip certificate checks only if every occurrence of `insecureSkipVerify` enables it. A bare flag means true.
        skip_verify_values = [value.strip("= '\"") in TRUE or not value for value in _SKIP_VERIFY.findall(text)]
        self._skips_verification = bool(skip_verify_values) and all(skip_verify_values)

    def translate(self, labels_by_service: Mapping[str, Sequence[Label]], warn: Warn) -> list[LabelledRoute]:
        """Return the routes of all routers on all their entry points."""
        http_routers: list[_Router] = []
        tcp_routers: list[_Router] = []
        for service, labels in labels_by_service.items():
            enable = next((label.value for label in labels if label.name.lower() == "traefik.enable"), "")
            if enable in FALSE:
                continue
            own_http_routers = _read_routers(service, labels, "http", is_enabled=enable in TRUE)
            own_tcp_routers = _read_routers(service, labels, "tcp", is_enabled=enable in TRUE)
            _warn_about_unused_labels(labels, warn, has_routers=bool(own_http_routers or own_tcp_routers))
            http_routers += own_http_routers
            tcp_routers += own_tcp_routers

        # A router that names no entry point is on all of them, so collect the names that the stack uses.
        entry_point_names = ["web", "websecure"]
        definitions = defaultdict(list)
        for router in http_routers:
            entry_point_names += router.entry_points
            definitions[router.name].append(router.options)
        all_entry_points = list(dict.fromkeys(entry_point_names))

        routes: list[LabelledRoute] = []
        for router in http_routers:
            is_ambiguous = _definitions_differ(definitions[router.name])
            routes.extend(self._translate_http_routes(router, all_entry_points, is_ambiguous=is_ambiguous, warn=warn))
        http_hosts = {route.url_scope.host for route in routes}
        for router in tcp_routers:
            routes.extend(self._translate_tcp_routes(router, http_hosts, warn))
        return routes

    def _translate_http_routes(
        self, router: _Router, all_entry_points: list[str], *, is_ambiguous: bool, warn: Warn
    ) -> Iterator[LabelledRoute]:
        """Yield a route for each combination of an HTTP router's listeners and the hosts and paths in its rule.

        `is_ambiguous` means that another service defines a different router with the same name.
        """
        base_route = router.build_base_route()
        rule = router.options["rule"].value if "rule" in router.options else ""
        matches = parse_traefik_rule(rule) if rule else [RuleMatch(HostAndPath(f"{SOME_HOSTS}*"), "it has no rule")]
        if not matches:
            warn(
                WarningKind.UNMATCHABLE_ROUTER,
                base_route.node,
                f"{base_route.source} has no effect: no request matches its rule",
            )

        # Traefik ranks a router without a priority by the length of its rule. A router with an invalid priority gets
        # the highest rank and is marked with a problem below, so that its requests are denied.
        priority = text_option(router.options, "priority") or "0"
        is_number = re.fullmatch(r"-?(0|[1-9][0-9]{0,18})", priority)
        rank = (int(priority) or len(rule.encode())) if is_number else math.inf
        has_tls = text_option(router.options, "tls") in TRUE or any(name.startswith("tls.") for name in router.options)
        entry_points = router.entry_points or all_entry_points
        is_http_only = all(ENTRY_POINTS.get(name) is Exposure.HTTP for name in entry_points)

        for entry_point in entry_points:
            try:
                if is_ambiguous:
                    raise UnsupportedLabelError("another service defines it differently, write another name")
                if not is_number or text_option(router.options, "tls") not in ("", *TRUE, *FALSE):
                    raise UnsupportedLabelError("its 'priority' or 'tls' has an invalid value")
                route = self._translate_router(router, entry_point)
            except UnsupportedLabelError as error:
                route = replace(base_route, problem=str(error))
            for listener in _list_listeners(entry_point, has_tls=has_tls, is_http_only=is_http_only):
                for url_scope, uncertainty in matches:
                    yield replace(route, url_scope=url_scope, uncertainty=uncertainty, listener=listener, rank=(rank,))

    def _translate_router(self, router: _Router, entry_point: str) -> LabelledRoute:
        """Translate an HTTP router's middlewares and backend, but not its rule. Raises `UnsupportedLabelError`."""
        option_names = list(router.options)
        if "tls.options" in router.options and router.options["tls.options"].value == "default":
            option_names.remove("tls.options")  # naming the default options is the same as naming none
        reject_unknown_options(router.name, option_names, _ROUTER_OPTIONS)

        # A router that names no entry point gets the middlewares of all entry points, because any of them might be the
        # only public one.
        entry_point_middlewares = self._entry_point_middlewares(entry_point if router.entry_points else None)
        backend = _find_backend(router)
        notes: list[str] = []
        changes = _translate_backend(backend, notes, skips_verification=self._skips_verification)
        router_middlewares = list_option(router.options, "middlewares")
        for name, labels in self._expand_chains([*entry_point_middlewares, *router_middlewares]):
            if labels is None:
                changes = merge_policy_changes(changes, use_shared_middleware(name, notes))
            else:
                changes = apply_middleware(changes, name, labels, self._auth_servers, notes)

        port = _backend_port(backend)
        policy = build_policy({name: value for name, value in changes.items() if name != STRIPPED_PREFIXES})
        plain_http_port = None if changes["is_https"] or changes["is_http2"] else port
        readiness = _translate_health_check(backend, plain_http_port, notes)
        return replace(
            router.build_base_route(),
            policy=policy,
            stripped_prefixes=changes.get(STRIPPED_PREFIXES, ()),
            port=port,
            readiness=readiness,
            notes=tuple(notes),
        )

    def _entry_point_middlewares(self, entry_point: str | None) -> list[str]:
        """Return the names of the middlewares of one entry point, or of all entry points if it is None.

        Raises `UnsupportedLabelError` if an entry point restricts access by TLS options or its listen address.
        """
        names: list[str] = []
        for name, option, value in self._entry_point_settings:
            if entry_point not in (None, name):
                continue
            if option == "http.middlewares":
                listed_names = value.replace(" ", "").split(",")
                if "" in listed_names:
                    problem = "has an empty middleware (a variable that is not set?)"
                    raise UnsupportedLabelError(f"Traefik's entry point {quote_for_message(name)} {problem}")
                names += listed_names
                continue
            # TLS options may demand client certificates, and a specific address hides a normally public entry point.
            # The option is now either `http.tls.options` or `address`.
            has_tls_options = option != "address"
            if has_tls_options or (name in ENTRY_POINTS and not _PUBLIC_ADDRESS.fullmatch(value)):
                raise UnsupportedLabelError(f"Traefik's entry point {quote_for_message(name)} has its own '{option}'")
        return list(dict.fromkeys(names))

    def _expand_chains(self, names: Sequence[str]) -> Iterator[tuple[str, Labels | None]]:
        """Yield the name and labels of each middleware in order, replacing chains with their members.

        The labels are None if this stack's labels do not define the middleware. Raises `UnsupportedLabelError`.
        """
        pending = list(reversed(names))  # a stack, from which `pop` takes the next middleware
        for _ in range(CHAIN_MAX):
            if not pending:
                return
            name, _at, provider = pending.pop().lower().partition("@")
            is_defined_by_labels = provider in ("", "docker", "swarm")
            definitions = self._middlewares.get(name, []) if is_defined_by_labels else []
            if _definitions_differ(definitions):
                raise UnsupportedLabelError(f"two services define its middleware {quote_for_message(name)} differently")
            # An empty label is an error, except in a service that is not deployed.
            if definitions and any(map(is_emptied, definitions[0].values())):
                raise UnsupportedLabelError(f"its middleware {quote_for_message(name)} has an empty label")
            if definitions and definitions[0].keys() == {"chain.middlewares"}:
                pending += reversed(list_option(definitions[0], "chain.middlewares"))
            else:
                yield name, definitions[0] if definitions else None
        raise UnsupportedLabelError(f"it has {CHAIN_MAX} or more middlewares")

    def _translate_tcp_routes(
        self, router: _Router, http_hosts: Collection[str], warn: Warn
    ) -> Iterator[LabelledRoute]:
        """Yield the TLS passthrough routes of a TCP router on an HTTPS entry point."""
        route = router.build_base_route()
        entry_points = [
            name for name in router.entry_points or ["websecure"] if ENTRY_POINTS.get(name) is Exposure.HTTPS
        ]
        matches = parse_traefik_rule(text_option(router.options, "rule"), "hostsni") if entry_points else []
        # Keep only literal host names, which unlike patterns start with a letter or digit. A host that an HTTP router
        # also serves is left to that router, as in Traefik.
        matches = [
            match for match in matches if match.url_scope.host[:1].isalnum() and match.url_scope.host not in http_hosts
        ]
        if not matches:
            warn(
                WarningKind.TCP_ROUTER,
                route.node,
                f"{route.source} is for TCP and has no effect, publish the port by 'ports'",
            )
        for entry_point in entry_points:
            try:
                reject_unknown_options(router.name, router.options, r"rule|entrypoints|service|tls|tls\.passthrough")
                if text_option(router.options, "tls.passthrough") not in TRUE:
                    raise UnsupportedLabelError("TCP is only supported with 'tls.passthrough'")
                self._entry_point_middlewares(entry_point)  # raises if the entry point restricts access
                backend = _find_backend(router)
                reject_unknown_options("service", backend, r"loadbalancer\.server\.port")
                route = replace(route, policy=build_policy({"is_passthrough": True}), port=_backend_port(backend))
            except UnsupportedLabelError as error:
                route = replace(route, problem=str(error))
            # TCP routers have the highest rank. These entry points are all for HTTPS, so none is for HTTP only.
            for listener in _list_listeners(entry_point, has_tls=True, is_http_only=False):
                for url_scope, uncertainty in matches:
                    yield replace(
                        route, url_scope=url_scope, uncertainty=uncertainty, listener=listener, rank=(math.inf,)
                    )


def _group_labels(labels: Iterable[Label], kind: str) -> LabelGroups:
    """Group the labels of one kind, such as `http.routers`, by object name."""
    groups: dict[str, dict[str, Label]] = defaultdict(dict)
    prefix = f"traefik.{kind}."
    for label in labels:
        if label.name.lower().startswith(prefix):
            name, _, option = label.name[len(prefix) :].partition(".")
            groups[name.lower()][option.lower()] = label._replace(name=option)
    return groups


def _read_routers(service: str, labels: Sequence[Label], protocol: str, *, is_enabled: bool) -> list[_Router]:
    """Return the routers that a service's labels define for `http` or `tcp`."""
    backends = _group_labels(labels, f"{protocol}.services")
    options_by_router = _group_labels(labels, f"{protocol}.routers")
    return [_Router(service, name, options, backends, is_enabled) for name, options in options_by_router.items()]


def _definitions_differ(definitions: Sequence[Labels]) -> bool:
    """Return whether the definitions of one router or middleware disagree."""
    distinct_definitions = set()
    for labels in definitions:
        options = frozenset((name, label.value) for name, label in labels.items())
        distinct_definitions.add(options)
    return len(distinct_definitions) > 1


def _iterate_texts(node: Node) -> Iterator[str]:
    """Yield the text of every key and scalar in a YAML tree."""
    if isinstance(node, Scalar):
        yield node.text
    elif isinstance(node, YamlMapping):
        for entry in node.entries:
            yield entry.key
            yield from _iterate_texts(entry.value)
    else:
        for item in node.items:
            yield from _iterate_texts(item)


def _list_listeners(entry_point: str, *, has_tls: bool, is_http_only: bool) -> list[Listener]:
    """Return the listeners (groups of competing routers) that a router joins on one entry point.

    Traefik matches TLS and non-TLS routers separately, so an entry point has a listener for each. `is_http_only` is
    true if all of the router's entry points are for plain HTTP.
    """
    exposure = ENTRY_POINTS.get(entry_point, Exposure.UNKNOWN)
    # TLS on a plain HTTP entry point is neither public HTTP nor public HTTPS.
    tls_exposure = Exposure.UNKNOWN if exposure is Exposure.HTTP else exposure
    with_tls = Listener(f"{entry_point} with TLS", tls_exposure)
    if not has_tls:
        return [Listener(entry_point, exposure)]
    if exposure is Exposure.HTTP:
        # A router with other entry points gets its routes there, so this unusual listener is left out.
        return [with_tls] if is_http_only else []
    if exposure is Exposure.HTTPS:
        # The entry point may enable TLS for all its routers, so that those without `tls` compete with this router too.
        # The labels do not show whether it does, so the router joins both listeners.
        return [Listener(entry_point, exposure), with_tls]
    return [with_tls]


def _warn_about_unused_labels(labels: Sequence[Label], warn: Warn, *, has_routers: bool) -> None:
    for label in labels:
        name = label.name.lower()
        if name.startswith("traefik.udp."):
            warn(
                WarningKind.UDP_ROUTER, label.node, "Traefik's UDP routers have no effect, publish the port by 'ports'"
            )
        elif not has_routers and name in ("traefik.enable", "traefik.frontend.rule"):
            warn(
                WarningKind.ROUTER_WITHOUT_RULE,
                label.node,
                f"no route is created: its labels have no Traefik 2 or 3 rule; {USE_INGRESS_HINT}",
            )


def _find_backend(router: _Router) -> Labels:
    """Return the options of the router's Traefik service. Raises `UnsupportedLabelError`."""
    if not router.is_enabled:
        raise UnsupportedLabelError("Traefik may be set to ignore this service, write the label 'traefik.enable=true'")
    name = text_option(router.options, "service").lower().removesuffix("@docker").removesuffix("@swarm")
    if not name and len(router.backends) > 1:
        raise UnsupportedLabelError(f"it names none of several services ({', '.join(router.backends)})")
    if name and name not in router.backends:
        raise UnsupportedLabelError(f"its service {quote_for_message(name)} is not defined in the same labels")
    return router.backends[name] if name else next(iter(router.backends.values()), {})


def _backend_port(backend: Labels) -> int | None:
    label = backend.get("loadbalancer.server.port")
    return parse_port(label.value) if label else None


def _translate_backend(backend: Labels, notes: list[str], *, skips_verification: bool) -> PolicyChanges:
    """Translate a Traefik service's options into policy changes. Raises `UnsupportedLabelError`."""
    reject_unknown_options("service", backend, _SERVICE_OPTIONS)
    scheme = text_option(backend, "loadbalancer.server.scheme").lower() or "http"
    if scheme not in ("http", "https", "h2c"):
        raise UnsupportedLabelError(f"{quote_for_message(scheme)} is not http, https or h2c")
    if text_option(backend, "loadbalancer.passhostheader") in FALSE:
        notes.append("passes the client's Host header despite 'passhostheader', write a 'headers' middleware to set it")
    if text_option(backend, "loadbalancer.serverstransport") not in ("", "default@internal"):
        notes.append("runs without its 'serverstransport': its root CAs, 'insecureSkipVerify' and the rest are unknown")
        skips_verification = False
    tls = BackendTls(skips_verification=True) if scheme == "https" and skips_verification else None
    if scheme == "https" and not skips_verification:
        notes.append(SYSTEM_CAS_NOTE)
    is_sticky = False
    for name, label in backend.items():
        if name.startswith("loadbalancer.sticky") and label.value not in FALSE:
            is_sticky = True
    return {"is_sticky": is_sticky, "is_http2": scheme == "h2c", "is_https": scheme == "https", "backend_tls": tls}


def _translate_health_check(backend: Labels, port: int | None, notes: list[str]) -> HealthCheck | None:
    """Translate a service's health check into a readiness probe. `port` is its plain HTTP port, if that is known."""
    prefix = "loadbalancer.healthcheck."
    options = {name.removeprefix(prefix): label for name, label in backend.items() if name.startswith(prefix)}
    if not options:
        return None
    path = text_option(options, "path")
    unsupported_options = options.keys() - _PROBE_OPTIONS
    if port is None or unsupported_options or not re.fullmatch(r"/[!-~]*", path):
        notes.append("runs without its health check, write 'x-swarmlet: readiness'")
        return None
    return HealthCheck(
        probe=HttpProbe(port=parse_port(text_option(options, "port") or str(port)), path=path),
        interval_s=max(duration_option(options, "interval", default_s=30.0), 1.0),
        timeout_s=duration_option(options, "timeout", default_s=5.0),
        retries=1,
    )
