"""Find the routes that a change would open by taking away a default middleware. Pure.

A route that names a middleware denies requests while that is undefined. A middleware with `default: true` is named
nowhere, so its routes would silently go without it.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from swarmlet.dataplane.ingress.rules import Rule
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
    """Yield a loss, which needs --force, for each default middleware that a removal or a restore takes from routes."""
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
