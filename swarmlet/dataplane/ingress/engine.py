"""A node's HTTP ingress, which routes external requests to services by the rules that the agent sends.

It is imported only once there is a rule. The proxy owns its ports (`Proxy.set_ingress_ports`) and keeps them open while
there are rules. Backends are entries of the routing table that have no listener (`table.backend_route_key`).
"""

import asyncio
import ssl
import time
from collections.abc import Callable, Iterable
from ipaddress import ip_network
from typing import Any
from weakref import WeakValueDictionary

from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.ingress.access_log import AccessLog, log_request
from swarmlet.dataplane.ingress.canary_counter import CanaryCounter
from swarmlet.dataplane.ingress.certificates import PROTOCOLS, Certificates
from swarmlet.dataplane.ingress.connection import TaskConnection
from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.dispatcher import RuleDispatcher
from swarmlet.dataplane.ingress.exchange import ExchangeContext, HttpExchange
from swarmlet.dataplane.ingress.forwarding import ClientInfo
from swarmlet.dataplane.ingress.heads import RequestHead
from swarmlet.dataplane.ingress.http2.library import PACKAGE_NAME, LibraryUnavailable, load_library
from swarmlet.dataplane.ingress.matching import RuleIndex
from swarmlet.dataplane.ingress.mirror import Mirror, MirroredRequest, RequestCopy
from swarmlet.dataplane.ingress.outcome_counter import TIMED_BODY_BYTES_MAX, ShapeOutcomes
from swarmlet.dataplane.ingress.output_gate import OutputGate
from swarmlet.dataplane.ingress.passthrough import PassthroughRules
from swarmlet.dataplane.ingress.policies import redirect_to_https
from swarmlet.dataplane.ingress.pools import PoolResources, UpstreamPool
from swarmlet.dataplane.ingress.port import IngressPort
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse, UnverifiedBackend
from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.dataplane.ingress.rules import AuthService, Backend, RateLimit, Rule, TaskTls
from swarmlet.dataplane.ingress.samples import RESPONSE_S_MAX, merge_samples
from swarmlet.dataplane.ingress.targets import (
    AMBIGUOUS_PATH,
    check_path,
    decode_path,
    decode_unreserved,
    list_partial_readings,
    normalize_path,
    protect_needless_escapes,
    strip_path_prefix,
)
from swarmlet.dataplane.protocol.messages import DataPlaneConfig
from swarmlet.dataplane.protocol.table import (
    NO_ROUTE,
    PublishedAddress,
    RoutesByPort,
    StateVersion,
    backend_route_key,
    should_accept_version,
    trim_default_fields,
)
from swarmlet.dataplane.proxy.proxy import Proxy
from swarmlet.dataplane.proxy.tcp_listener import TcpPort
from swarmlet.model.ids import ServiceId

PRIVATE_NETWORKS = (
    "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "127.0.0.0/8", "fc00::/7", "::1/128",
)  # fmt: skip
AMBIGUOUS_ROUTE = "the path is ambiguous, and its readings match different routes"


