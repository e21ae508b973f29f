"""Traces an external request through the ingress: its certificate, its rule and the tasks that serve it. Pure.

The trace uses the same rules and the same lookup as the ingress itself.
"""

from collections.abc import Iterator
from typing import NamedTuple
from urllib.parse import urlsplit

from swarmlet.dataplane.ingress.matching import RuleIndex
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.rules import ANY_HOST, Rule
from swarmlet.dataplane.ingress.targets import normalize_path, parse_host
from swarmlet.dataplane.protocol.table import backend_route_key
from swarmlet.model.certificates import CertificateSource
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import ObservedState
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.network.certificate_hosts import ANY_HOST_NAME, certificate_for_server_name
from swarmlet.network.routing.routes import RouteTable
from swarmlet.network.routing.tracing import EndpointTracer, TraceStep


class TracedRequest(NamedTuple):
    """The scheme, host and path of an HTTP request to trace."""

    is_secure: bool
    host: bytes
    path: bytes

    @classmethod
    def from_url(cls, url: str) -> "TracedRequest":
        """Parse a URL of the form `[http[s]://]HOST[/PATH]`. Raises `ValueError`."""
        parts = urlsplit(url if "://" in url else f"https://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"'{url}' is not a valid URL, write one like https://shop.example.org/api")
        try:
            return cls(
                parts.scheme == "https",
                parse_host(parts.hostname.encode()),
                normalize_path((parts.path or "/").encode()),
            )
        except IngressGeneratedResponse as reply:
            raise ValueError(f"'{url}' is refused: {reply}") from reply


class _Candidate(NamedTuple):
    rule: Rule


def trace_request(
    state: ClusterState, observed: ObservedState, node: NodeId, request: TracedRequest, now: float
) -> list[TraceStep]:
    """Trace a request through the ingress of `node`, up to the first step that fails. `now` is Unix time."""
    table = RouteTable.from_state(state, observed, node)
    matched = RuleIndex(map(_Candidate, table.rules)).find(request.host, request.path)
    is_passthrough = matched is not None and matched.rule.is_passthrough
    steps = (
        [TraceStep("certificate", _describe_certificate(state, request.host.decode(), now))]
        if request.is_secure and table.rules and not is_passthrough
        else []
    )
    for step in _steps(table, EndpointTracer(state, observed, node), request):
        steps.append(step)
        if not step.passed:
            break
    return steps


def _describe_certificate(state: ClusterState, name: str, now: float) -> str:
    host, certificate = certificate_for_server_name(state, name, now)
    if certificate is None:
        subject = (
            f"the node's default certificate, since no route or certificate matches {name}"
            if host == ANY_HOST_NAME
            else f"for {host}"
        )
        advice = f"browsers warn until they trust that CA (swarmlet network cert authority --domain {name})"
        return f"{subject}, from the cluster's CA: {advice}"
    description = f"for {', '.join(certificate.names)}, from {certificate.issuer}"
    description += " (imported)" if certificate.source is CertificateSource.IMPORTED else ""
    if now < certificate.valid_from:
        return f"{description}, not valid before {format_time(certificate.valid_from, 'day')}: browsers warn"
    if now >= certificate.expires_at:
        return (
            f"{description}, expired on {format_time(certificate.expires_at, 'day')}: "
            "browsers warn (swarmlet network cert ls)"
        )
    return f"{description}, valid until {format_time(certificate.expires_at, 'day')}"


def _steps(table: RouteTable, tasks: EndpointTracer, request: TracedRequest) -> Iterator[TraceStep]:
    candidates = [_Candidate(rule) for rule in table.rules]
    place = f"{request.host.decode()}{request.path.decode(errors='replace')}"
    matched = RuleIndex(candidates).find(request.host, request.path)
    if matched is None:
        hosts = sorted({rule.host for rule in table.rules})
        others = f"; hosts are {', '.join(hosts)}" if hosts else ""
        yield TraceStep("rule", f"no route matches {place}{others}", passed=False)
        return
    rule = matched.rule
    next_best = RuleIndex(candidate for candidate in candidates if candidate is not matched).find(
        request.host, request.path
    )
    yield TraceStep(
        "rule",
        (
            f"{_describe_match(rule)} matches {place}"
            f"{f', before {_describe_match(next_best.rule)}' if next_best else ''}"
        ),
    )
    if not request.is_secure and rule.plain != "serve":
        condition = "" if rule.plain == "redirect" else " as soon as they trust the certificate"
        yield TraceStep("http", f"clients are redirected to HTTPS{condition}")
    if rule.middlewares:
        yield TraceStep("middlewares", ", ".join(rule.middlewares))
    if rule.denial:
        yield TraceStep("denied", rule.denial, passed=False)
    if rule.is_passthrough:
        yield TraceStep("tls", "connections are passed through, so clients see the task's own certificate")
    for pattern, replacement, _ in rule.regex_redirects:
        yield TraceStep("redirect", f"URLs that match {pattern} are redirected to {replacement}")
    for condition in _conditions(rule):
        yield TraceStep("requires", condition)
    if rule.redirect:
        yield TraceStep("redirect", f"clients are redirected to {rule.redirect}")
    for target in rule.backends:
        if target.share:
            share = f" for {target.share} % of all clients" if target.share < 100 else ""
            yield TraceStep("service", f"forwarded to {target.service} on port {target.port}{share}")
            yield from tasks.trace_route(table.routes[backend_route_key(target.service, target.port)], target.port)


def _describe_match(rule: Rule) -> str:
    host = "any host" if rule.host == ANY_HOST else rule.host
    return f"{host}{rule.path} {'(exact)' if rule.is_exact else '(prefix)'}"


def _conditions(rule: Rule) -> Iterator[str]:
    if rule.allow_from:
        yield f"a client address in {', '.join(rule.allow_from)}"
    if rule.is_internal:
        yield "a client address in ingress.internal_networks"
    for auth in rule.auth_services:
        yield f"approval by {auth.service} on port {auth.port}"
    if rule.users:
        yield f"basic authentication as {' or '.join(sorted(name for name, _ in rule.users))}"
    if rule.rate is not None:
        yield f"at most {rule.rate.requests_per_s:g} requests per second per client, burst {rule.rate.burst}"
    if rule.body_bytes_max:
        yield f"a request body of at most {rule.body_bytes_max:,} bytes"
