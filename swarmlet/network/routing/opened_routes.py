"""Find the routes that a change would open. Pure.

A route that names a middleware denies requests while that is undefined. A middleware with `default: true` is named
nowhere, so its routes would silently go without it. A route's own restrictions go as silently with a forgotten file.
A published port leads past the ingress, and so past the restrictions of all routes to the same container port.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import NamedTuple

from swarmlet.dataplane.ingress.matching import RuleIndex, list_typical_paths
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.model.ids import ServiceId, is_private_address, stack_of
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_name_list
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.ingress import HttpRoute, SharedMiddleware
from swarmlet.model.spec import WILDCARD_ADDRESSES, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.ingress_routes import apply_shared_middlewares, build_ingress_rules, ingress_ports


class LostDefault(NamedTuple):
    """A default middleware whose restriction some routes would lose."""

    name: str
    routes: tuple[str, ...]

    def describe(self) -> str:
        """Name the routes and the middleware in a sentence."""
        return f"The default middleware {self.name} would no longer protect {format_name_list(self.routes)}."


class OpenedRoutes(NamedTuple):
    """The routes of a service that admit only some clients, and would admit everyone."""

    service: ServiceId
    routes: tuple[str, ...]

    def describe(self) -> str:
        """Name the routes in a sentence."""
        return f"No login or address limit would protect {format_name_list(self.routes)} any more."


class Bypass(NamedTuple):
    """A container port that everyone can reach, although some routes to it admit only some clients."""

    service: ServiceId
    port: int
    routes: tuple[str, ...]

    def continues(self, earlier: "Bypass") -> bool:
        """Return whether this is an earlier bypass, whose service or routes may have been renamed."""
        is_same_port = (stack_of(self.service), self.port) == (stack_of(earlier.service), earlier.port)
        return is_same_port and (self.service == earlier.service or self.routes == earlier.routes)

    def describe(self) -> str:
        """Name the port and the routes in a sentence."""
        return (
            f"Anyone could connect to the container port {self.port} of {self.service} directly, WITHOUT the login or "
            f"address limit of {format_name_list(self.routes)}."
        )


class _RouteRule(NamedTuple):
    route: HttpRoute
    rule: Rule


def find_opened_routes(before: ClusterState, after: ClusterState) -> Iterator[OpenedRoutes]:
    """Yield the routes that lose their last restriction, also by falling to an open route with a shorter path.

    What only a default middleware has protected is left to `find_lost_defaults`.
    """
    earlier = collect_shared_middlewares(before)
    later = collect_shared_middlewares(after)
    named_only = {name: middleware.model_copy(update={"is_default": False}) for name, middleware in earlier.items()}
    index_stack = cache(partial(_index_rules, after, later))
    for id_, stored in before.services.items():
        successor = after.services.get(id_)
        if earlier == later and successor is not None and successor.value.spec.ingress == stored.value.spec.ingress:
            continue
        routes = set()
        for route, rule in _list_rules(stored.value, named_only):
            if not _admits_only_some(rule):
                continue
            index = index_stack(stored.value.stack)
            heirs = [index.find(rule.host.encode(), path) for path in list_typical_paths(rule)]
            if any(heir is not None and _admits_everyone(heir.rule) for heir in heirs):
                routes.add(route.label)
        if routes:
            yield OpenedRoutes(id_, tuple(sorted(routes)))


def find_new_bypasses(before: ClusterState, after: ClusterState) -> Iterator[Bypass]:
    """Yield the container ports that begin to be both open to everyone and behind a restricted route."""
    earlier_bypasses = list(_list_bypasses(before))
    for bypass in _list_bypasses(after):
        if not any(bypass.continues(earlier) for earlier in earlier_bypasses):
            yield bypass


def _list_bypasses(state: ClusterState) -> Iterator[Bypass]:
    shared = collect_shared_middlewares(state)
    # The members of a pod share their ports, whichever of them publishes one.
    open_ports: dict[tuple[str, str], set[int]] = defaultdict(set)
    for stored in state.services.values():
        open_ports[_identify_namespace(stored.value)].update(_list_open_ports(stored.value.spec))

    for id_, stored in state.services.items():
        ports = open_ports[_identify_namespace(stored.value)]
        if not ports:
            continue
        routes_by_port: dict[int, set[str]] = defaultdict(set)
        for route, rule in _list_rules(stored.value, shared):
            if route.port in ports and _admits_only_some(rule):
                routes_by_port[route.port].add(route.label)
        for port, routes in sorted(routes_by_port.items()):
            yield Bypass(id_, port, tuple(sorted(routes)))


def _identify_namespace(service: Service) -> tuple[str, str]:
    return service.stack, service.spec.template.pod or service.spec.name


def _list_open_ports(spec: ServiceSpec) -> Iterator[int]:
    """Yield the container ports that any client can reach without the ingress."""
    if spec.template.options.network is NetworkMode.HOST:
        yield from ingress_ports(spec)  # no proxy stands before them, so `allow_from` does not either
    for port in spec.template.published_ports:
        is_public = port.host_address in ("", *WILDCARD_ADDRESSES) or not is_private_address(port.host_address)
        if port.protocol == "tcp" and is_public and _allows_any_address(spec, port.target):
            yield port.target


def _allows_any_address(spec: ServiceSpec, port: int) -> bool:
    if spec.allow_from is None:
        return True
    callers = [caller for caller in spec.allow_from if not caller.ports or port in caller.ports]
    return any(caller.addresses.endswith("/0") for caller in callers)


def _list_rules(service: Service, shared: Mapping[str, SharedMiddleware]) -> Iterator[_RouteRule]:
    """Yield a service's routes, each with its rule under some shared middlewares."""
    rules = build_ingress_rules(service.id, service.spec)
    for (route, _), rule in zip(service.spec.served_routes, rules, strict=True):
        yield _RouteRule(route, apply_shared_middlewares(rule, shared))