class Ingress:
    """The HTTP reverse proxy of one node, with its rules, certificates and connection pools."""

    def __init__(self, setup: DataPlaneConfig, proxy: Proxy, descriptor_quota: DescriptorQuota) -> None:
        """Create the ingress. Client and task connections are charged to the descriptor budget `descriptor_quota`."""
        self._setup = setup
        self._proxy = proxy
        self.account = descriptor_quota
        self.certificates = Certificates()
        internal_networks = PRIVATE_NETWORKS if setup.internal_networks is None else setup.internal_networks
        self._internal_networks = [ip_network(network) for network in internal_networks]
        self._budgets: WeakValueDictionary[str, StackBudgets] = WeakValueDictionary()
        self._passthrough = PassthroughRules()
        self.access_log = AccessLog(setup.access_log) if setup.access_log else None
        self.canaries = CanaryCounter()
        self._mirrors: dict[tuple[str, int], Mirror] = {}
        """By stack and `Rule.stack_created`."""
        self.scope = TaskScope("ingress")
        self.upstreams: set[TaskConnection] = set()
        """Connections to tasks."""
        self._pool_resources = PoolResources(
            proxy.tasks, self.scope, descriptor_quota, proxy.memory, proxy.counters, self.upstreams
        )
        trusted = [ip_network(network) for network in setup.trusted_proxies]
        gate = OutputGate(setup.node, self.scope)
        self._context = ExchangeContext(
            self._match_rule, self._record_request, trusted, self.canaries, self.scope, gate
        )
        self._version: StateVersion | None = None
        self._dispatchers: dict[Rule, RuleDispatcher] = {}
        self._index: RuleIndex[RuleDispatcher] = RuleIndex(())
        self._pools: dict[PublishedAddress, UpstreamPool] = {}
        self._routes: RoutesByPort = {}
        self._check_http2_library()

    @property
    def http2_problem(self) -> str:
        """The reason why HTTP/2 is unavailable, or empty. HTTP/1 works regardless."""
        return self._context.http2_problem

    # Updates from the agent

    def update_rules(self, version: StateVersion, is_up_to_date: bool, packed_rules: Iterable[tuple[Any, ...]]) -> None:
        """Replace the ingress rules, unless the update is older than the current one."""
        if not should_accept_version(self._version, version, is_up_to_date):
            return
        self._version = version
        previous_dispatchers = self._dispatchers
        rules = [decode_rule(fields) for fields in packed_rules]

        # Keep one connection pool for each service port that a rule refers to.
        service_by_backend: dict[PublishedAddress, ServiceId] = {}
        for rule in rules:
            for backend in rule.all_backends:
                service_by_backend[backend_route_key(backend.service, backend.port)] = backend.service
        for removed in self._pools.keys() - service_by_backend.keys():
            self._pools.pop(removed).update(NO_ROUTE)  # in-flight requests continue
        for published in service_by_backend.keys() - self._pools.keys():
            route = self._routes.get(published, NO_ROUTE)
            self._pools[published] = UpstreamPool(
                self._pool_resources, service_by_backend[published], route, self._proxy.balancer_offset
            )

        # An unchanged rule keeps its dispatcher, and with it its metrics, rate limits and verified passwords.
        self._dispatchers = {rule: previous_dispatchers.get(rule) or self._build_dispatcher(rule) for rule in rules}
        # A changed rule keeps what it has learned about its requests.
        previous_rules = {_identify_route(rule): previous.active for rule, previous in previous_dispatchers.items()}
        for rule, dispatcher in self._dispatchers.items():
            previous_rule = previous_rules.get(_identify_route(rule), dispatcher.active)
            dispatcher.active.sample = previous_rule.sample
            if previous_rule.rule.is_path_private == rule.is_path_private:
                dispatcher.active.outcomes = previous_rule.outcomes
        self._assign_mirrors()
        self._index = RuleIndex(self._dispatchers.values())
        self._passthrough.update(self._dispatchers.values())
        self._proxy.set_ingress_ports(self._port_factories() if rules else {})

    @property
    def handover_state(self) -> tuple[Any, ...]:
        """The current rules as arguments for `update_rules`, for handover to a successor process."""
        if self._version is None:
            return ()
        is_up_to_date = False  # so that this copy never replaces newer rules that the successor already has
        packed_rules = tuple(map(trim_default_fields, self._dispatchers))
        return self._version, is_up_to_date, packed_rules

    def _build_dispatcher(self, rule: Rule) -> RuleDispatcher:
        pools = [self._pools[backend_route_key(target.service, target.port)] for target in rule.all_backends]
        return RuleDispatcher(
            rule, pools, self._internal_networks, self._budgets.setdefault(rule.stack, StackBudgets())
        )

    def update_routes(self, routes: RoutesByPort) -> None:
        """Update the backend pools from the routing table, ignoring unrelated routes."""
        previous_routes, self._routes = self._routes, routes
        for published, pool in self._pools.items():
            # An unchanged route is still the same object.
            if (route := routes.get(published, NO_ROUTE)) is not previous_routes.get(published):
                pool.update(route)

    def _port_factories(self) -> dict[PublishedAddress, Callable[[], TcpPort]]:
        """Return a factory for each enabled port of the ingress, HTTP and HTTPS."""
        http = self._setup.http_port
        https = self._setup.https_port
        factories: dict[PublishedAddress, Callable[[], TcpPort]] = {}
        if http:
            factories[PublishedAddress("", http)] = lambda: self._create_port(None)
        if https:
            factories[PublishedAddress("", https)] = lambda: self._create_port(self.certificates.context)
        return factories

    def _create_port(self, tls: ssl.SSLContext | None) -> IngressPort:
        return IngressPort(
            self.account, self._proxy.memory, self._proxy.counters, self._context, self._passthrough, tls
        )

    # Request handling

    def _match_rule(self, request: RequestHead, client: ClientInfo) -> RuleDispatcher:
        """Return the ingress rule that matches a request.

        Raises `IngressGeneratedResponse` for an ACME challenge or a redirect to HTTPS, and if no rule clearly matches.
        """
        if (challenge_response := self.certificates.challenges.http01_response(request.path, request.host)) is not None:
            raise IngressGeneratedResponse(200, "", body=challenge_response)

        if AMBIGUOUS_PATH.search(request.path) is None:
            dispatcher = self._index.find(request.host, request.path)
        else:
            dispatcher = self._match_ambiguous_path(request)
        if dispatcher is None:
            raise IngressGeneratedResponse(404, "no route matches this host and path")

        if dispatcher.rule.is_string_prefix and dispatcher.rule.strips_path and dispatcher.rule.path != "/":
            # Once the prefix `/api` is stripped, `/apiadmin` is the same request as `/api/admin`. It must not bypass
            # a more restrictive rule for that path.
            prefix = dispatcher.rule.path.rstrip("/").encode()
            segmented_path = normalize_path(prefix + strip_path_prefix(request.path, prefix))
            segmented_match = self._index.find(request.host, segmented_path)
            if (
                segmented_match is not None
                and segmented_match is not dispatcher
                and segmented_match.rule.restricts_access
            ):
                raise IngressGeneratedResponse(400, AMBIGUOUS_ROUTE)

        if not client.is_secure and self._setup.https_port and self._should_redirect_to_https(dispatcher.rule, request):
            raise redirect_to_https(request, self._setup.https_port)
        return dispatcher

    def _match_ambiguous_path(self, request: RequestHead) -> RuleDispatcher | None:
        """Return the rule for a path that services read in different ways. Raises `IngressGeneratedResponse`.

        The request's needless escapes are decoded if the choice of the rule depends on them.
        """
        catch_all = self._index.find_catch_all(request.host)
        if catch_all is not None and not catch_all.rule.inspects_path:
            check_path(request.path)
            return catch_all

        dispatcher = self._index.find(request.host, normalize_path(request.path))
        if dispatcher is None:
            return None

        # Rules are matched against the normalized path, but a service may normalize less. For such a service,
        # `/;x/public` is not `/public`, so the request must not bypass the rule for any other reading.
        decoded_path = decode_unreserved(request.path)
        for reading in list_partial_readings(decoded_path):
            other_match = self._index.find(request.host, decode_path(reading))
            if other_match is None:
                # Only normalization made the path match. An exact or string-prefix rule does not allow that.
                is_ambiguous = dispatcher.rule.is_exact or dispatcher.rule.is_string_prefix
            else:
                is_ambiguous = other_match is not dispatcher and other_match.rule.restricts_access
            if is_ambiguous:
                raise IngressGeneratedResponse(400, AMBIGUOUS_ROUTE)

        # For a service that routes without decoding, such as Express, `/%70ublic` is not `/public` either.
        if decoded_path != request.path:
            for reading in list_partial_readings(protect_needless_escapes(request.path)):
                if self._index.find(request.host, decode_path(reading)) is not dispatcher:
                    request.path = decoded_path
                    break
        return dispatcher

    def _should_redirect_to_https(self, rule: Rule, request: RequestHead) -> bool:
        return rule.requires_https or (rule.plain == "auto" and self.certificates.is_trusted(request.host.decode()))

    def _record_request(self, exchange: HttpExchange) -> None:
        """Record a finished request in the metrics, the outcomes, the sample, a mirror and the access log."""
        if exchange.rule is not None:
            problem = exchange.reply.reason if isinstance(exchange.reply, UnverifiedBackend) else ""
            exchange.rule.metrics.count(exchange.status, exchange.took_s, problem)
            self.canaries.count(exchange.task, exchange.status, exchange.took_s)
            request = exchange.request
            # The ingress's own redirects and refusals say nothing about the service.
            if exchange.reply is None or exchange.status >= 500:
                took_s = exchange.took_s if 0 <= request.body_bytes <= TIMED_BODY_BYTES_MAX else 0.0
                exchange.rule.outcomes.count(
                    request.method, exchange.path, exchange.status, took_s, exchange.client.address
                )
            if exchange.copy is not None:
                _complete_copy(exchange, exchange.copy)
            is_successful = 200 <= exchange.status < 300 or exchange.status == 304
            is_plain_get = request.method == b"GET" and not request.upgrade
            if is_successful and is_plain_get and request.host and exchange.took_s < RESPONSE_S_MAX:
                client = exchange.client
                exchange.rule.sample.record(
                    request.host, client.port, client.is_secure, exchange.path, exchange.started_at
                )
        if self.access_log is not None and self.access_log.should_log():
            log_request(exchange)

    def list_sampled_urls(self, stack: str, stack_created: int) -> list[str]:
        """Return URLs that a stack's routes have recently served."""
        samples = []
        for rule, dispatcher in self._dispatchers.items():
            if rule.stack == stack and rule.stack_created == stack_created:
                samples.append(dispatcher.active.sample.list_urls(time.monotonic()))
        return merge_samples(samples)

    def collect_mirrored(self, stack: str, stack_created: int) -> list[MirroredRequest]:
        """Return the copies of a stack's requests since the last call, and go on copying for a while."""
        if (stack, stack_created) not in self._mirrors:
            self._mirrors[stack, stack_created] = Mirror()
            self._assign_mirrors()
        return self._mirrors[stack, stack_created].collect(time.monotonic())

    def _assign_mirrors(self) -> None:
        for rule, dispatcher in self._dispatchers.items():
            # A trial speaks only plain HTTP/1.1 to its clones.
            is_plain = not rule.is_http2 and rule.tls is None
            dispatcher.active.mirror = self._mirrors.get((rule.stack, rule.stack_created)) if is_plain else None

    # Periodic work

    def collect_outcomes(self) -> list[ShapeOutcomes]:
        """Return the outcomes of the requests since the last call."""
        outcomes: list[ShapeOutcomes] = []
        for rule, dispatcher in self._dispatchers.items():
            if rule.service:
                outcomes += dispatcher.active.outcomes.collect(rule.service)
        return outcomes

    def collect_metrics(self) -> list[RouteMetrics]:
        """Return the metrics of all routes that have served requests."""
        return [
            RouteMetrics(rule.host, rule.shown_path, rule.service, *dispatcher.active.metrics.snapshot)
            for rule, dispatcher in self._dispatchers.items()
            if dispatcher.active.metrics.seconds > 0  # the total latency, which is 0 until the first request
        ]

    def tick(self) -> None:
        """Close expired idle connections and mirrors, and look for a missing library. Call about once a second."""
        for stack in [stack for stack, mirror in self._mirrors.items() if mirror.expires_at < time.monotonic()]:
            del self._mirrors[stack]
            self._assign_mirrors()
        if self.http2_problem:
            self._check_http2_library()
        now = asyncio.get_running_loop().time()
        for pool in self._pools.values():
            pool.tick(now)

    def _check_http2_library(self) -> None:
        """Try to load libnghttp2, and offer HTTP/2 to clients only if that succeeds."""
        try:
            load_library()
        except LibraryUnavailable as error:
            self._context.http2_problem = f"{error}: run 'apt-get install {PACKAGE_NAME}'"
        else:
            self._context.http2_problem = ""
        self.certificates.set_protocols(["http/1.1"] if self.http2_problem else PROTOCOLS)

    def busy_scale_to_zero_services(self) -> set[ServiceId]:
        """Return the scale-to-zero services that have requests in flight."""
        return {pool.route.service for pool in self._pools.values() if pool.route.scales_to_zero and pool.is_active}

    async def close(self) -> None:
        """Reset all in-flight requests. The proxy closes the listening ports."""
        await self.scope.close()
        for connection in list(self.upstreams):
            connection.reset()


