"""The ingress of a host: HTTP from outside, by rules that the agent tells, to the services of the cluster.

Nothing of it is loaded before there is a rule. Its ports are the proxy's (`Proxy.answer_at`), and open for as long as
there are rules; the ways to services are routes of the table, for which nobody listens (`table.backend`).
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
    def __init__(self, setup: Setup, proxy: Proxy, account: Account) -> None:
        """The account pays for clients, and for connections to tasks."""
        self._setup, self._proxy = setup, proxy
        self.tasks = proxy.tasks
        self.account, self.counters, self.certificates = account, proxy.counters, Certificates(self._note_change)
        self.trusted = [ip_network(each) for each in setup.trusted_proxies]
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
        """It has the ports instead of the proxy."""
        if setup.has_envoy and proxy.listens:
            from swarmlet.network.ingress.envoy import front  # Envoy is installed by choice

            self.front = front.EnvoyFront(self, setup)

    # What it is told

    def learn(self, stamp: Stamp, is_certain: bool, told: Iterable[tuple[Any, ...]]) -> None:
        if not is_not_older(self._stamp, stamp, is_certain):
            return
        self._stamp, before = stamp, self._rules
        rules = [told_rule(each) for each in told]
        wanted = {backend(each.service, each.port): each.service for rule in rules for each in rule.backends}
        for left in self._pools.keys() - wanted.keys():
            self._pools.pop(left).update(NO_ROUTE)  # requests under way go on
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
        return self._rules.values()

    @property
    def told(self) -> tuple[Any, ...]:
        """For another process that is to go on with it: what `learn` takes."""
        return (self._stamp, False, tuple(map(trimmed, self._rules))) if self._stamp is not None else ()

    def _served(self, rule: Rule) -> ServedRule:
        return ServedRule(rule, [self._pools[backend(each.service, each.port)] for each in rule.backends])

    def follow(self, routes: RoutesByPort) -> None:
        """The ways to services; there may be others among them."""
        before, self._routes = self._routes, routes
        for published, pool in self._pools.items():
            if (route := routes.get(published, NO_ROUTE)) is not before.get(published):
                pool.update(route)
                self._note_change()

    def _ports(self) -> dict[PublishedAddress, Callable[[], TcpPort]]:
        http, https = self._setup.http_port, self._setup.https_port
        found: dict[PublishedAddress, Callable[[], TcpPort]] = {}
        if http:
            found[PublishedAddress("", http)] = lambda: IngressPort(self, None)
        if https:
            found[PublishedAddress("", https)] = lambda: IngressPort(self, self.certificates.context)
        return found

    # What its clients ask

    def find(self, request: RequestHead, asker: Asker) -> ServedRule:
        """Raises `OwnReply`."""
        if (answer := self.certificates.challenges.answer(request.path, request.host)) is not None:
            raise OwnReply(200, "", body=answer)
        found = self._index.find(request.host, judged(request.path))
        if found is None:
            raise OwnReply(404, "no service has this host and path")
        if not asker.is_secure and self._setup.https_port and self._redirects(found.rule.plain, request.host):
            raise by_https(request, self._setup.https_port)
        return found

    def may_redirect(self, rule: Rule) -> bool:
        """Whether a request by plain HTTP may be sent to HTTPS. Each name below a wildcard has its own answer."""
        depends_on_name = rule.plain == "auto" and rule.host.startswith("*")
        return bool(self._setup.https_port) and (depends_on_name or self._redirects(rule.plain, rule.host.encode()))

    def _redirects(self, plain: str, host: bytes) -> bool:
        return plain == "redirect" or (plain == "auto" and self.certificates.is_trusted(host.decode()))

    def work(self, exchange: HttpExchange, steps: Coroutine[Any, Any, None]) -> None:
        """What takes a while on the way to a task. Whatever goes wrong, the client hears of it."""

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
        if exchange.rule is not None:
            self.count(exchange.rule, exchange.task, exchange.status, exchange.took_s)
        if self.access_log is not None and self.access_log.wants():
            LoggedRequest.of(exchange).tell()

    def count(self, rule: ServedRule, task: TaskId | None, status: int, took_s: float) -> None:
        """One request, for the route's metrics and for canary analysis. `task`: None where no task had it."""
        rule.measures.count(status, took_s)
        self.canaries.count(task, status, took_s)

    # Now and then

    def measured(self) -> list[Measured]:
        """Routes that have served anybody."""
        return [
            Measured(rule.host, rule.path, rule.service, *each.measures.told)
            for rule, each in self._rules.items()
            if each.measures.seconds
        ]

    def tick(self) -> None:
        """To be called every second or so."""
        now = asyncio.get_running_loop().time()
        for pool in self._pools.values():
            pool.tick(now)

    def sleepers_in_use(self) -> set[ServiceId]:
        """Services that sleep otherwise, and answer somebody."""
        return {pool.route.service for pool in self._pools.values() if pool.route.sleeps and pool.is_active}

    async def close(self) -> None:
        """Resets what is in flight. Its ports are the proxy's to close."""
        await self.scope.close()
        for each in list(self.upstreams):
            each.reset()


def told_rule(fields: tuple[Any, ...]) -> Rule:
    rule = Rule(*fields)
    backends = tuple(Backend(*each) for each in rule.backends)
    return rule._replace(backends=backends, rate=None if rule.rate is None else Rate(*rule.rate))
