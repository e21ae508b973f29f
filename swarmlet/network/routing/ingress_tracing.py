"""Traces an external request through the ingress: its certificate, its rule and the tasks that serve it. Pure.

The trace uses the same rules and the same lookup as the ingress itself.
"""

from collections.abc import Iterator
from typing import NamedTuple
from urllib.parse import urlsplit

from swarmlet.model.certificates import Source
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.core.hosts import ANY, shown
from swarmlet.network.certificates.core.problems import day
from swarmlet.network.ingress.matching import RuleIndex
from swarmlet.network.ingress.replies import OwnReply
from swarmlet.network.ingress.rules import ANY_HOST, Rule
from swarmlet.network.ingress.targets import host_of, judged
from swarmlet.network.protocol.table import backend
from swarmlet.network.routing.routes import RouteTable
from swarmlet.network.routing.tracing import Step, TaskSteps


class TracedRequest(NamedTuple):
    """The scheme, host and path of an HTTP request to trace."""

    is_secure: bool
    host: bytes
    path: bytes

    @classmethod
    def of(cls, url: str) -> "TracedRequest":
        """Parse a URL of the form `[http[s]://]HOST[/PATH]`. Raises `ValueError`."""
        parts = urlsplit(url if "://" in url else f"https://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"'{url}' is no address of a page, write one like https://shop.example.org/api")
        try:
            return cls(parts.scheme == "https", host_of(parts.hostname.encode()), judged((parts.path or "/").encode()))
        except OwnReply as reply:
            raise ValueError(f"'{url}' is refused: {reply}") from reply


class _Candidate(NamedTuple):
    rule: Rule


def trace_request(
    state: ClusterState, observed: ObservedState, node: NodeId, request: TracedRequest, now: float
) -> list[Step]:
    """Trace a request through the ingress of `node`, up to the first step that fails. `now` is Unix time."""
    table = RouteTable.of(state, observed, node)
    steps = (
        [Step("certificate", _certificate(state, request.host.decode(), now))]
        if request.is_secure and table.rules
        else []
    )
    for step in _steps(table, TaskSteps(state, observed, node), request):
        steps.append(step)
        if not step.passes:
            break
    return steps


def _certificate(state: ClusterState, name: str, now: float) -> str:
    host, certificate = shown(state, name, now)
    if certificate is None:
        subject = f"the node's own, since no route or certificate names {name}" if host == ANY else f"for {host}"
        advice = "browsers warn until they trust that (swarmlet network cert authority)"
        return f"{subject}, from the cluster's authority: {advice}"
    description = f"for {', '.join(certificate.names)}, from {certificate.issuer}"
    description += " (imported)" if certificate.source is Source.IMPORTED else ""
    if now < certificate.begins_at:
        return f"{description}, not valid before {day(certificate.begins_at)}: browsers warn"
    if now >= certificate.ends_at:
        return f"{description}, ended on {day(certificate.ends_at)}: browsers warn (swarmlet network cert ls)"
    return f"{description}, valid until {day(certificate.ends_at)}"


def _steps(table: RouteTable, tasks: TaskSteps, request: TracedRequest) -> Iterator[Step]:
    candidates = [_Candidate(rule) for rule in table.rules]
    place = f"{request.host.decode()}{request.path.decode(errors='replace')}"
    matched = RuleIndex(candidates).find(request.host, request.path)
    if matched is None:
        hosts = sorted({rule.host for rule in table.rules})
        others = f"; hosts are {', '.join(hosts)}" if hosts else ""
        yield Step("rule", f"no service answers at {place}{others}", passes=False)
        return
    rule = matched.rule
    next_best = RuleIndex(candidate for candidate in candidates if candidate is not matched).find(
        request.host, request.path
    )
    yield Step("rule", f"{_place(rule)} is for {place}{f', before {_place(next_best.rule)}' if next_best else ''}")
    if not request.is_secure and rule.plain != "serve":
        condition = "" if rule.plain == "redirect" else " as soon as they trust the certificate"
        yield Step("http", f"clients are sent to HTTPS{condition}")
    for condition in _conditions(rule):
        yield Step("asks", condition)
    if rule.redirect:
        yield Step("redirect", f"clients are sent to {rule.redirect}")
    for target in rule.backends:
        if target.share:
            share = f" for {target.share} % of all clients" if target.share < 100 else ""
            yield Step("service", f"{target.service} is asked at port {target.port}{share}")
            yield from tasks.of(table.routes[backend(target.service, target.port)], target.port)


def _place(rule: Rule) -> str:
    host = "any host" if rule.host == ANY_HOST else rule.host
    return f"{host}{rule.path} {'alone' if rule.is_exact else 'and all below it'}"


def _conditions(rule: Rule) -> Iterator[str]:
    if rule.allow_from:
        yield f"clients come from {', '.join(rule.allow_from)}"
    if rule.users:
        yield f"they are {' or '.join(sorted(name for name, _ in rule.users))}, and know the password"
    if rule.rate is not None:
        yield f"each asks {rule.rate.requests_per_s:g} times a second at most, {rule.rate.burst} times at once"
    if rule.body_bytes_max:
        yield f"they send {rule.body_bytes_max:,} bytes at most"
