"""Make the ingress routes of a stack's copy refuse every request that the original stack's routes would refuse.

A request to the copy must also pass the route that the original would choose for it. Comparing routes pairwise is not
enough, because a route for `/admin` restricts a part of the route for `/`. So this module matches sample paths against
the routes of both stacks, as the ingress does (`dataplane.ingress.matching`). Each route has a sample for every way in
which a path can continue after its prefix, so any request is matched like one of the samples.

If the copy sends a request to another service, port or path than the original would, the request has a "new target". It
must then pass all routes of the original at once, and is denied if the original does not expose that service at all.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Generic, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from swarmlet.errors import Remedy
from swarmlet.model.clones import OriginalRoute, PasswordRotation, Restrictions
from swarmlet.model.ids import StackName
from swarmlet.model.objects import STACKS
from swarmlet.model.service.callers import intersect_ranges
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, PlainHttpMode, RequestRateLimit
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal

COMPARISONS_MAX = 50_000
"""Limits the work, which can be quadratic: each new host of the copy is compared with each host of the original."""
ORIGINAL_HOSTS_MAX = 10
"""The most hosts of the original that one route of the copy may stand for. With more, it denies all requests.

The limit exists because an auth service is asked once per host for every request.
"""
ROTATIONS_MAX = 100
"""The most password changes that a clone remembers.

If a user's change is forgotten, that user cannot log in to the clone until its Compose files have the current hash.
"""
UNRESTRICTED = HttpPolicy()
DENIED = HttpPolicy(is_denied=True)
UNROUTED_SUFFIX = b"\0"
"""A suffix for sample paths that occurs in no route's path."""
T = TypeVar("T")


class _Matching(IntEnum):
    """How a route matches paths. Of two prefixes with the same length, the higher value wins."""

    STRING = 0
    """A plain string prefix: `/admin` also matches `/admin.php`."""
    SEGMENTS = 1
    """A prefix of whole path segments: `/admin` matches `/admin/users`, but not `/admin.php`."""
    EXACT = 2


class _Location(NamedTuple):
    """The set of request paths that a route matches: a decoded path, and the way of matching it."""

    path: bytes
    matching: _Matching

    @classmethod
    def of(cls, path: str, policy: HttpPolicy) -> "_Location":
        """Return the location of a route with this path and policy."""
        decoded = unquote_to_bytes(path)
        if policy.is_exact:
            return cls(decoded, _Matching.EXACT)
        if policy.is_string_prefix and decoded != b"/":
            return cls(decoded, _Matching.STRING)
        return cls(decoded.rstrip(b"/"), _Matching.SEGMENTS)

    @property
    def specificity(self) -> tuple[bool, int, int]:
        """A sort key. Of several locations that match a request, the ingress chooses the one with the highest key."""
        return self.matching is _Matching.EXACT, len(self.path), self.matching

    @property
    def samples(self) -> list[bytes]:
        """Example request paths: the path itself, and one for each way in which a matching path can continue.

        The last sample is the most distinctive: a shorter route that matches it also matches the other samples.
        """
        if self.matching is _Matching.EXACT:
            return [self.path]
        samples = [self.path or b"/", self.path + b"/" + UNROUTED_SUFFIX]
        if self.matching is _Matching.STRING:
            samples.append(self.path + UNROUTED_SUFFIX)
        return samples


