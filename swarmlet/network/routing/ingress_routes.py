"""Derives ingress rules from service specs. Pure.

- One service serves each host and path. Admission enforces this; if two got through, the older service wins.
- A service with `allow_from` serves only clients with those addresses.
- Shared middlewares are merged into each rule that uses them. All restrictions apply together, and a rule denies if a
  middleware is undefined or cannot be enforced.
"""

from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from swarmlet.dataplane.ingress.rules import ANY_HOST, AuthService, Backend, RateLimit, Rule, TaskTls
from swarmlet.model.encrypted_fields import is_encrypted_text
from swarmlet.model.ids import ServiceId
from swarmlet.model.service.callers import intersect_ranges
from swarmlet.model.service.ingress import BackendTls, HttpMiddleware, HttpPolicy, HttpRoute, SharedMiddleware
from swarmlet.model.spec import ServiceSpec

NO_COMMON_USER = "the route's lists of users have no entry in common"
NO_CLIENT_ALLOWED = "client address not allowed"


class MiddlewareConflict(Struct, frozen=True):
    """A route that denies all requests because its shared middlewares are undefined or cannot be applied to it."""

    service: ServiceId
    route: str
    reason: str

    def __str__(self) -> str:
        return (
            f"the ingress of {self.service} at {self.route} denies all requests ({self.reason}): "
            "change the route or x-swarmlet.middlewares"
        )


def ingress_ports(spec: ServiceSpec) -> list[int]:
    """Return the ports on which a service receives ingress requests, also as an auth service."""
    route_ports = {route.port for route, policy in spec.served_routes if policy.is_proxied}
    return sorted(route_ports.union(spec.template.ingress_ports))


def build_ingress_rules(service: ServiceId, spec: ServiceSpec) -> tuple[Rule, ...]:
    """Return the ingress rules that a service declares."""
    return tuple(_build_rule(service, spec, route, policy) for route, policy in spec.served_routes)


def apply_shared_middlewares(rule: Rule, shared: Mapping[str, SharedMiddleware]) -> Rule:
    """Return the rule with the default middlewares and those that it names merged in."""
    if undefined := [name for name in rule.middlewares if name not in shared]:
        return rule._replace(denial=f"the middleware {undefined[0]} is not defined")

    # Default middlewares run before the named ones.
    default_names = sorted(name for name in shared if shared[name].is_default and name not in rule.middlewares)
    names = tuple(dict.fromkeys((*default_names, *rule.middlewares)))
    for name in reversed(names):  # each is put in front of the rule, so the first to run must be added last
        middleware = shared[name]
        # A default middleware must not put an auth service behind itself, or its login page would be unreachable.
        if name in default_names:
            other_auth_services = tuple(auth for auth in middleware.forward_auth if auth.service != rule.service)
            middleware = middleware.model_copy(update={"forward_auth": other_auth_services})
        rule = _prepend_middleware(rule, middleware)
        # A shared login also opens other routes, so no single route may have it sent in the clear.
        if middleware.has_login:
            rule = rule._replace(plain="redirect")

    if rule.is_passthrough and (rule.users or rule.auth_services or rule.regex_redirects):
        rule = rule._replace(denial="a middleware needs decrypted requests, which TLS passthrough lacks")
    return rule._replace(middlewares=names) if names else rule


def find_middleware_conflicts(
    rules: Iterable[tuple[ServiceId, Rule]], shared: Mapping[str, SharedMiddleware]
) -> Iterator[MiddlewareConflict]:
    """Yield the rules that would serve requests by themselves, but deny them all with their shared middlewares."""
    for service, rule in rules:
        if not rule.denial and (denial := apply_shared_middlewares(rule, shared).denial):
            yield MiddlewareConflict(service, rule.host + rule.shown_path, denial)


