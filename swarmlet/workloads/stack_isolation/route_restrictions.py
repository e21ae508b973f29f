"""Impose the restrictions of an original's routes on the routes of its copy, request by request.

A request to the copy must also pass the route that the original would choose for it. Comparing routes pairwise would
not do, because a route for `/admin` closes a part of the route for `/`. So this module matches sample paths against
both tables, as the ingress does (`dataplane.ingress.matching`). Each location has a sample for every way in which a
path can continue after it, so any request is matched like one of the samples.

A request that the original would not send to the same place is new. It must pass all routes of the original at once,
and is denied if its service could not be reached at all.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Generic, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from swarmlet.model.clones import OriginalRoute, PasswordRotation, Restrictions
from swarmlet.model.ids import StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.service.callers import intersect_ranges
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, PlainHttpMode, RequestRateLimit
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal

COMPARISONS_MAX = 50_000
"""Each new host is compared with each host of the original, so the work can grow with the square of their number."""
ORIGINAL_HOSTS_MAX = 10
"""An auth service is asked once for each of them, so a route that stands for more denies all requests."""
ROTATIONS_MAX = 100
"""A user whose rotation is forgotten cannot log in to the clone until its files have the present hash."""
OPEN = HttpPolicy()
DENIED = HttpPolicy(is_denied=True)
OTHER_TEXT = b"\0"
"""Continues a sample path in a way that no route does."""
T = TypeVar("T")


class _Matching(IntEnum):
    """How a route matches paths. Of two prefixes with the same length, the higher one wins."""

    STRING = 0
    SEGMENTS = 1
    EXACT = 2


class _Location(NamedTuple):
    """The paths that a route matches."""

    path: bytes
    matching: _Matching

    @classmethod
    def of(cls, path: str, policy: HttpPolicy) -> "_Location":
        decoded = unquote_to_bytes(path)
        if policy.is_exact:
            return cls(decoded, _Matching.EXACT)
        if policy.is_string_prefix and decoded != b"/":
            return cls(decoded, _Matching.STRING)
        return cls(decoded.rstrip(b"/"), _Matching.SEGMENTS)

    @property
    def specificity(self) -> tuple[bool, int, int]:
        return self.matching is _Matching.EXACT, len(self.path), self.matching

    @property
    def samples(self) -> list[bytes]:
        """Paths that it matches. No shorter route matches the last one without matching the others too."""
        if self.matching is _Matching.EXACT:
            return [self.path]
        samples = [self.path or b"/", self.path + b"/" + OTHER_TEXT]
        if self.matching is _Matching.STRING:
            samples.append(self.path + OTHER_TEXT)
        return samples


class _Table(Generic[T]):
    """The routes of one host, by location."""

    def __init__(self) -> None:
        self.entries: dict[_Location, list[T]] = {}
        """`/a` and `/a/` are one location. Which of their routes wins depends on the age of the services."""
        self._lengths: set[int] = set()

    def add(self, location: _Location, entry: T) -> None:
        self.entries.setdefault(location, []).append(entry)
        self._lengths.add(len(location.path))

    def match(self, path: bytes) -> list[T]:
        """Return the routes of the most specific location that matches a path."""
        if exact := self.entries.get(_Location(path, _Matching.EXACT)):
            return exact
        for length in sorted(self._lengths, reverse=True):
            prefix = path[:length]
            rest = path[length:]
            ends_segment = rest[:1] in (b"", b"/")
            if ends_segment and (entries := self.entries.get(_Location(prefix, _Matching.SEGMENTS))):
                return entries
            if entries := self.entries.get(_Location(prefix, _Matching.STRING)):
                return entries
        return []


@dataclass
class _CopiedRoute:
    """A route of the copy, whose policy grows stricter."""

    service: str
    route: HttpRoute
    policy: HttpPolicy

    @property
    def location(self) -> _Location:
        return _Location.of(self.route.path, self.policy)


def restrict_routes(
    stack: StackName, copies: Mapping[str, ServiceSpec], restrictions: Restrictions
) -> dict[str, ServiceSpec]:
    """Return a copy's services with routes that admit only what an original admits.

    Raises:
        AdmissionError: If there are too many routes to compare.
    """
    routes_by_host = defaultdict[str, list[_CopiedRoute]](list)
    source_hosts = defaultdict[str, list[str]](list)
    for name, spec in copies.items():
        for route, policy in spec.served_routes:
            rotated = _rotate_passwords(policy, restrictions.rotations)
            routes_by_host[route.host].append(_CopiedRoute(name, route, rotated))
            if route.source_host is not None:
                source_hosts[route.host].append(route.source_host)

    original = _Original(restrictions)
    comparisons = 0
    ingress = defaultdict[str, list[HttpRoute]](list)
    # The order must not depend on that of the services, or restricting them again would count as a change.
    for host, routes in sorted(routes_by_host.items()):
        for original_host in original.select_hosts(host, source_hosts[host]):
            comparisons += len(routes) + len(original.list_routes(original_host))
            if comparisons > COMPARISONS_MAX:
                message = f"the copy {stack} has too many routes to compare with its original's: pass --no-routes"
                raise AdmissionError(AdmissionRefusal("stack-copy", STACKS + stack, message))
            _restrict_host(routes, original, original_host)
        for copied in routes:
            ingress[copied.service].append(copied.route.model_copy(update={"policy": copied.policy}))

    restricted_specs = {}
    for name, spec in copies.items():
        restricted_specs[name] = spec.model_copy(update={"ingress": tuple(ingress[name])})
    return restricted_specs


def follow_routes(former: Restrictions, present: Restrictions) -> Restrictions:
    """Return an original's present restrictions, with what a copy must remember of its former routes."""
    original = _Original(present)
    denials = []
    denies_new_routes = former.denies_new_routes
    for route in former.routes:
        is_restricted = add_restrictions(OPEN, route.policy) != OPEN
        successors = original.list_successors(route)
        if successors:
            has_moved = not any(_leads_to(route.service, route, route.policy, other) for other in successors)
            denies_new_routes |= is_restricted and has_moved
        elif is_restricted or not original.still_serves(route):
            # The copy's name for a removed host may pass to another one.
            denials.append(route.model_copy(update={"copy_host": "", "policy": _deny_location(route.policy)}))
            denies_new_routes |= is_restricted and route.policy.is_proxied
    fields = {
        "routes": (*present.routes, *denials),
        "rotations": _list_rotations(former, present, original),
        "denies_new_routes": denies_new_routes,
    }
    return present.model_copy(update=fields)