class _RouteTable(Generic[T]):
    """The routes of one host, by location."""

    def __init__(self) -> None:
        self.entries: dict[_Location, list[T]] = {}
        """A location can have several routes, such as `/a` and `/a/`. The ingress then chooses by the services' age."""
        self._lengths: set[int] = set()
        """The lengths of the locations' paths, which are the only prefix lengths that `match` has to try."""

    def add(self, location: _Location, entry: T) -> None:
        self.entries.setdefault(location, []).append(entry)
        self._lengths.add(len(location.path))

    def match(self, path: bytes) -> list[T]:
        """Return the routes of the most specific location that matches a path."""
        if exact := self.entries.get(_Location(path, _Matching.EXACT)):
            return exact
        # Try the prefixes from longest to shortest. At equal length, whole segments beat a string prefix.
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
    """A route of the copy while it is being restricted. `policy` is replaced as restrictions are added."""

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
    # Group the copy's routes by host. A "source host" is the host in the Compose file that a route was derived from.
    routes_by_host = defaultdict[str, list[_CopiedRoute]](list)
    source_hosts = defaultdict[str, list[str]](list)
    for name, spec in copies.items():
        for route, policy in spec.served_routes:
            current_policy = _rotate_passwords(policy, restrictions.rotations)
            routes_by_host[route.host].append(_CopiedRoute(name, route, current_policy))
            if route.source_host is not None:
                source_hosts[route.host].append(route.source_host)

    original = _OriginalRoutes(restrictions)
    comparison_count = 0
    routes_by_service = defaultdict[str, list[HttpRoute]](list)
    # Restrict each host of the copy by each host of the original that it stands for. The hosts are sorted, so that
    # restricting the same services again yields the routes in the same order and does not count as a change.
    for host, routes in sorted(routes_by_host.items()):
        for original_host in original.select_hosts(host, source_hosts[host]):
            comparison_count += len(routes) + len(original.list_routes(original_host))
            if comparison_count > COMPARISONS_MAX:
                message = f"the copy {stack} has too many routes to compare with its original's"
                refusal = AdmissionRefusal("stack-copy", STACKS + stack, message)
                raise AdmissionError(refusal).with_remedy(Remedy("give it no routes", "has_routes", False))
            _restrict_host(routes, original, original_host)
        for copied in routes:
            routes_by_service[copied.service].append(copied.route.model_copy(update={"policy": copied.policy}))

    restricted_specs = {}
    for name, spec in copies.items():
        restricted_specs[name] = spec.model_copy(update={"ingress": tuple(routes_by_service[name])})
    return restricted_specs


def update_recorded_routes(recorded: Restrictions, current: Restrictions) -> Restrictions:
    """Return the original's current restrictions, plus what its copy must remember about routes that have changed.

    The copy may still have a route that the original has removed or moved, and that route must not become open.
    """
    current_routes = _OriginalRoutes(current)
    denials = []
    # A route that only the copy has normally gets the restrictions of all the original's routes. Once the original has
    # dropped or moved a restricted route, those may no longer protect its target, so such routes are denied instead.
    denies_new_routes = recorded.denies_new_routes
    for route in recorded.routes:
        is_restricted = _has_restrictions(route.policy)
        successors = current_routes.list_successors(route)
        # A successor is a current route with the same host and path.
        if successors:
            # If a restricted route now leads elsewhere, no current route protects its former target.
            has_moved = not any(_has_same_target(route.service, route, route.policy, other) for other in successors)
            denies_new_routes |= is_restricted and has_moved
        elif is_restricted or not current_routes.still_serves(route):
            # The route is gone, and it was restricted or nothing replaces it. Record a denial for its path.
            # The copy's host name is cleared, because it may now be assigned to another host of the original.
            denials.append(route.model_copy(update={"copy_host": "", "policy": _deny_location(route.policy)}))
            denies_new_routes |= is_restricted and route.policy.is_proxied
    fields = {
        "routes": (*current.routes, *denials),
        "rotations": _list_rotations(recorded, current, current_routes),
        "denies_new_routes": denies_new_routes,
    }
    return current.model_copy(update=fields)


def add_restrictions(policy: HttpPolicy, other: HttpPolicy) -> HttpPolicy:
    """Return `policy` made stricter, so that it also refuses every request that `other` refuses."""
    is_denied = policy.is_denied or other.is_denied
    # An empty list allows everyone, so an empty intersection must become a denial.
    allow_from = policy.allow_from or other.allow_from
    if policy.allow_from and other.allow_from and policy.allow_from != other.allow_from:
        allow_from = intersect_ranges(policy.allow_from, other.allow_from)
        is_denied = is_denied or not allow_from

    # If both policies require a login, only users with the same password hash in both are accepted.
    users = policy.users or other.users
    if policy.users and other.users:
        users = {name: digest for name, digest in policy.users.items() if other.users.get(name) == digest}
        is_denied = is_denied or not users

    # A request is checked once for each of the original's hosts. If there are too many, it is denied instead.
    original_hosts = _unite(policy.original_hosts, other.original_hosts)
    is_denied = is_denied or len(original_hosts) > ORIGINAL_HOSTS_MAX

    # A service may trust a header because `other` overwrites or removes the client's value. So remove every such header
    # that `policy` does not set itself. An empty value means removal.
    own_headers = set(map(str.lower, policy.request_headers))
    removed_headers = {name: "" for name in other.request_headers if name.lower() not in own_headers}

    # A limit of 0 means no limit.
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
            # Order matters for redirects and middlewares, and those of `other` go first.
            "regex_redirects": _unite(other.regex_redirects, policy.regex_redirects),
            "original_hosts": original_hosts[:ORIGINAL_HOSTS_MAX],
            "middlewares": _unite(other.middlewares, policy.middlewares),
            "request_headers": policy.request_headers | removed_headers,
            "plain": PlainHttpMode.REDIRECT if other.plain is PlainHttpMode.REDIRECT else policy.plain,
        }
    )


