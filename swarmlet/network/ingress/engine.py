"""A node's HTTP ingress, which routes external requests to services by the rules that the agent sends.

It is imported only once there is a rule. The proxy owns its ports (`Proxy.answer_at`) and keeps them open while there
are rules. Backends are entries of the routing table that have no listener (`table.backend`).
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from ipaddress import ip_network
from typing import TYPE_CHECKING, Any

import structlog

from swarmlet._util.connection_budget import Account
from swarmlet._util.task_scope import TaskScope
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.network.ingress.access_log import AccessLog, LoggedRequest
from swarmlet.network.ingress.canary_counter import CanaryCounter
from swarmlet.network.ingress.certificates import Certificates
from swarmlet.network.ingress.connection import TaskConnection
from swarmlet.network.ingress.exchange import HttpExchange
from swarmlet.network.ingress.forwarding import Asker
from swarmlet.network.ingress.heads import RequestHead
from swarmlet.network.ingress.matching import RuleIndex
from swarmlet.network.ingress.measures import Measured
from swarmlet.network.ingress.policies import by_https
from swarmlet.network.ingress.pools import TaskPool
from swarmlet.network.ingress.port import IngressPort
from swarmlet.network.ingress.replies import OwnReply
from swarmlet.network.ingress.rules import Backend, Rate, Rule
from swarmlet.network.ingress.serving import ServedRule
from swarmlet.network.ingress.targets import judged
from swarmlet.network.protocol.messages import Setup
from swarmlet.network.protocol.table import (
    NO_ROUTE,
    PublishedAddress,
    RoutesByPort,
    Stamp,
    backend,
    is_not_older,
    trimmed,
)
from swarmlet.network.proxy.connecting import TcpPort
from swarmlet.network.proxy.proxy import Proxy

if TYPE_CHECKING:
    from swarmlet.network.ingress.envoy.front import EnvoyFront

log = structlog.get_logger()


class Ingress:
    """The HTTP reverse proxy of one node, with its rules, certificates and connection pools."""

    def __init__(self, setup: Setup, proxy: Proxy, account: Account) -> None:
        """Create the ingress. Client and task connections are charged to the descriptor budget `account`."""
        self._setup, self._proxy = setup, proxy
        self.tasks = proxy.tasks
        self.account, self.counters, self.certificates = account, proxy.counters, Certificates(self._note_change)
        self.trusted = [ip_network(network) for network in setup.trusted_proxies]
        self.access_log = AccessLog(setup.access_log) if setup.access_log else None
        self.canaries = CanaryCounter()
        self.scope = TaskScope("ingress")
        self.upstreams: set[TaskConnection] = set()
        """Connections to tasks."""
        self._stamp: Stamp | None = None
        self._rules: dict[Rule, ServedRule] = {}
        self._index: RuleIndex[ServedRule] = RuleIndex(())
        self._pools: dict[PublishedAddress, TaskPool] = {}
        self._routes: RoutesByPort = {}
        self.front: EnvoyFront | None = None
        """The Envoy supervisor, if Envoy owns the ports instead of the proxy."""
        if setup.has_envoy and proxy.listens:
            from swarmlet.network.ingress.envoy import front  # Envoy is an optional dependency

            self.front = front.EnvoyFront(self, setup)

    # Updates from the agent

    def learn(self, stamp: Stamp, is_certain: bool, told: Iterable[tuple[Any, ...]]) -> None:
        """Replace the ingress rules, unless the update is older than the current one."""
        if not is_not_older(self._stamp, stamp, is_certain):
            return
        self._stamp, before = stamp, self._rules
        rules = [told_rule(fields) for fields in told]
        wanted = {backend(target.service, target.port): target.service for rule in rules for target in rule.backends}
        for removed in self._pools.keys() - wanted.keys():
            self._pools.pop(removed).update(NO_ROUTE)  # in-flight requests continue
        for published in wanted.keys() - self._pools.keys():
            route = self._routes.get(published, NO_ROUTE)
            self._pools[published] = TaskPool(self, wanted[published], route, self._proxy.first_turn)
        self._rules = {rule: before.get(rule) or self._served(rule) for rule in rules}
        self._index = RuleIndex(self._rules.values())
        self._proxy.answer_at(self._ports() if rules and not self._setup.has_envoy else {})
        self._note_change()

    def _note_change(self) -> None:
        if self.front is not None:
            self.front.note_change()

    def served_rules(self) -> Iterable[ServedRule]:
        """Return the active ingress rules."""
        return self._rules.values()

    @property
    def told(self) -> tuple[Any, ...]:
        """The current rules as arguments for `learn`, for handover to a successor process."""
        return (self._stamp, False, tuple(map(trimmed, self._rules))) if self._stamp is not None else ()

    def _served(self, rule: Rule) -> ServedRule:
        return ServedRule(rule, [self._pools[backend(target.service, target.port)] for target in rule.backends])

    def follow(self, routes: RoutesByPort) -> None:
        """Update the backend pools from the routing table, ignoring unrelated routes."""
        before, self._routes = self._routes, routes
        for published, pool in self._pools.items():
            if (route := routes.get(published, NO_ROUTE)) is not before.get(published):
                pool.update(route)
                self._note_change()

    def _ports(self) -> dict[PublishedAddress, Callable[[], TcpPort]]:
        http, https = self._setup.http_port, self._setup.https_port
        factories: dict[PublishedAddress, Callable[[], TcpPort]] = {}
        if http:
            factories[PublishedAddress("", http)] = lambda: IngressPort(self, None)
        if https:
            factories[PublishedAddress("", https)] = lambda: IngressPort(self, self.certificates.context)
        return factories

    # Request handling

    def find(self, request: RequestHead, client: Asker) -> ServedRule:
        """Return the ingress rule that matches a request.

        Raises `OwnReply` for an ACME challenge, a redirect to HTTPS, or if no rule matches.
        """
        if (answer := self.certificates.challenges.answer(request.path, request.host)) is not None:
            raise OwnReply(200, "", body=answer)
        served = self._index.find(request.host, judged(request.path))
        if served is None:
            raise OwnReply(404, "no service has this host and path")
        if not client.is_secure and self._setup.https_port and self._redirects(served.rule.plain, request.host):
            raise by_https(request, self._setup.https_port)
        return served

    def may_redirect(self, rule: Rule) -> bool:
        """Return whether a rule may redirect plain HTTP to HTTPS. Under a wildcard this varies by name."""
        depends_on_name = rule.plain == "auto" and rule.host.startswith("*")
        return bool(self._setup.https_port) and (depends_on_name or self._redirects(rule.plain, rule.host.encode()))

    def _redirects(self, plain: str, host: bytes) -> bool:
        return plain == "redirect" or (plain == "auto" and self.certificates.is_trusted(host.decode()))

    def work(self, exchange: HttpExchange, steps: Coroutine[Any, Any, None]) -> None:
        """Run a slow step of a request in the background, and send the client an error response if it fails."""

        async def answered() -> None:
            try:
                await steps
            except OwnReply as reply:
                exchange.reply(reply)
            except Exception:
                log.exception("request_failed", request=exchange.request_id)
                exchange.reply(OwnReply(500, "the log of this node has the details"))

        self.scope.spawn(answered())

    def ended(self, exchange: HttpExchange) -> None:
        """Record a finished request in the metrics and the access log."""
        if exchange.rule is not None:
            self.count(exchange.rule, exchange.task, exchange.status, exchange.took_s)
        if self.access_log is not None and self.access_log.wants():
            LoggedRequest.of(exchange).tell()

    def count(self, rule: ServedRule, task: TaskId | None, status: int, took_s: float) -> None:
        """Count a request for route metrics and canary analysis. `task` is None if no task received it."""
        rule.measures.count(status, took_s)
        self.canaries.count(task, status, took_s)

    # Periodic work

    def measured(self) -> list[Measured]:
        """Return the metrics of all routes that have served requests."""
        return [
            Measured(rule.host, rule.path, rule.service, *served.measures.told)
            for rule, served in self._rules.items()
            if served.measures.seconds
        ]

    def tick(self) -> None:
        """Close expired idle connections to tasks. Call about once a second."""
        now = asyncio.get_running_loop().time()
        for pool in self._pools.values():
            pool.tick(now)

    def sleepers_in_use(self) -> set[ServiceId]:
        """Return the scale-to-zero services that have requests in flight."""
        return {pool.route.service for pool in self._pools.values() if pool.route.sleeps and pool.is_active}

    async def close(self) -> None:
        """Reset all in-flight requests. The proxy closes the listening ports."""
        await self.scope.close()
        for connection in list(self.upstreams):
            connection.reset()


def told_rule(fields: tuple[Any, ...]) -> Rule:
    """Decode an ingress rule from its wire format."""
    rule = Rule(*fields)
    backends = tuple(Backend(*packed) for packed in rule.backends)
    return rule._replace(backends=backends, rate=None if rule.rate is None else Rate(*rule.rate))