def add_restrictions(policy: HttpPolicy, other: HttpPolicy) -> HttpPolicy:
    """Return a policy that also refuses the requests that another one refuses."""
    is_denied = policy.is_denied or other.is_denied
    # An empty list allows everyone, so an empty intersection must become a denial.
    allow_from = policy.allow_from or other.allow_from
    if policy.allow_from and other.allow_from and policy.allow_from != other.allow_from:
        allow_from = intersect_ranges(policy.allow_from, other.allow_from)
        is_denied = is_denied or not allow_from

    users = policy.users or other.users
    if policy.users and other.users:
        users = {name: digest for name, digest in policy.users.items() if other.users.get(name) == digest}
        is_denied = is_denied or not users

    original_hosts = _unite(policy.original_hosts, other.original_hosts)
    is_denied = is_denied or len(original_hosts) > ORIGINAL_HOSTS_MAX

    # A service may trust a header because the route removes the client's.
    own_headers = set(map(str.lower, policy.request_headers))
    removed_headers = {name: "" for name in other.request_headers if name.lower() not in own_headers}

    body_limits = [limit for limit in (policy.body_bytes_max, other.body_bytes_max) if limit]
    return policy.model_copy(
        update={
            "is_denied": is_denied,
            "is_internal": policy.is_internal or other.is_internal,
            "allow_from": allow_from,
            "users": users,
            "rate": _combine_rate_limits(policy.rate, other.rate),
            "body_bytes_max": min(body_limits, default=0),
            "forward_auth": _unite(policy.forward_auth, other.forward_auth),
            "regex_redirects": _unite(other.regex_redirects, policy.regex_redirects),
            "original_hosts": original_hosts[:ORIGINAL_HOSTS_MAX],
            "middlewares": _unite(other.middlewares, policy.middlewares),
            "request_headers": policy.request_headers | removed_headers,
            "plain": PlainHttpMode.REDIRECT if other.plain is PlainHttpMode.REDIRECT else policy.plain,
        }
    )


def _combine_rate_limits(first: RequestRateLimit | None, second: RequestRateLimit | None) -> RequestRateLimit | None:
    limits = [limit for limit in (first, second) if limit is not None]
    if not limits:
        return None
    requests_per_s = min(limit.requests_per_s for limit in limits)
    burst = min(limit.burst for limit in limits)
    return RequestRateLimit(requests_per_s=requests_per_s, burst=burst)