def _has_restrictions(policy: HttpPolicy) -> bool:
    """Return whether a policy restricts requests, rather than only matching and forwarding them."""
    # `add_restrictions` takes only the restricting fields from its second argument.
    return add_restrictions(UNRESTRICTED, policy) != UNRESTRICTED


def _combine_rate_limits(first: RequestRateLimit | None, second: RequestRateLimit | None) -> RequestRateLimit | None:
    """Return the lower rate and the lower burst of two optional limits."""
    limits = [limit for limit in (first, second) if limit is not None]
    if not limits:
        return None
    requests_per_s = min(limit.requests_per_s for limit in limits)
    burst = min(limit.burst for limit in limits)
    return RequestRateLimit(requests_per_s=requests_per_s, burst=burst)


class _OriginalRoutes:
    """The recorded routes of the original stack, indexed to match requests as the ingress would."""

    def __init__(self, restrictions: Restrictions) -> None:
        self._restrictions = restrictions
        self._tables = defaultdict[str, _RouteTable[OriginalRoute]](_RouteTable)
        self._hosts_by_copy_host = defaultdict[str, set[str]](set)
        """For each host name of the copy, the original's hosts that it was derived from."""
        self._proxied_routes: list[OriginalRoute] = []
        """The routes that send requests to tasks, rather than redirecting or denying them."""
        self._routed_services = set[str]()
        self._proxied_hosts = set[str]()
        for route in restrictions.routes:
            self._tables[route.host].add(_Location.of(route.path, route.policy), route)
            self._hosts_by_copy_host[route.copy_host].add(route.host)
            if route.policy.is_proxied:
                self._proxied_routes.append(route)
                self._routed_services.add(route.service)
                self._proxied_hosts.add(route.host)
        self._known_hosts = set(self._tables)

    def select_hosts(self, host: str, source_hosts: Sequence[str]) -> list[str]:
        """Return the original's hosts whose restrictions apply to `host`, which is a host of the copy.

        These are the hosts that it was derived from. If the original has none of them, all its hosts apply.
        `source_hosts` are the names in the Compose file that were renamed to `host` for the copy.
        """
        # The original's hosts that `host` stands for, as recorded earlier or as named in the Compose file now.
        counterparts = self._hosts_by_copy_host[host] | self._known_hosts.intersection(source_hosts)
        # A source host also counts if the original serves it only through a wildcard or a route for any host.
        served_hosts = {source_host for source_host in source_hosts if self._list_tables(source_host)}
        # Without a counterpart, use all hosts that reach tasks. Without any of those, use the copy's own host name.
        restricting_hosts = counterparts or self._proxied_hosts or {host}
        return sorted(restricting_hosts | served_hosts)

    def list_routes(self, host: str) -> list[OriginalRoute]:
        """Return the routes that may serve a host."""
        routes = []
        for table in self._list_tables(host):
            for entries in table.entries.values():
                routes += entries
        return routes

    def match(self, host: str, path: bytes) -> list[OriginalRoute]:
        """Return the routes that the ingress would choose from for a request with this host and path."""
        for table in self._list_tables(host):
            if routes := table.match(path):
                return routes
        return []

    def list_successors(self, former: OriginalRoute) -> list[OriginalRoute]:
        """Return the current routes that have the same host and path as a formerly recorded route."""
        if former.host not in self._known_hosts:
            return []
        return self._tables[former.host].entries.get(_Location.of(former.path, former.policy), [])

    def still_serves(self, former: OriginalRoute) -> bool:
        """Return whether the remaining routes send all requests of a removed route to the same target as before."""
        for path in _Location.of(former.path, former.policy).samples:
            matched = self.match(former.host, path)
            if not any(_has_same_target(former.service, former, former.policy, route) for route in matched):
                return False
        return True

    def restrict(self, copied: _CopiedRoute, original_matches: Sequence[OriginalRoute]) -> HttpPolicy:
        """Return the policy that a route of the copy needs for requests that match these routes in the original."""
        policy = copied.policy
        # A redirect or a denial reaches no task, so it needs no restrictions.
        if policy.redirect or policy.is_denied:
            return policy
        # If the original sends these requests to another service, port or path, its routes alone may be too lax.
        if not any(_has_same_target(copied.service, copied.route, policy, route) for route in original_matches):
            policy = add_restrictions(policy, self._find_policy_for_new_target(copied))
        for route in original_matches:
            policy = add_restrictions(policy, route.policy)
        return policy

    def _list_tables(self, host: str) -> list[_RouteTable[OriginalRoute]]:
        """Return the route tables that apply to a host, by precedence: its name, its wildcard, then any host."""
        _, _, parent_domain = host.partition(".")
        patterns = dict.fromkeys((host, f"*.{parent_domain}", ""))
        return [self._tables[pattern] for pattern in patterns if pattern in self._known_hosts]

    def _find_policy_for_new_target(self, copied: _CopiedRoute) -> HttpPolicy:
        """Return the restrictions for a route to a target that the original does not serve at the same path."""
        service = self._restrictions.services.get(copied.service)
        if service is not None and copied.route.port in service.public_ports:
            # The original publishes this port, restricted only by the service's `allow_from`. That list applies to
            # routes too, so the route needs nothing more.
            return UNRESTRICTED
        if self._restrictions.denies_new_routes:
            return DENIED
        # The original has this service but no route to it, so it is internal.
        if service is not None and copied.service not in self._routed_services:
            return DENIED
        return self._strictest_policy

    @cached_property
    def _strictest_policy(self) -> HttpPolicy:
        """The combined restrictions of all routes that reach tasks. It denies everything if there are none."""
        policy = UNRESTRICTED if self._proxied_routes else DENIED
        for route in self._proxied_routes:
            policy = add_restrictions(policy, route.policy)
        return policy


