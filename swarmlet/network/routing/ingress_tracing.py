"""What becomes of a request from outside, step by step: its certificate, its rule, and the tasks that answer. Pure.

It asks what the ingress itself asks: the same rules, found in the same way.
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
    """What a browser asks for."""

    is_secure: bool
    host: bytes
    path: bytes

    @classmethod
    def of(cls, url: str) -> "TracedRequest":
        """`[http[s]://]HOST[/PATH]`. Raises `ValueError`."""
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
    state: ClusterState, observed: ObservedState, node: NodeId, asked: TracedRequest, now: float
) -> list[Step]:
    """`node`: which answers. `now`: wall time."""
    table = RouteTable.of(state, observed, node)
    steps = (
        [Step("certificate", _certificate(state, asked.host.decode(), now))] if asked.is_secure and table.rules else []
    )
    for step in _steps(table, TaskSteps(state, observed, node), asked):
        steps.append(step)
        if not step.passes:
            break
    return steps


def _certificate(state: ClusterState, name: str, now: float) -> str:
    host, found = shown(state, name, now)
    if found is None:
        whose = f"the node's own, since no route or certificate names {name}" if host == ANY else f"for {host}"
        advice = "browsers warn until they trust that (swarmlet network cert authority)"
        return f"{whose}, from the cluster's authority: {advice}"
    told = f"for {', '.join(found.names)}, from {found.issuer}"
    told += " (imported)" if found.source is Source.IMPORTED else ""
    if now < found.begins_at:
        return f"{told}, not valid before {day(found.begins_at)}: browsers warn"
    if now >= found.ends_at:
        return f"{told}, ended on {day(found.ends_at)}: browsers warn (swarmlet network cert ls)"
    return f"{told}, valid until {day(found.ends_at)}"


def _steps(table: RouteTable, tasks: TaskSteps, asked: TracedRequest) -> Iterator[Step]:
    candidates = [_Candidate(rule) for rule in table.rules]
    place = f"{asked.host.decode()}{asked.path.decode(errors='replace')}"
    found = RuleIndex(candidates).find(asked.host, asked.path)
    if found is None:
        hosts = sorted({rule.host for rule in table.rules})
        others = f"; hosts are {', '.join(hosts)}" if hosts else ""
        yield Step("rule", f"no service answers at {place}{others}", passes=False)
        return
    rule = found.rule
    next_best = RuleIndex(each for each in candidates if each is not found).find(asked.host, asked.path)
    yield Step("rule", f"{_place(rule)} is for {place}{f', before {_place(next_best.rule)}' if next_best else ''}")
    if not asked.is_secure and rule.plain != "serve":
        condition = "" if rule.plain == "redirect" else " as soon as they trust the certificate"
        yield Step("http", f"clients are sent to HTTPS{condition}")
    for condition in _conditions(rule):
        yield Step("asks", condition)
    if rule.redirect:
        yield Step("redirect", f"clients are sent to {rule.redirect}")
    for each in rule.backends:
        if each.share:
            share = f" for {each.share} % of all clients" if each.share < 100 else ""
            yield Step("service", f"{each.service} is asked at port {each.port}{share}")
            yield from tasks.of(table.routes[backend(each.service, each.port)], each.port)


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
