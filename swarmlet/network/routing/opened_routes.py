"""Find the routes that a change would open. Pure.

A route that names a middleware denies requests while that is undefined. A middleware with `default: true` is named
nowhere, so its routes would silently go without it. A route's own restrictions go as silently with a forgotten file.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from swarmlet.dataplane.ingress.rules import ANY_HOST, Rule
from swarmlet.model.ids import ServiceId
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.service.ingress import SharedMiddleware
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.ingress_routes import apply_shared_middlewares, build_ingress_rules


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


def find_opened_routes(before: ClusterState, after: ClusterState) -> Iterator[OpenedRoutes]:
    """Yield the routes that lose their last restriction, also by falling to an open route with a shorter path.

    What only a default middleware has protected is left to `find_lost_defaults`.
    """
    earlier = collect_shared_middlewares(before)
    later = collect_shared_middlewares(after)
    named_only = {name: middleware.model_copy(update={"is_default": False}) for name, middleware in earlier.items()}
    later_rules: dict[tuple[str, str], list[Rule]] | None = None
    for id_, stored in before.services.items():
        successor = after.services.get(id_)
        if earlier == later and successor is not None and successor.value.spec.ingress == stored.value.spec.ingress:
            continue
        routes = set()
        for rule in build_ingress_rules(id_, stored.value.spec):
            if not _admits_only_some(apply_shared_middlewares(rule, named_only)):
                continue
            later_rules = _index_rules(after) if later_rules is None else later_rules
            heirs = _find_heirs(rule, later_rules)
            if any(_admits_everyone(apply_shared_middlewares(heir, later)) for heir in heirs):
                routes.add(rule.host + rule.path)
        if routes:
            yield OpenedRoutes(id_, tuple(sorted(routes)))


def _index_rules(state: ClusterState) -> dict[tuple[str, str], list[Rule]]:
    """Return the rules of all services by stack and host."""
    rules: dict[tuple[str, str], list[Rule]] = {}
    for id_, stored in state.services.items():
        for rule in build_ingress_rules(id_, stored.value.spec):
            rules.setdefault((rule.stack, rule.host), []).append(rule)
    return rules


def _find_heirs(rule: Rule, rules: Mapping[tuple[str, str], list[Rule]]) -> list[Rule]:
    """Return the most specific rules of a rule's stack that would get its requests."""
    for host in (rule.host, f"*.{rule.host.partition('.')[2]}", ANY_HOST):
        covering = [other for other in rules.get((rule.stack, host), ()) if _covers_path(other, rule)]
        if covering:
            best = max((other.is_exact, len(other.path)) for other in covering)
            return [other for other in covering if (other.is_exact, len(other.path)) == best]
    return []


def _covers_path(rule: Rule, other: Rule) -> bool:
    if rule.is_exact:
        return other.is_exact and rule.path == other.path
    prefix = rule.path if rule.is_string_prefix else rule.path.removesuffix("/") + "/"
    return f"{other.path}/".startswith(prefix)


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
        for id_, stored in after.services.items():
            for rule in build_ingress_rules(id_, stored.value.spec):
                if _loses_restriction(rule, name, middleware, later):
                    routes.add(rule.host + rule.path)
        if routes:
            yield LostDefault(name, tuple(sorted(routes)))


def list_protection_losses(before: ClusterState, after: ClusterState) -> Iterator[Loss]:
    """Yield a loss, which needs --force, for each restriction that a removal or a restore takes from routes."""
    for opened in find_opened_routes(before, after):
        subject = f"the access rules of {opened.service}"
        yield Loss(kind=LossKind.SETTING, subject=subject, text=opened.describe(), is_only_copy=True)
    for lost in find_lost_defaults(before, after):
        text = f"{lost.describe()} They are then OPEN to the clients that it refuses."
        yield Loss(kind=LossKind.SETTING, subject=f"the default middleware {lost.name}", text=text, is_only_copy=True)


def collect_shared_middlewares(state: ClusterState) -> dict[str, SharedMiddleware]:
    """Return the middlewares that the services of all stacks define, by name."""
    middlewares: dict[str, SharedMiddleware] = {}
    for stored in state.services.values():
        middlewares.update(stored.value.spec.middlewares)
    return middlewares


def _loses_restriction(rule: Rule, name: str, default: SharedMiddleware, later: Mapping[str, SharedMiddleware]) -> bool:
    """Return whether a rule with the `later` middlewares lacks a kind of restriction that a default has given it."""
    unrestricted_rule = Rule(rule.host, rule.path, rule.backend)
    earlier_rule = apply_shared_middlewares(unrestricted_rule, {name: default})
    later_rule = apply_shared_middlewares(rule, later)
    if later_rule.denial or later_rule.backend is None:
        return False
    loses_login = earlier_rule.has_login and not later_rule.has_login
    loses_addresses = _restricts_addresses(earlier_rule) and not _restricts_addresses(later_rule)
    return bool(earlier_rule.denial) or loses_login or loses_addresses


def _restricts_addresses(rule: Rule) -> bool:
    allows_everyone = not rule.allow_from or any(addresses.endswith("/0") for addresses in rule.allow_from)
    return rule.is_internal or not allows_everyone