def _restrict_host(routes: list[_CopiedRoute], original: _OriginalRoutes, original_host: str) -> None:
    """Restrict the routes of one host of the copy, in place, by those of one host of the original.

    Routes may be appended to `routes`.
    """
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

    # With TLS passthrough the ingress cannot see the path, so one route gets the requests for all paths. Unless the
    # original passes TLS through as well, that route needs the restrictions of all the original's routes.
    has_passthrough = any(route.policy.is_passthrough for route in original_routes if route.host == original_host)
    for copied in routes:
        if copied.policy.is_passthrough and not has_passthrough:
            copied.policy = original.restrict(copied, original_routes)


def _split_routes(
    routes: Sequence[_CopiedRoute], original: _OriginalRoutes, original_host: str
) -> Iterator[_CopiedRoute]:
    """Yield an additional route for each restricted path of the original for which the copy has no route.

    For example, if the original protects `/admin` and the copy has only `/`, the copy gets a protected `/admin` route.
    Otherwise all of `/` would have to be restricted.
    """
    table = _build_table(routes)
    taken_paths = {(copied.route.path, copied.policy.is_exact) for copied in routes}
    for original_route in original.list_routes(original_host):
        location = _Location.of(original_route.path, original_route.policy)
        sample_path = location.samples[-1]  # the most distinctive of the route's example paths
        matched = original.match(original_host, sample_path)
        # Skip a route that another route of the original hides, or whose path the copy already has.
        if original_route not in matched or (original_route.path, original_route.policy.is_exact) in taken_paths:
            continue

        # Find the copy's route that gets these requests now. If it is at least as specific, it needs no split.
        broader_route = next(iter(table.match(sample_path)), None)
        if broader_route is not None and broader_route.location.specificity >= location.specificity:
            continue
        policy = _choose_policy_of_split_route(original, broader_route, matched)
        if policy is None:
            continue

        # The new route is the broader route, or else any route of the host, under the original's path.
        taken_paths.add((original_route.path, original_route.policy.is_exact))
        matching = {
            "is_exact": original_route.policy.is_exact,
            "is_string_prefix": original_route.policy.is_string_prefix,
        }
        base_route = broader_route or routes[0]
        is_private = original_route.is_path_private
        route = base_route.route.model_copy(update={"path": original_route.path, "is_path_private": is_private})
        yield _CopiedRoute(base_route.service, route, policy.model_copy(update=matching))