def _index_rules(state: ClusterState, shared: Mapping[str, SharedMiddleware], stack: str) -> RuleIndex[_RouteRule]:
    """Index one stack's rules as the data plane does. A request that falls to another stack exposes nothing of it."""
    entries: list[_RouteRule] = []
    for stored in state.services.values():
        if stored.value.stack == stack:
            entries += _list_rules(stored.value, shared)
    return RuleIndex(entries)


def _admits_only_some(rule: Rule) -> bool:
    return rule.backend is not None and not rule.denial and (rule.has_login or _restricts_addresses(rule))


def _admits_everyone(rule: Rule) -> bool:
    return rule.backend is not None and not (rule.denial or rule.has_login or _restricts_addresses(rule))


def find_lost_defaults(before: ClusterState, after: ClusterState) -> Iterator[LostDefault]:
    """Yield each default middleware with a kind of restriction that some route of `after` no longer has.

    Other users, other addresses and another name for the middleware are ordinary changes, and are not reported.
    """
    earlier = collect_shared_middlewares(before)
    later = collect_shared_middlewares(after)
    for name, middleware in sorted(earlier.items()):
        if not middleware.is_default or not middleware.restricts_clients or later.get(name) == middleware:
            continue
        routes = set()
        for stored in after.services.values():
            for route, rule in _list_rules(stored.value, later):
                if _loses_restriction(rule, name, middleware):
                    routes.add(route.label)
        if routes:
            yield LostDefault(name, tuple(sorted(routes)))


def list_protection_losses(before: ClusterState, after: ClusterState) -> Iterator[Loss]:
    """Yield a loss, which needs --force, for each restriction that a removal or a restore takes from routes."""
    for opened in find_opened_routes(before, after):
        subject = f"the access rules of {opened.service}"
        yield Loss(kind=LossKind.SETTING, subject=subject, text=opened.describe(), is_only_copy=True)
    for bypass in find_new_bypasses(before, after):
        if bypass.service in before.services:  # a removed stack comes back as it was
            subject = f"the access rules of {bypass.service}"
            yield Loss(kind=LossKind.SETTING, subject=subject, text=bypass.describe(), is_only_copy=True)
    for lost in find_lost_defaults(before, after):
        text = f"{lost.describe()} They are then OPEN to the clients that it refuses."
        yield Loss(kind=LossKind.SETTING, subject=f"the default middleware {lost.name}", text=text, is_only_copy=True)


def collect_shared_middlewares(state: ClusterState) -> dict[str, SharedMiddleware]:
    """Return the middlewares that the services of all stacks define, by name."""
    middlewares: dict[str, SharedMiddleware] = {}
    for stored in state.services.values():
        middlewares.update(stored.value.spec.middlewares)
    return middlewares


def _loses_restriction(later_rule: Rule, name: str, default: SharedMiddleware) -> bool:
    """Return whether a rule with its middlewares lacks a kind of restriction that a default has given it."""
    unrestricted_rule = Rule(later_rule.host, later_rule.path, later_rule.backend)
    earlier_rule = apply_shared_middlewares(unrestricted_rule, {name: default})
    if later_rule.denial or later_rule.backend is None:
        return False
    loses_login = earlier_rule.has_login and not later_rule.has_login
    loses_addresses = _restricts_addresses(earlier_rule) and not _restricts_addresses(later_rule)
    return bool(earlier_rule.denial) or loses_login or loses_addresses


def _restricts_addresses(rule: Rule) -> bool:
    allows_everyone = not rule.allow_from or any(addresses.endswith("/0") for addresses in rule.allow_from)
    return rule.is_internal or not allows_everyone
