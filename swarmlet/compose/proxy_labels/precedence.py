"""Turn a stack's Traefik routes into ingress routes that pass no request which the proxy would block.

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

_RESTRICTIONS = (
    "allow_from", "body_bytes_max", "forward_auth", "is_passthrough", "middlewares", "rate", "redirect",
    "regex_redirects", "request_headers", "rewrites", "users",
)  # fmt: skip
"""The fields of `HttpPolicy` that can keep a request, or a part of it, from the service."""


def resolve_precedence(routes: Sequence[LabelledRoute], warn: Warn) -> list[LabelledRoute]:
    """Return the routes for the ingress, and warn about each that denies and each router without effect."""
    hosts = dict.fromkeys(route.place.host for route in routes if not route.place.host.startswith(SOME_HOSTS))
    resolved: list[LabelledRoute] = []
    for host in hosts:
        resolved.extend(_resolve_host(host, routes))
    _report(routes, resolved, warn)
    # Nothing is less specific than this place, and other stacks may need it.
    return [route for route in resolved if not (route.problem and route.place == HostAndPath())]


def _resolve_host(host: str, routes: Sequence[LabelledRoute]) -> Iterator[LabelledRoute]:
    """Yield the ingress routes of one host, from its own routes and those of wider hosts."""
    host_routes = [route for route in routes if route.place.covers_host(host)]
    own_places = {route.place for route in host_routes if route.place.host == host}
    all_places = {route.place._replace(host=host) for route in host_routes}

    winners: dict[HostAndPath, LabelledRoute] = {}
    for place in sorted(all_places):
        if not any(own_place.covers_path(place) for own_place in own_places):
            continue  # left to the routes of wider hosts
        matching = [route for route in host_routes if route.place.covers_path(place)]
        winner = _decide(matching)
        if place not in own_places:
            # A path of a wider host needs a route here only if it changes the winner.
            enclosing_place = next(wider for wider in reversed(winners) if wider.covers_path(place))
            if winner == winners[enclosing_place]:
                continue
        winners[place] = winner
        yield _move_to(place, winner)


def _decide(matching: Sequence[LabelledRoute]) -> LabelledRoute:
    """Return the route that serves the requests which all of `matching` match. It has a problem if they are denied."""
    winners = _winners_by_exposure(matching)
    plain_routes = winners[Exposure.HTTP]
    unknown_routes = winners[Exposure.UNKNOWN]
    contenders = winners[Exposure.HTTPS] or plain_routes
    # A listener of unknown exposure never opens a route, but its restrictions count, because it may be the public one.
    rivals = [*contenders, *unknown_routes]
    for rival in rivals:
        if rival.problem:
            return rival
    if not contenders:
        name = quote_for_message(unknown_routes[0].listener.name)
        return replace(unknown_routes[0], problem=f"it is only on {name}, which may not be public")

    certain_routes = [route for route in contenders if not route.doubt]
    if not certain_routes:
        return replace(contenders[0], problem=contenders[0].doubt)
    chosen = _find_strictest(certain_routes, rivals)
    if chosen is None:
        first = certain_routes[0]
        uncovered = next(rival for rival in rivals if not _is_covered(rival, first))
        problem = uncovered.doubt or f"{first.source} gives the same requests other restrictions"
        return replace(uncovered, problem=problem)

    if contenders is plain_routes and any(map(_may_only_stop_plain_http, plain_routes)):
        return replace(chosen, problem="it redirects plain HTTP, and nothing serves HTTPS in its place")
    mode = _choose_plain_http_mode(plain_routes, chosen)
    return replace(chosen, policy=chosen.policy.model_copy(update={"plain": mode}))


def _find_strictest(candidates: Sequence[LabelledRoute], rivals: Sequence[LabelledRoute]) -> LabelledRoute | None:
    """Return the first candidate that has the restrictions of all rivals, or None."""
    for candidate in candidates:
        if all(_is_covered(rival, candidate) for rival in rivals):
            return candidate
    return None


def _choose_plain_http_mode(plain_routes: Sequence[LabelledRoute], chosen: LabelledRoute) -> PlainHttpMode:
    """Redirect plain HTTP, unless its own winners certainly pass the requests that `chosen` passes."""
    if all(route.doubt for route in plain_routes):
        return PlainHttpMode.REDIRECT
    for route in plain_routes:
        if not _is_covered(route, chosen) or route.policy.plain is PlainHttpMode.REDIRECT:
            return PlainHttpMode.REDIRECT
    return plain_routes[0].policy.plain


def _winners_by_exposure(matching: Sequence[LabelledRoute]) -> dict[Exposure, list[LabelledRoute]]:
    """Return the routes that can win on some listener, highest rank first."""
    winners = defaultdict(list)
    top_ranks: dict[Listener, tuple[float, ...]] = {}
    for route in sorted(matching, key=lambda route: route.rank, reverse=True):
        if top_ranks.get(route.listener, route.rank) == route.rank:
            winners[route.listener.exposure].append(route)
            # A doubtful route may not match the request, so lower ranks can still win.
            if not route.doubt:
                top_ranks[route.listener] = route.rank
    return winners


def _is_covered(rival: LabelledRoute, chosen: LabelledRoute) -> bool:
    """Return whether `chosen` has every restriction of `rival`."""
    if rival.problem or (rival.doubt and (rival.service, rival.port) != (chosen.service, chosen.port)):
        return False
    for name in _RESTRICTIONS:
        restriction = getattr(rival.policy, name)
        if restriction and restriction != getattr(chosen.policy, name):
            return False
    return True


def _may_only_stop_plain_http(route: LabelledRoute) -> bool:
    """Return whether a route has a redirect that a client could evade by using HTTPS."""
    if route.policy.plain is PlainHttpMode.REDIRECT:
        return True
    for redirect in route.policy.regex_redirects:
        # `https?` matches both schemes. Any other mention of the scheme may tell them apart.
        pattern = redirect.pattern.lower().replace("https?", "")
        if "http" in pattern:
            return True
    return False


def _move_to(place: HostAndPath, route: LabelledRoute) -> LabelledRoute:
    """Return the route with the final policy for a place that it has won."""
    match = {"is_exact": place.is_exact, "is_string_prefix": not place.is_exact and place.path != "/"}
    if route.problem:
        return replace(route, place=place, policy=HttpPolicy(is_denied=True).model_copy(update=match), readiness=None)

    # Only a stripped prefix that contains the place, or lies below it, can apply to its requests.
    prefixes = []
    for prefix in route.stripped_prefixes:
        if place.path.startswith(prefix) or prefix.startswith(place.path):
            prefixes.append(prefix)
    policy = route.policy.model_copy(update=match)
    if prefixes and prefixes[0].rstrip("/") == place.path.rstrip("/"):
        policy = policy.model_copy(update={"strips_path": True})
    elif prefixes:
        strip = PathRewrite(pattern=f"^(?:{'|'.join(map(re.escape, prefixes))})", replacement="")
        policy = policy.model_copy(update={"rewrites": (strip, *policy.rewrites)})
    return replace(route, place=place, policy=policy)


def _report(routes: Sequence[LabelledRoute], resolved: Sequence[LabelledRoute], warn: Warn) -> None:
    denied: dict[tuple[str, str, str], list[LabelledRoute]] = defaultdict(list)
    for route in resolved:
        if route.problem:
            denied[route.service, route.source, route.problem].append(route)
        else:
            for note in route.notes:
                warn(route.node, f"{route.source} {note}")

    for first, *others in denied.values():
        places = f"{first.place} and {len(others)} more" if others else first.place
        cause = f"because of {first.source}: {first.problem}"
        warn(first.node, f"requests for {places} are denied {cause}; {USE_INGRESS_HINT}")

    # Warn once about each router that has won no place because of a problem, a doubt or another service.
    used = {(route.service, route.source) for route in resolved}
    owners = {route.place: route.service for route in resolved}
    for route in routes:
        if (route.service, route.source) in used:
            continue
        reason = route.problem or route.doubt
        owner = owners.get(route.place, route.service)
        if not reason and owner != route.service:
            reason = f"services.{owner} already serves {route.place}, write another host or path"
        if reason:
            used.add((route.service, route.source))
            warn(route.node, f"{route.source} has no effect: {reason}")
