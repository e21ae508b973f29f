"""One rule in force: what becomes of a request that is for it, up to the service that answers."""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from swarmlet.network.ingress import cookies
from swarmlet.network.ingress.forwarding import Asker, Forwarding
from swarmlet.network.ingress.heads import RequestHead, ResponseHead
from swarmlet.network.ingress.measures import Measures
from swarmlet.network.ingress.passwords import Passwords
from swarmlet.network.ingress.policies import Edits, Policies, shared_out
from swarmlet.network.ingress.pools import TaskPool
from swarmlet.network.ingress.rules import Rule
from swarmlet.network.ingress.targets import below
from swarmlet.network.protocol.table import NO_ROUTE, Route
from swarmlet.network.proxy.balancer import EndpointLoad

if TYPE_CHECKING:
    from swarmlet.network.ingress.exchange import HttpExchange


class ServedRule:
    def __init__(self, rule: Rule, pools: Sequence[TaskPool]) -> None:
        """`pools`: of its backends; one at least, unless it redirects."""
        self.rule, self._pools = rule, pools
        self.name = rule.host + rule.path
        """For people."""
        self._policies = Policies(rule)
        self.passwords = Passwords(dict(rule.users), self.name) if rule.users else None
        self._request_edits, self._response_edits = Edits(rule.request_headers), Edits(rule.response_headers)
        self._prefix = rule.path.rstrip("/").encode() if rule.strips_path else b""
        self.measures = Measures()

    @property
    def route(self) -> Route:
        """To the rule's own service."""
        return self._pools[0].route if self._pools else NO_ROUTE

    def takes_less(self, body_bytes: int) -> bool:
        return 0 < self.rule.body_bytes_max < body_bytes

    def judge(self, request: RequestHead, asker: Asker, now: float) -> None:
        """Raises `OwnReply`."""
        self._policies.judge(asker, request, now)

    def edit_request(self, request: RequestHead, told: Forwarding) -> None:
        """Afterwards it is as the service is to get it."""
        request.fields += told.fields
        if self._prefix:
            request.path = below(request.path, self._prefix)
            request.fields.append((b"X-Forwarded-Prefix", self._prefix))
        if self._request_edits:
            request.fields = self._request_edits.apply(request.fields)
            request.authority = self._request_edits.host or request.authority

    def serve(self, exchange: "HttpExchange", tried: Collection[EndpointLoad]) -> None:
        """By the task that a cookie names, or else by one of the service that this client gets."""
        if self.rule.is_sticky and (wanted := cookies.tokens(exchange.request.get(b"cookie"))):
            for pool in self._pools:
                if (load := pool.named(wanted)) is not None and load not in tried:
                    pool.serve(exchange, tried, load)
                    return
        self._pool_for(exchange.asker.address).serve(exchange, tried)

    def _pool_for(self, client: str) -> TaskPool:
        """Where a service has no tasks, the others take its share."""
        if len(self._pools) == 1:
            return self._pools[0]
        found = shared_out(self._pools, [each.share for each in self.rule.backends], client)
        return next((pool for pool in found if pool.route.endpoints), found[0])

    def edit_response(self, exchange: "HttpExchange", head: ResponseHead, load: EndpointLoad) -> None:
        if self._response_edits:
            head.fields = self._response_edits.apply(head.fields)
        task = load.endpoint.task
        if self.rule.is_sticky and cookies.token(task) not in cookies.tokens(exchange.request.get(b"cookie")):
            cookie = cookies.set_cookie(task, self.rule.path, is_secure=exchange.asker.is_secure)
            head.fields.append((b"Set-Cookie", cookie))