def _build_rule(service: ServiceId, spec: ServiceSpec, route: HttpRoute, policy: HttpPolicy) -> Rule:
    """Convert one HTTP route of a service into the data plane's rule, without the shared middlewares."""
    tls = policy.backend_tls or BackendTls()
    rule = Rule(
        route.host or ANY_HOST,
        route.path,
        Backend(service, route.port) if policy.is_proxied else None,
        is_exact=policy.is_exact,
        strips_path=policy.strips_path,
        redirect=policy.redirect,
        regex_redirects=tuple((step.pattern, step.replacement, step.is_permanent) for step in policy.regex_redirects),
        rewrites=tuple((step.pattern, step.replacement) for step in policy.rewrites),
        plain="redirect" if policy.is_passthrough else policy.plain,  # how to handle requests without TLS
        response_timeout_s=policy.response_timeout_s,
        is_sticky=policy.is_sticky,
        is_http2=policy.is_http2,
        is_string_prefix=policy.is_string_prefix,
        tls=TaskTls(tls.ca_pem, tls.server_name, tls.skips_verification) if policy.is_https else None,
        is_passthrough=policy.is_passthrough,
        middlewares=policy.middlewares,
        owner="" if policy.is_proxied else service,  # a proxied rule names its service in its backend
        original_hosts=policy.original_hosts,
        is_path_private=route.is_path_private,
    )
    # With a network policy, only the client addresses that it allows on the route's port are served.
    if spec.allow_from is not None:
        address_ranges = []
        for caller in spec.allow_from:
            covers_port = not caller.ports or route.port in caller.ports
            if caller.addresses and covers_port:
                address_ranges.append(caller.addresses)
        allowed = intersect_ranges(address_ranges, ())  # with an empty second list, this only normalizes the ranges
        # If no address is allowed, the rule stays and denies. Without it, a rule with a shorter prefix would get its
        # paths.
        rule = rule._replace(allow_from=allowed, denial="" if allowed else NO_CLIENT_ALLOWED)
    return _prepend_middleware(rule, policy)


def _intersect_users(users: Iterable[tuple[str, str]], others: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the (name, password hash) pairs that both user lists contain.

    Encrypted hashes cannot be compared, because each stack encrypts the same hash differently. Such a user is listed
    once with each hash, and `HeaderDecryptor` later removes the user if the decrypted hashes differ.
    """
    common = []
    for name, password_hash in users:
        other_hash = others.get(name, "")
        if other_hash == password_hash:
            common.append((name, password_hash))
        elif other_hash and (is_encrypted_text(password_hash) or is_encrypted_text(other_hash)):
            common += [(name, password_hash), (name, other_hash)]
    return tuple(dict.fromkeys(common))


def _prepend_middleware(rule: Rule, middleware: HttpMiddleware) -> Rule:
    """Return the rule with a middleware that runs before its current settings. The rule's own headers win."""
    denial = "this route denies all requests" if middleware.is_denied else rule.denial

    # A client must satisfy both the rule and the middleware. An empty list means "no restriction", so if only one of
    # them has a list, that list applies. If both have one, the intersection applies, and an empty one denies.
    allowed_ranges = rule.allow_from or middleware.allow_from
    users = rule.users or tuple(middleware.users.items())
    if rule.allow_from and middleware.allow_from:
        allowed_ranges = intersect_ranges(rule.allow_from, middleware.allow_from)
        if not allowed_ranges:
            denial = NO_CLIENT_ALLOWED
    if rule.users and middleware.users:
        users = _intersect_users(rule.users, middleware.users)
        if not users:
            denial = NO_COMMON_USER

    # The stricter rate limit and body size limit apply.
    rates = [rate for rate in (rule.rate, middleware.rate) if rate is not None]
    strictest_rate = None
    if rates:
        strictest_rate = RateLimit(min(rate.requests_per_s for rate in rates), min(rate.burst for rate in rates))
    body_limits_bytes = [limit for limit in (rule.body_bytes_max, middleware.body_bytes_max) if limit]

    # The middleware's steps go before the rule's own.
    auth_services = (
        AuthService(ServiceId(auth.service), auth.port, auth.target, auth.request_headers, auth.response_headers)
        for auth in middleware.forward_auth
    )
    return rule._replace(
        denial=denial,
        is_internal=rule.is_internal or middleware.is_internal,
        allow_from=allowed_ranges,
        users=users,
        rate=strictest_rate,
        body_bytes_max=min(body_limits_bytes, default=0),
        auth_services=(*auth_services, *rule.auth_services),
        request_headers=(*middleware.request_headers.items(), *rule.request_headers),
        response_headers=(*middleware.response_headers.items(), *rule.response_headers),
        compresses=rule.compresses or middleware.compresses,
    )
