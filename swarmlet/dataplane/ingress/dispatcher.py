"""Dispatch of the requests that match an ingress rule to its backend and auth services."""

from collections.abc import Collection, Sequence

from swarmlet.dataplane.ingress import cookies
from swarmlet.dataplane.ingress.active_rule import ActiveRule
from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.exchange import Authorizer, HttpExchange
from swarmlet.dataplane.ingress.forward_auth import ForwardAuthClient
from swarmlet.dataplane.ingress.forwarding import Networks
from swarmlet.dataplane.ingress.pools import UpstreamPool
from swarmlet.dataplane.ingress.rules import Backend, Rule
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.tcp_listener import ProxyListener


class RuleDispatcher:
    """An active rule with the pools of its backends (`exchange.Dispatcher`)."""

    def __init__(
        self, rule: Rule, pools: Sequence[UpstreamPool], internal_networks: Networks, budgets: StackBudgets
    ) -> None:
        """Activate a rule. `pools` has one pool for each of `rule.all_backends`."""
        self.rule = rule
        # `all_backends` lists the rule's own backend first, if it has one, and then its auth services.
        self._pool = pools[0] if rule.backend else None
        self.active = ActiveRule(rule, internal_networks, budgets)

        auth_pools = pools[1:] if rule.backend else pools
        authorizers: list[Authorizer] = []
        for auth, pool in zip(rule.auth_services, auth_pools, strict=True):
            # A request to an auth service is an ordinary exchange, under a rule that has no policies.
            auth_rule = Rule(rule.host, rule.path, Backend(auth.service, auth.port))
            auth_dispatcher = RuleDispatcher(auth_rule, [pool], (), budgets)
            authorizers.append(ForwardAuthClient(auth, auth_dispatcher, rule.original_hosts).authorize)
        self.authorizers: Sequence[Authorizer] = authorizers

    @property
    def is_sticky(self) -> bool:
        """True if a cookie or the backend's load balancing ties clients to their tasks."""
        return self.rule.is_sticky or (self._pool is not None and self._pool.route.choice.is_sticky)

    def admit_passthrough(self, address: str) -> ProxyListener:
        """Return the relay for a client's TLS connection. Raises `IngressGeneratedResponse` if it is not allowed."""
        self.active.policies.check_client(address)
        return self._require_pool().tcp_relay()

    def has_usable_task(self) -> bool:
        """Return whether the backend has a task that is not being avoided."""
        return self._require_pool().has_usable_task

    def dispatch(self, exchange: HttpExchange, tried: Collection[EndpointLoad]) -> None:
        """Send a request to the task in its sticky session cookie, or else to any task of the backend."""
        pool = self._require_pool()
        if self.rule.is_sticky and (tokens := cookies.parse_sticky_tokens(exchange.request.get(b"cookie"))):
            load = pool.find_sticky_endpoint(tokens)
            if load is not None and load not in tried:
                pool.dispatch(exchange, tried, load)
                return
        pool.dispatch(exchange, tried)

    def _require_pool(self) -> UpstreamPool:
        assert self._pool is not None, "a rule without a backend responds by itself"
        return self._pool
