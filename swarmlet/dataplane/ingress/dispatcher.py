"""Dispatch of the requests that match an ingress rule to its backends and auth services."""

from collections.abc import Collection, Sequence

from swarmlet.dataplane.ingress import cookies
from swarmlet.dataplane.ingress.active_rule import ActiveRule
from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.exchange import Authorizer, HttpExchange
from swarmlet.dataplane.ingress.forward_auth import ForwardAuthClient
from swarmlet.dataplane.ingress.forwarding import Networks
from swarmlet.dataplane.ingress.policies import order_backends_for_client
from swarmlet.dataplane.ingress.pools import UpstreamPool
from swarmlet.dataplane.ingress.rules import Rule
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.tcp_listener import ProxyListener


class RuleDispatcher:
    """An active rule with the pools of its backends (`exchange.Dispatcher`)."""

    def __init__(
        self, rule: Rule, pools: Sequence[UpstreamPool], internal_networks: Networks, budgets: StackBudgets
    ) -> None:
        """Activate a rule. `pools` has one pool for each of `rule.all_backends`."""
        self.rule = rule
        # `all_backends` lists the rule's own backends first, and then its auth services.
        self._pools = pools[: len(rule.backends)]
        self.active = ActiveRule(rule, internal_networks, budgets)

        auth_backends = rule.all_backends[len(rule.backends) :]
        auth_pools = pools[len(rule.backends) :]
        authorizers: list[Authorizer] = []
        for auth, backend, pool in zip(rule.auth_services, auth_backends, auth_pools, strict=True):
            # A request to an auth service is an ordinary exchange, under a rule that has no policies.
            auth_dispatcher = RuleDispatcher(Rule(rule.host, rule.path, (backend,)), [pool], (), budgets)
            authorizers.append(ForwardAuthClient(auth, auth_dispatcher, rule.original_hosts).authorize)
        self.authorizers: Sequence[Authorizer] = authorizers

    @property
    def is_sticky(self) -> bool:
        """True if a cookie or the first backend's load balancing ties clients to their tasks."""
        return self.rule.is_sticky or (bool(self._pools) and self._pools[0].route.choice.is_sticky)

    def admit_passthrough(self, address: str) -> ProxyListener:
        """Return the relay for a client's TLS connection. Raises `IngressGeneratedResponse` if it is not allowed."""
        self.active.policies.check_client(address)
        return self._pools[0].tcp_relay()

    def has_usable_task(self, client: str) -> bool:
        """Return whether a client's backend has a task that is not being avoided."""
        return self._pool_for(client).has_usable_task

    def dispatch(self, exchange: HttpExchange, tried: Collection[EndpointLoad]) -> None:
        """Send a request to the task in its sticky session cookie, or else to the client's backend."""
        if self.rule.is_sticky and (tokens := cookies.parse_sticky_tokens(exchange.request.get(b"cookie"))):
            for pool in self._pools:
                if (load := pool.find_sticky_endpoint(tokens)) is not None and load not in tried:
                    pool.dispatch(exchange, tried, load)
                    return
        self._pool_for(exchange.client.address).dispatch(exchange, tried)

    def _pool_for(self, client: str) -> UpstreamPool:
        """Select a client's backend pool. Backends without tasks yield their share to the others."""
        if len(self._pools) == 1:
            return self._pools[0]
        ordered = order_backends_for_client(self._pools, [backend.share for backend in self.rule.backends], client)
        return next((pool for pool in ordered if pool.route.endpoints), ordered[0])
