"""Choose the winning Traefik route for each host and path (URL scope), passing no request that Traefik would block.

Traefik picks a route per listener and by rank, whereas the ingress has one table in which the most specific route
wins. So the winner is computed for every host and path that the stack names, and becomes the ingress route there.

- HTTPS listeners decide the policy. Plain HTTP is redirected unless its own winner would pass the same requests.
- A listener of unknown exposure never opens a route, but its restrictions count, because it may be the public one.
- The route denies if a winner is not understood, or if no winner has the restrictions of all others.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from swarmlet.compose.proxy_labels.common import (
    SOME_HOSTS,
    USE_INGRESS_HINT,
    Exposure,
    HostAndPath,
    LabelledRoute,
    Listener,
    Warn,
)
from swarmlet.errors import quote_for_message
from swarmlet.model.service.ingress import HttpPolicy, PathRewrite, PlainHttpMode
from swarmlet.model.warnings import WarningKind

_RESTRICTIONS = (
    "allow_from", "body_bytes_max", "forward_auth", "is_passthrough", "middlewares", "rate", "redirect",
    "regex_redirects", "request_headers", "rewrites", "users",
)  # fmt: skip
"""The fields of `HttpPolicy` that can keep a request, or a part of it, from the service."""


def resolve_precedence(routes: Sequence[LabelledRoute], warn: Warn) -> list[LabelledRoute]:
    """Return the routes for the ingress, and warn about routes that deny requests and routers without effect."""
    # `SOME_HOSTS` marks a host pattern that the ingress cannot express, which therefore gets no routes of its own.
    hosts = dict.fromkeys(route.url_scope.host for route in routes if not route.url_scope.host.startswith(SOME_HOSTS))
    resolved: list[LabelledRoute] = []
    for host in hosts:
        resolved.extend(_resolve_host(host, routes))
    _warn_about_routes(routes, resolved, warn)
    # Drop a denying route for all hosts and paths. No less specific route could receive its requests, and another stack
    # may need to serve that catch-all.
    catch_all = HostAndPath()
    return [route for route in resolved if not (route.problem and route.url_scope == catch_all)]


def _resolve_host(host: str, routes: Sequence[LabelledRoute]) -> Iterator[LabelledRoute]:
    """Yield the ingress routes of one host, considering also the wildcard and any-host routes that match it."""
    host_routes = [route for route in routes if route.url_scope.covers_host(host)]
    own_scopes = {route.url_scope for route in host_routes if route.url_scope.host == host}
    all_scopes = {route.url_scope._replace(host=host) for route in host_routes}

    winners: dict[HostAndPath, LabelledRoute] = {}
    for url_scope in sorted(all_scopes):
        if not any(own_scope.covers_path(url_scope) for own_scope in own_scopes):
            continue  # this host has no route for the path, so the wildcard or any-host route serves it
        matching = [route for route in host_routes if route.url_scope.covers_path(url_scope)]
        winner = _choose_winner(matching)
        if url_scope not in own_scopes:
            # This path comes from a wildcard or any-host route. It needs its own entry for this host only if its winner
            # differs from that of the closest enclosing path.
            # Scopes are added in sorted order, so the last one that covers this path is the closest.
            enclosing_scope = next(wider for wider in reversed(winners) if wider.covers_path(url_scope))
            if winner == winners[enclosing_scope]:
                continue
        winners[url_scope] = winner
        yield _build_ingress_route(url_scope, winner)


def _choose_winner(matching: Sequence[LabelledRoute]) -> LabelledRoute:
    """Return the route that serves the requests which all routes in `matching` match.

    If no route can serve them safely, the result has a `problem`, which makes the ingress deny the requests.
    """
    winners = _winners_by_exposure(matching)
    plain_http_routes = winners[Exposure.HTTP]
    unknown_routes = winners[Exposure.UNKNOWN]
    public_winners = winners[Exposure.HTTPS] or plain_http_routes
    # A route on an entry point that is not known to be public is never chosen. Its restrictions must still be met,
    # because that entry point may in fact be the public one.
    all_winners = [*public_winners, *unknown_routes]
    for other_route in all_winners:
        if other_route.problem:
            return other_route
    if not public_winners:
        name = quote_for_message(unknown_routes[0].listener.name)
        return replace(unknown_routes[0], problem=f"it is only on {name}, which may not be public")

    # Choose among the routes that certainly match, and require the choice to be as strict as every other winner.
    certain_routes = [route for route in public_winners if not route.uncertainty]
    if not certain_routes:
        return replace(public_winners[0], problem=public_winners[0].uncertainty)
    chosen = _find_strictest(certain_routes, all_winners)
    if chosen is None:
        first = certain_routes[0]
        uncovered = next(
            other_route for other_route in all_winners if not _are_restrictions_covered(other_route, first)
        )
        problem = uncovered.uncertainty or f"{first.source} gives the same requests other restrictions"
        return replace(uncovered, problem=problem)

    # The ingress serves every route over HTTPS too, where clients would bypass a redirect that is only for plain HTTP.
    has_only_plain_http = not winners[Exposure.HTTPS]
    if has_only_plain_http and any(map(_may_redirect_only_plain_http, plain_http_routes)):
        return replace(chosen, problem="it redirects plain HTTP, and nothing serves HTTPS in its place")
    mode = _choose_plain_http_mode(plain_http_routes, chosen)
    return replace(chosen, policy=chosen.policy.model_copy(update={"plain": mode}))


def _find_strictest(candidates: Sequence[LabelledRoute], all_winners: Sequence[LabelledRoute]) -> LabelledRoute | None:
    """Return the first candidate that has the restrictions of all routes in `all_winners`, or None."""
    for candidate in candidates:
        if all(_are_restrictions_covered(other_route, candidate) for other_route in all_winners):
            return candidate
    return None


def _choose_plain_http_mode(plain_http_routes: Sequence[LabelledRoute], chosen: LabelledRoute) -> PlainHttpMode:
    """Decide whether the ingress serves plain HTTP for the `chosen` route or redirects it to HTTPS.

    Plain HTTP is served only if one of Traefik's plain HTTP routes certainly matches, none of them redirects, and
    `chosen` enforces all their restrictions.
    """
    has_certain_route = any(not route.uncertainty for route in plain_http_routes)
    if not has_certain_route:
        return PlainHttpMode.REDIRECT
    for route in plain_http_routes:
        if not _are_restrictions_covered(route, chosen) or route.policy.plain is PlainHttpMode.REDIRECT:
            return PlainHttpMode.REDIRECT
    return plain_http_routes[0].policy.plain


def _winners_by_exposure(matching: Sequence[LabelledRoute]) -> dict[Exposure, list[LabelledRoute]]:
    """Return the top-ranked routes of each listener (Traefik entry point), grouped by how clients reach it."""
    winners = defaultdict(list)
    top_ranks: dict[Listener, tuple[float, ...]] = {}
    for route in sorted(matching, key=lambda route: route.rank, reverse=True):
        is_outranked = route.listener in top_ranks and top_ranks[route.listener] != route.rank
        if not is_outranked:
            winners[route.listener.exposure].append(route)
            # A route whose rule is only partly understood may not match, so lower-ranked routes can still win.
            if not route.uncertainty:
                top_ranks[route.listener] = route.rank
    return winners


def _are_restrictions_covered(other_route: LabelledRoute, chosen: LabelledRoute) -> bool:
    """Return whether `chosen` enforces every access restriction of `other_route`."""
    has_other_backend = (other_route.service, other_route.port) != (chosen.service, chosen.port)
    # If the other route is only partly understood, it is unknown which requests Traefik would send to its backend.
    may_divert_requests = other_route.uncertainty and has_other_backend
    if other_route.problem or may_divert_requests:
        return False
    for name in _RESTRICTIONS:
        restriction = getattr(other_route.policy, name)
        if restriction and restriction != getattr(chosen.policy, name):
            return False
    return True


def _may_redirect_only_plain_http(route: LabelledRoute) -> bool:
    """Return whether a route has a redirect that a client could evade by using HTTPS."""
    if route.policy.plain is PlainHttpMode.REDIRECT:
        return True
    for redirect in route.policy.regex_redirects:
        # `https?` matches both schemes. Any other mention of the scheme may tell them apart.
        pattern = redirect.pattern.lower().replace("https?", "")
        if "http" in pattern:
            return True
    return False


def _build_ingress_route(url_scope: HostAndPath, route: LabelledRoute) -> LabelledRoute:
    """Return the winning route with its final policy for one host and path."""
    match_fields = {
        "is_exact": url_scope.is_exact,
        "is_string_prefix": not url_scope.is_exact and url_scope.path != "/",
    }
    if route.problem:
        return replace(
            route,
            url_scope=url_scope,
            policy=HttpPolicy(is_denied=True).model_copy(update=match_fields),
            readiness=None,
        )

    # Of the prefixes that Traefik strips, keep those that can occur in requests under this path. Stripping exactly the
    # route's path is a built-in option; any other prefix needs a rewrite.
    prefixes = []
    for prefix in route.stripped_prefixes:
        if url_scope.path.startswith(prefix) or prefix.startswith(url_scope.path):
            prefixes.append(prefix)
    policy = route.policy.model_copy(update=match_fields)
    if prefixes and prefixes[0].rstrip("/") == url_scope.path.rstrip("/"):
        policy = policy.model_copy(update={"strips_path": True})
    elif prefixes:
        strip_rewrite = PathRewrite(pattern=f"^(?:{'|'.join(map(re.escape, prefixes))})", replacement="")
        policy = policy.model_copy(update={"rewrites": (strip_rewrite, *policy.rewrites)})
    return replace(route, url_scope=url_scope, policy=policy)


def _warn_about_routes(routes: Sequence[LabelledRoute], resolved: Sequence[LabelledRoute], warn: Warn) -> None:
    """Emit each served route's notes, and one warning per router that denies requests or has no effect."""
    denied: dict[tuple[str, str, str], list[LabelledRoute]] = defaultdict(list)
    for route in resolved:
        if route.problem:
            denied[route.service, route.source, route.problem].append(route)
        else:
            for note in route.notes:
                warn(WarningKind.TRAEFIK_OPTION, route.node, f"{route.source} {note}")

    for first, *others in denied.values():
        scopes_text = f"{first.url_scope} and {len(others)} more" if others else first.url_scope
        cause = f"because of {first.source}: {first.problem}"
        warn(
            WarningKind.DENIED_ROUTER, first.node, f"requests for {scopes_text} are denied {cause}; {USE_INGRESS_HINT}"
        )

    # A router that has won no host and path has no effect. Warn if that is because it was not fully understood, or
    # because another service has won.
    reported_routers = {(route.service, route.source) for route in resolved}
    owners = {route.url_scope: route.service for route in resolved}
    for route in routes:
        if (route.service, route.source) in reported_routers:
            continue
        reason = route.problem or route.uncertainty
        owner = owners.get(route.url_scope, route.service)
        if not reason and owner != route.service:
            reason = f"services.{owner} already serves {route.url_scope}, write another host or path"
        if reason:
            reported_routers.add((route.service, route.source))
            warn(WarningKind.SHADOWED_ROUTER, route.node, f"{route.source} has no effect: {reason}")