def _complete_copy(exchange: HttpExchange, copy: RequestCopy) -> None:
    """Hand the copy of a finished request to its mirror."""
    assert exchange.rule is not None and exchange.rule.rule.backend is not None, "it was forwarded"
    backend = exchange.rule.rule.backend
    request = exchange.request
    mirrored = MirroredRequest(
        service=backend.service.partition(".")[2],
        port=backend.port,
        age_s=0.0,
        was_accepted=exchange.status < 400,
        label=f"{request.method.decode()} {exchange.rule.outcomes.find_shape(exchange.path).decode()}",
        method=request.method,
        authority=request.authority,
        target=request.path + request.query,
        fields=tuple(copy.fields),
        body=bytes(copy.body),
        set_cookies=copy.set_cookies,
    )
    copy.mirror.add(mirrored, exchange.started_at)


def _identify_route(rule: Rule) -> tuple[object, ...]:
    return rule.stack, rule.stack_created, rule.host, rule.path, rule.is_exact


def decode_rule(fields: tuple[Any, ...]) -> Rule:
    """Decode an ingress rule from its wire format."""
    rule = Rule(*fields)
    backend = None if rule.backend is None else Backend(*rule.backend)
    auth_services = tuple(AuthService(*packed) for packed in rule.auth_services)
    rate = None if rule.rate is None else RateLimit(*rule.rate)
    tls = None if rule.tls is None else TaskTls(*rule.tls)
    return rule._replace(backend=backend, auth_services=auth_services, rate=rate, tls=tls)
