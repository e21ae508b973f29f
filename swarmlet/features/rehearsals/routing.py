"""Route and edit a replayed request with the ingress's own code, under the rules that a release would have.

The replay stands for a client that the ingress admits, so it skips address lists, rate limits and the ingress's logins.
"""

from collections.abc import Mapping
from typing import NamedTuple

from yarl import URL

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport.proxy_protocol import encode_proxy_header
from swarmlet.dataplane.ingress.active_rule import ActiveRule
from swarmlet.dataplane.ingress.cpu_budget import StackBudgets
from swarmlet.dataplane.ingress.forwarding import ClientInfo, resolve_forwarding
from swarmlet.dataplane.ingress.heads import Fields, RequestHead
from swarmlet.dataplane.ingress.matching import RuleIndex
from swarmlet.dataplane.ingress.policies import redirect_to_https
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.requests import HTTP_1_1, build_request_head
from swarmlet.dataplane.ingress.rules import ANY_HOST, Rule
from swarmlet.dataplane.ingress.targets import normalize_path
from swarmlet.features.rehearsals.core.responses import Failure, Omission, PortTarget, Response
from swarmlet.features.rehearsals.task_http import encode_request
from swarmlet.model.ids import Address, StackName, service_id
from swarmlet.model.service.ingress import SharedMiddleware
from swarmlet.model.spec import ServiceSpec
from swarmlet.network.routing.ingress_routes import apply_shared_middlewares, build_ingress_rules
from swarmlet.workloads.encryption.templates import decrypt_spec

CLIENT_ADDRESS = "192.0.2.1"
"""Reserved for documentation (RFC 5737), so no application trusts it."""
RESPONSE_TIMEOUT_S = 30.0
PORT_TIMEOUT_S = 10.0
"""Shorter, because a port with another protocol may stay silent in every replay."""


class Delivery(NamedTuple):
    """A request as a task receives it."""

    service: str
    port: int
    data: bytes
    timeout_s: float
    is_guarded: bool = False


class ReleaseRouter:
    """The ingress rules and published ports that the cluster would have with a release of a stack."""

    def __init__(self, agent: AgentContext, stack: StackName, specs: Mapping[str, ServiceSpec]) -> None:
        snapshot = agent.take_snapshot()
        self._stack = stack
        self._specs = specs
        self._https_port = snapshot.https_port

        # Other stacks may define middlewares, and serve paths of the same hosts.
        shared: dict[str, SharedMiddleware] = {}
        foreign_rules: list[Rule] = []
        for id_, stored in snapshot.state.services.items():
            if stored.value.stack != stack:
                foreign_rules += build_ingress_rules(id_, stored.value.spec)
                if stored.value.spec.middlewares:
                    shared.update(decrypt_spec(snapshot.state, agent.vault, id_, stored.value.spec).middlewares)
        own_rules: list[Rule] = []
        for name, spec in specs.items():
            own_rules += build_ingress_rules(service_id(stack, name), spec)
            shared.update(spec.middlewares)

        self.rules: list[Rule] = []
        for rule in own_rules:
            merged_rule = apply_shared_middlewares(rule, shared)
            self.rules.append(merged_rule._replace(allow_from=(), is_internal=False, rate=None))
        self._index = RuleIndex(map(_IndexedRule, [*self.rules, *foreign_rules]))
        self._budgets = StackBudgets()

    def find_rule(self, url: URL) -> Rule | None:
        """Return the rule of any stack that serves a URL."""
        try:
            head = _build_head(url, [])
            entry = self._index.find(head.host, normalize_path(head.path))
        except IngressGeneratedResponse:
            return None
        return entry.rule if entry else None

    def is_within_stack(self, url: URL, referrer: URL) -> bool:
        """Return whether a link from one of the stack's pages leads to the stack again."""
        is_same_host = url.raw_host == referrer.raw_host
        rule = self.find_rule(url)
        if rule is None:
            return is_same_host
        # A rule for any host also matches the names of other sites.
        return rule.stack == self._stack and (is_same_host or rule.host != ANY_HOST)

    def route(self, url: URL, port: PortTarget | None, fields: Fields) -> Delivery | Response:
        """Return the request for a task, or the result if none gets it. Raises `IngressGeneratedResponse`."""
        head = _build_head(url, fields)
        client = ClientInfo(CLIENT_ADDRESS, url.scheme == "https", url.port or 0)
        if port is not None:
            return self._route_port(port, head, client)
        rule = self.find_rule(url)
        if rule is None or rule.stack != self._stack:
            return Response(404)
        if rule.is_passthrough or rule.is_http2 or rule.tls is not None:
            return Response(Omission.PROTOCOL)
        if rule.requires_https and self._https_port and not client.is_secure:
            raise redirect_to_https(head, self._https_port)

        active = ActiveRule(rule, (), self._budgets)
        active.policies.enforce(client, head, now=0.0)
        # The service relies on headers that name a user, which the replay cannot supply.
        if any(auth.response_headers for auth in rule.auth_services):
            return Response(401)
        active.edit_request(head, resolve_forwarding(client, head.authority, {}, ()), [])
        service = rule.service.partition(".")[2]
        assert rule.backend is not None, "a rule without a backend has responded above"
        target = rule.backend.port
        data = self._encode(service, target, head, client)
        return Delivery(service, target, data, RESPONSE_TIMEOUT_S, is_guarded=bool(rule.users or rule.auth_services))

    def _route_port(self, wanted: PortTarget, head: RequestHead, client: ClientInfo) -> Delivery | Response:
        for port in list_ports(self._specs):
            if port.published and wanted.published:
                is_match = port.published == wanted.published
            else:
                is_match = (port.service, port.target) == (wanted.service, wanted.target)
            if is_match:
                data = self._encode(port.service, port.target, head, client)
                return Delivery(port.service, port.target, data, PORT_TIMEOUT_S)
        return Response(Failure.UNPUBLISHED)

    def _encode(self, service: str, port: int, head: RequestHead, client: ClientInfo) -> bytes:
        proxy_header = b""
        if port in self._specs[service].template.proxy_protocol:
            proxy_header = encode_proxy_header(Address(client.address, 0), Address("0.0.0.0", client.port))
        return proxy_header + encode_request(head)


class _IndexedRule(NamedTuple):
    rule: Rule


def list_ports(specs: Mapping[str, ServiceSpec]) -> list[PortTarget]:
    """Return the published TCP ports of a release."""
    ports = []
    for name, spec in specs.items():
        ports += [
            PortTarget(name, port.target, port.published) for port in spec.template.ports if port.protocol == "tcp"
        ]
    return ports


def _build_head(url: URL, fields: Fields) -> RequestHead:
    authority = url.host_port_subcomponent or ""
    return build_request_head(b"GET", HTTP_1_1, url.raw_path_qs.encode(), fields, {b"host": authority.encode()})