class _Original:
    """The routes of an original, as the ingress would match them."""

    def __init__(self, restrictions: Restrictions) -> None:
        self._restrictions = restrictions
        self._tables = defaultdict[str, _Table[OriginalRoute]](_Table)
        self._hosts_by_copy = defaultdict[str, set[str]](set)
        self._proxied: list[OriginalRoute] = []
        self._routed_services = set[str]()
        self._proxied_hosts = set[str]()
        for route in restrictions.routes:
            self._tables[route.host].add(_Location.of(route.path, route.policy), route)
            self._hosts_by_copy[route.copy_host].add(route.host)
            if route.policy.is_proxied:
                self._proxied.append(route)
                self._routed_services.add(route.service)
                self._proxied_hosts.add(route.host)
        self._known_hosts = set(self._tables)

    def select_hosts(self, host: str, source_hosts: Sequence[str]) -> list[str]:
        """Return the original's hosts that a host of the copy stands for. A new host stands for all of them."""
        counterparts = self._hosts_by_copy[host] | self._known_hosts.intersection(source_hosts)
        # The original may serve a host without naming it, through a wildcard or a route for any host.
        served_hosts = {source_host for source_host in source_hosts if self._list_tables(source_host)}
        return sorted((counterparts or self._proxied_hosts or {host}) | served_hosts)

    def list_routes(self, host: str) -> list[OriginalRoute]:
        """Return the routes that may serve a host."""
        routes = []
        for table in self._list_tables(host):
            for entries in table.entries.values():
                routes += entries
        return routes

    def match(self, host: str, path: bytes) -> list[OriginalRoute]:
        """Return the routes that may get a request."""
        for table in self._list_tables(host):
            if routes := table.match(path):
                return routes
        return []

    def list_successors(self, former: OriginalRoute) -> list[OriginalRoute]:
        """Return the routes with the host and the location of a former one."""
        if former.host not in self._known_hosts:
            return []
        return self._tables[former.host].entries.get(_Location.of(former.path, former.policy), [])

    def still_serves(self, former: OriginalRoute) -> bool:
        """Return whether other routes send the requests of a removed one to the same place."""
        for path in _Location.of(former.path, former.policy).samples:
            matched = self.match(former.host, path)
            if not any(_leads_to(former.service, former, former.policy, route) for route in matched):
                return False
        return True

    def restrict(self, copied: _CopiedRoute, matched: Sequence[OriginalRoute]) -> HttpPolicy:
        """Return the policy that a route of the copy needs for requests that the original gives to `matched`."""
        policy = copied.policy
        if policy.redirect:
            return policy
        if not any(_leads_to(copied.service, copied.route, policy, route) for route in matched):
            policy = add_restrictions(policy, self._find_policy_for_new_target(copied))
        for route in matched:
            policy = add_restrictions(policy, route.policy)
        return policy

    def _list_tables(self, host: str) -> list[_Table[OriginalRoute]]:
        patterns = dict.fromkeys((host, "*." + host.partition(".")[2], ""))
        return [self._tables[pattern] for pattern in patterns if pattern in self._known_hosts]

    def _find_policy_for_new_target(self, copied: _CopiedRoute) -> HttpPolicy:
        service = self._restrictions.services.get(copied.service)
        if service is not None and copied.route.port in service.public_ports:
            return OPEN  # only the service's `allow_from` restricts that port, and it applies to routes too
        if self._restrictions.denies_new_routes:
            return DENIED
        if service is not None and copied.service not in self._routed_services:
            return DENIED
        return self._strictest_policy

    @cached_property
    def _strictest_policy(self) -> HttpPolicy:
        policy = OPEN if self._proxied else DENIED
        for route in self._proxied:
            policy = add_restrictions(policy, route.policy)
        return policy


def _restrict_host(routes: list[_CopiedRoute], original: _Original, original_host: str) -> None:
    """Restrict the routes of one host of the copy by those of one host of the original. It may add routes."""
    original_routes = original.list_routes(original_host)
    routes += list(_split_routes(routes, original, original_host))
    table = _build_table(routes)

    # Each route of the copy gets the restrictions of the routes that the original has for the same sample paths.
    locations = list(table.entries)
    for route in original_routes:
        locations.append(_Location.of(route.path, route.policy))
    for location in dict.fromkeys(locations):
        for path in location.samples:
            matched = original.match(original_host, path)
            for copied in table.match(path):
                copied.policy = original.restrict(copied, matched)

    # With TLS passthrough the ingress sees no path, so one route gets the requests of all.
    has_passthrough = any(route.policy.is_passthrough for route in original_routes if route.host == original_host)
    for copied in routes:
        if copied.policy.is_passthrough and not has_passthrough:
            copied.policy = original.restrict(copied, original_routes)


