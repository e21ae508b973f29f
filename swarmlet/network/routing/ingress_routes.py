"""The ingress' rules as services declare them: the agent's side of `rules`. Pure.

Rules:
- One service answers at one host and path. Admission sees to it; where two got in, the one that was made first has it.
- Who names its callers (`allow_from`) is asked for clients with those addresses alone.
- A canary that is gone gets nobody.
"""

from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_network

from swarmlet.model.ids import ServiceId
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute
from swarmlet.model.spec import ServiceSpec
from swarmlet.network.ingress.rules import ANY_HOST, Backend, Rate, Rule

WHOLE = 100


def ingress_ports(spec: ServiceSpec) -> list[int]:
    """At which a service is asked: by its own rules, and as the canary of others."""
    own = {route.port for route, policy in spec.answered if not policy.redirect}
    return sorted(own.union(spec.template.ingress_ports))


def rules_of(service: ServiceId, spec: ServiceSpec) -> tuple[Rule, ...]:
    return tuple(_rules(service, spec))


def _rules(service: ServiceId, spec: ServiceSpec) -> Iterator[Rule]:
    for route, policy in spec.answered:
        allowed = policy.allow_from
        if spec.allow_from is not None:
            callers = [each.addresses for each in spec.allow_from if not each.ports or route.port in each.ports]
            allowed = _in_both(filter(None, callers), allowed)
            if not allowed:
                continue  # nobody outside may call it
        yield Rule(
            route.host or ANY_HOST,
            route.path,
            () if policy.redirect else tuple(_backends(service, route, policy)),
            is_exact=policy.is_exact,
            strips_path=policy.strips_path,
            redirect=policy.redirect,
            plain=policy.plain,
            request_headers=tuple(policy.request_headers.items()),
            response_headers=tuple(policy.response_headers.items()),
            users=tuple(policy.users.items()),
            allow_from=allowed,
            body_bytes_max=policy.body_bytes_max,
            answer_within_s=policy.answer_within_s,
            rate=Rate(policy.rate.requests_per_s, policy.rate.burst) if policy.rate else None,
            is_sticky=policy.is_sticky,
            is_http2=policy.is_http2,
        )


def _backends(service: ServiceId, route: HttpRoute, policy: HttpPolicy) -> Iterator[Backend]:
    share = policy.canary.percent if policy.canary else 0
    yield Backend(service, route.port, WHOLE - share)
    if policy.canary is not None:
        yield Backend(ServiceId(policy.canary.service), route.port, share)


def _in_both(callers: Iterable[str], allowed: tuple[str, ...]) -> tuple[str, ...]:
    """Ranges that are allowed by both; the second one empty: by the first alone."""
    ours = [ip_network(each) for each in callers]
    theirs = [ip_network(each) for each in allowed]
    if not theirs:
        return tuple(map(str, ours))
    pairs = ((a, b) for a in ours for b in theirs if a.version == b.version and a.overlaps(b))
    return tuple(dict.fromkeys(str(max(pair, key=lambda each: each.prefixlen)) for pair in pairs))


def with_living(rule: Rule, living: Collection[ServiceId]) -> Rule:
    """Without a canary that is gone."""
    if all(each.service in living for each in rule.backends):
        return rule
    return rule._replace(backends=(rule.backends[0]._replace(share=WHOLE),))