def _choose_policy_of_split_route(
    original: _OriginalRoutes, broader_route: _CopiedRoute | None, matched: Sequence[OriginalRoute]
) -> HttpPolicy | None:
    """Return the policy of an additional route for a path of the original, or None if the copy needs no such route.

    Args:
        broader_route: The copy's route that would otherwise get the requests for that path, if any.
        matched: The original's routes for that path.
    """
    if broader_route is None:
        # The copy does not serve the path, but a restricted path still gets a denial. Otherwise the ingress would not
        # refuse an ambiguous request like `/admin/../public`: it does so only if the literal path matches a restricted
        # route.
        is_restricted = any(_has_restrictions(route.policy) for route in matched)
        return DENIED if is_restricted else None
    policy = original.restrict(broader_route, matched)
    if policy == broader_route.policy:
        return None
    # Path stripping and TLS passthrough would behave differently on a route with a longer path, so deny it instead.
    return DENIED if policy.strips_path or policy.is_passthrough else policy


def _build_table(routes: Iterable[_CopiedRoute]) -> _RouteTable[_CopiedRoute]:
    table = _RouteTable[_CopiedRoute]()
    for copied in routes:
        table.add(copied.location, copied)
    return table


def _has_same_target(
    service: str, route: HttpRoute | OriginalRoute, policy: HttpPolicy, original_route: OriginalRoute
) -> bool:
    """Return whether a service's route forwards requests to the same service, port and path as `original_route`."""
    if (service, route.port) != (original_route.service, original_route.port):
        return False
    original_policy = original_route.policy
    forwarding = (policy.rewrites, policy.strips_path, policy.is_passthrough)
    if forwarding != (original_policy.rewrites, original_policy.strips_path, original_policy.is_passthrough):
        return False
    # If the routes strip their prefix, the service sees the same path only if the prefixes are equal.
    return not policy.strips_path or route.path == original_route.path


def _deny_location(policy: HttpPolicy) -> HttpPolicy:
    """Return a policy that matches paths like `policy`, and denies all requests."""
    return HttpPolicy(is_denied=True, is_exact=policy.is_exact, is_string_prefix=policy.is_string_prefix)


def _list_rotations(
    recorded: Restrictions, current: Restrictions, current_routes: _OriginalRoutes
) -> tuple[PasswordRotation, ...]:
    """Return the password hashes that the original has replaced, each with its user's current hash."""
    # Find the passwords that have changed since the last record, by (user, former hash).
    replacements = {}
    for route in recorded.routes:
        for successor in current_routes.list_successors(route):
            for user, former_hash in route.policy.users.items():
                new_hash = successor.policy.users.get(user)
                if new_hash is not None and new_hash != former_hash:
                    replacements[user, former_hash] = new_hash

    # If a password has changed again, point its earlier recorded changes at the latest hash too.
    present_hashes = {}
    for rotation in recorded.rotations:
        latest_hash = replacements.get((rotation.user, rotation.present_hash), rotation.present_hash)
        present_hashes[rotation.user, rotation.former_hash] = latest_hash
    present_hashes |= replacements

    # A hash that one of the current routes still accepts has not been replaced.
    for route in current.routes:
        for user, accepted_hash in route.policy.users.items():
            present_hashes.pop((user, accepted_hash), None)

    rotations = []
    for (user, former_hash), present_hash in present_hashes.items():
        rotations.append(PasswordRotation(user=user, former_hash=former_hash, present_hash=present_hash))
    return tuple(rotations[-ROTATIONS_MAX:])


def _rotate_passwords(policy: HttpPolicy, rotations: Iterable[PasswordRotation]) -> HttpPolicy:
    """Return a policy in which outdated password hashes are replaced by the original's current ones.

    A login must match both the copy's and the original's hash, so an outdated hash would lock its user out.
    """
    users = dict(policy.users)
    for rotation in rotations:
        if policy.users.get(rotation.user) == rotation.former_hash:
            users[rotation.user] = rotation.present_hash
    return policy.model_copy(update={"users": users})


def _unite(first: Iterable[T], second: Iterable[T]) -> tuple[T, ...]:
    """Concatenate two sequences, without duplicates."""
    return tuple(dict.fromkeys((*first, *second)))