def _split_routes(routes: Sequence[_CopiedRoute], original: _Original, original_host: str) -> Iterator[_CopiedRoute]:
    """Yield a route for each restricted location that the copy lacks, so that a broader route can stay as it is."""
    table = _build_table(routes)
    taken_paths = {(copied.route.path, copied.policy.is_exact) for copied in routes}
    for part in original.list_routes(original_host):
        location = _Location.of(part.path, part.policy)
        path = location.samples[-1]
        matched = original.match(original_host, path)
        if part not in matched or (part.path, part.policy.is_exact) in taken_paths:
            continue

        broader = next(iter(table.match(path)), None)
        if broader is not None and broader.location.specificity >= location.specificity:
            continue
        policy = _choose_policy_of_part(original, broader, matched)
        if policy is None:
            continue

        taken_paths.add((part.path, part.policy.is_exact))
        matching = {"is_exact": part.policy.is_exact, "is_string_prefix": part.policy.is_string_prefix}
        owner = broader or routes[0]
        route = owner.route.model_copy(update={"path": part.path})
        yield _CopiedRoute(owner.service, route, policy.model_copy(update=matching))


def _choose_policy_of_part(
    original: _Original, broader: _CopiedRoute | None, matched: Sequence[OriginalRoute]
) -> HttpPolicy | None:
    """Return the policy for a location of the original that the copy lacks, or None if it needs no route."""
    if broader is None:
        # The ingress refuses a path like `/./public` only if its literal reading has a restricted route.
        is_restricted = any(add_restrictions(OPEN, route.policy) != OPEN for route in matched)
        return DENIED if is_restricted else None
    policy = original.restrict(broader, matched)
    if policy == broader.policy:
        return None
    # Neither works the same under a longer path.
    return DENIED if policy.strips_path or policy.is_passthrough else policy


def _build_table(routes: Iterable[_CopiedRoute]) -> _Table[_CopiedRoute]:
    table = _Table[_CopiedRoute]()
    for copied in routes:
        table.add(copied.location, copied)
    return table


def _leads_to(service: str, route: HttpRoute | OriginalRoute, own: HttpPolicy, target: OriginalRoute) -> bool:
    """Return whether a service's route sends a request to the same path, port and service as `target`."""
    if (service, route.port) != (target.service, target.port):
        return False
    other = target.policy
    if (own.rewrites, own.strips_path, own.is_passthrough) != (other.rewrites, other.strips_path, other.is_passthrough):
        return False
    return not own.strips_path or route.path == target.path


def _deny_location(policy: HttpPolicy) -> HttpPolicy:
    return HttpPolicy(is_denied=True, is_exact=policy.is_exact, is_string_prefix=policy.is_string_prefix)


def _list_rotations(former: Restrictions, present: Restrictions, original: _Original) -> tuple[PasswordRotation, ...]:
    """Return the hashes that the original no longer has, each with the one that its user has now."""
    replacements = {}
    for route in former.routes:
        for successor in original.list_successors(route):
            for user, former_hash in route.policy.users.items():
                if successor.policy.users.get(user, former_hash) != former_hash:
                    replacements[user, former_hash] = successor.policy.users[user]

    # An earlier rotation follows a further one, so that each former hash leads to the latest.
    present_hashes = {}
    for rotation in former.rotations:
        latest_hash = replacements.get((rotation.user, rotation.present_hash), rotation.present_hash)
        present_hashes[rotation.user, rotation.former_hash] = latest_hash
    present_hashes |= replacements

    # A hash that some route still has is not a former one.
    for route in present.routes:
        for login in route.policy.users.items():
            present_hashes.pop(login, None)

    rotations = []
    for (user, former_hash), present_hash in present_hashes.items():
        rotations.append(PasswordRotation(user=user, former_hash=former_hash, present_hash=present_hash))
    return tuple(rotations[-ROTATIONS_MAX:])


def _rotate_passwords(policy: HttpPolicy, rotations: Iterable[PasswordRotation]) -> HttpPolicy:
    """Return a policy with the original's present passwords. A former one would leave its user with none."""
    users = dict(policy.users)
    for rotation in rotations:
        if policy.users.get(rotation.user) == rotation.former_hash:
            users[rotation.user] = rotation.present_hash
    return policy.model_copy(update={"users": users})


def _unite(first: Iterable[T], second: Iterable[T]) -> tuple[T, ...]:
    return tuple(dict.fromkeys((*first, *second)))
