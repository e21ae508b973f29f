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
    resolved = [route for host in hosts for route in _resolve_host(host, routes)]
    _report(routes, resolved, warn)
    # Nothing is less specific than this place, and other stacks may need it.
    return [route for route in resolved if not (route.problem and route.place == HostAndPath())]


def _resolve_host(host: str, routes: Sequence[LabelledRoute]) -> Iterator[LabelledRoute]:
    covering = [route for route in routes if route.place.covers_host(host)]
    own = {route.place for route in covering if route.place.host == host}
    decided: dict[HostAndPath, LabelledRoute] = {}
    for place in sorted({route.place._replace(host=host) for route in covering}):
        if not any(other.covers_path(place) for other in own):
            continue  # left to the routes of wider hosts
        winner = _decide([route for route in covering if route.place.covers_path(place)])
        if place in own or winner != next(decided[wider] for wider in reversed(decided) if wider.covers_path(place)):
            decided[place] = winner
            yield _move_to(place, winner)


def _decide(matching: Sequence[LabelledRoute]) -> LabelledRoute:
    """Return the route that serves the requests which all of `matching` match. It has a problem if they are denied."""
    winners = _winners_by_exposure(matching)
    plain, unknown = winners[Exposure.HTTP], winners[Exposure.UNKNOWN]
    contenders = winners[Exposure.HTTPS] or plain
    rivals = [*contenders, *unknown]
    if broken := next((route for route in rivals if route.problem), None):
        return broken
    if not contenders:
        name = quote_for_message(unknown[0].listener.name)
        return replace(unknown[0], problem=f"it is only on {name}, which may not be public")
    certain = [route for route in contenders if not route.doubt]
    chosen = next((route for route in certain if all(_is_covered(rival, route) for rival in rivals)), None)
    if chosen is None:
        rival = next(rival for rival in rivals if not certain or not _is_covered(rival, certain[0]))
        return replace(rival, problem=rival.doubt or f"{certain[0].source} gives the same requests other restrictions")
    if contenders is plain and any(map(_may_only_stop_plain_http, plain)):
        return replace(chosen, problem="it redirects plain HTTP, and nothing serves HTTPS in its place")
    serves_plain = any(not route.doubt for route in plain) and all(
        _is_covered(route, chosen) and route.policy.plain is not PlainHttpMode.REDIRECT for route in plain
    )
    mode = plain[0].policy.plain if serves_plain else PlainHttpMode.REDIRECT
    return replace(chosen, policy=chosen.policy.model_copy(update={"plain": mode}))


def _winners_by_exposure(matching: Sequence[LabelledRoute]) -> dict[Exposure, list[LabelledRoute]]:
    """Return the routes that can win on some listener, highest rank first."""
    winners, top_ranks = defaultdict(list), dict[Listener, tuple[float, ...]]()
    for route in sorted(matching, key=lambda route: route.rank, reverse=True):
        if top_ranks.get(route.listener, route.rank) == route.rank:
            winners[route.listener.exposure].append(route)
            if not route.doubt:
                top_ranks[route.listener] = route.rank
    return winners


def _is_covered(rival: LabelledRoute, chosen: LabelledRoute) -> bool:
    """Return whether `chosen` has every restriction of `rival`."""
    if rival.problem or (rival.doubt and (rival.service, rival.port) != (chosen.service, chosen.port)):
        return False
    values = ((getattr(rival.policy, name), getattr(chosen.policy, name)) for name in _RESTRICTIONS)
    return all(not required or required == present for required, present in values)


def _may_only_stop_plain_http(route: LabelledRoute) -> bool:
    """Return whether a route has a redirect that a client could evade by using HTTPS."""
    patterns = (redirect.pattern.lower().replace("https?", "") for redirect in route.policy.regex_redirects)
    return route.policy.plain is PlainHttpMode.REDIRECT or any("http" in pattern for pattern in patterns)


def _move_to(place: HostAndPath, route: LabelledRoute) -> LabelledRoute:
    """Return the route with the final policy for a place that it has won."""
    match = {"is_exact": place.is_exact, "is_string_prefix": not place.is_exact and place.path != "/"}
    if route.problem:
        return replace(route, place=place, policy=HttpPolicy(is_denied=True).model_copy(update=match), readiness=None)
    prefixes = [text for text in route.stripped_prefixes if place.path.startswith(text) or text.startswith(place.path)]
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
    used = {(route.service, route.source) for route in resolved}
    owners = {route.place: route.service for route in resolved}
    for route in routes:
        if (route.service, route.source) in used:
            continue
        reason = route.problem or route.doubt
        if not reason and (owner := owners.get(route.place, route.service)) != route.service:
            reason = f"services.{owner} already serves {route.place}, write another host or path"
        if reason:
            used.add((route.service, route.source))
            warn(route.node, f"{route.source} has no effect: {reason}")
