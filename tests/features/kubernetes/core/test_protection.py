"""An export keeps access control and hardening, or omits whatever would lose them."""

from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from swarmlet.features.kubernetes.core import KubernetesExport, export_to_kubernetes
from swarmlet.features.kubernetes.core.facts import ClusterFacts
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.service.container import DEFAULT_CAPABILITIES
from swarmlet.model.service.ingress import ForwardAuth, HttpPolicy, HttpRoute, SharedMiddleware
from swarmlet.model.spec import ServiceSpec, StackSpec, TaskTemplate
from tests.features.kubernetes.core.kubernetes_builders import (
    container,
    export_web,
    exported,
    kinds,
    notes_of,
    only_manifest,
    pod,
)

NETWORKS = """
services:
  web: {image: x, networks: [front], ports: ["8080:80", "127.0.0.1:81:81"], extra_hosts: ["m:169.254.169.254"]}
  app: {image: x, networks: [front, back]}
  batch: {image: x, networks: [back]}
  db:
    image: x
    networks: [back]
    ports: ["5432:5432", "9100:9100"]
    x-swarmlet: {allow_from: [app, {addresses: 192.0.2.0/24, ports: [9100]}]}
  closed: {image: x, networks: [front], x-swarmlet: {allow_from: [other.reports]}}
  alone: {image: x, network_mode: none}
networks: {front: {}, back: {internal: true}}
"""


def can_connect(found: KubernetesExport, source: str, target: str, port: int) -> bool:
    """Evaluate the NetworkPolicies between pods of the stack and external IP addresses, as Kubernetes specifies."""

    def matches(peer: dict[str, Any], other: str) -> bool:
        if block := peer.get("ipBlock"):
            ranges = (block["cidr"], *block.get("except", ())) if "." in other else ()
            return [cidr for cidr in ranges if ip_address(other) in ip_network(cidr)] == [block["cidr"]]
        expressions = peer.get("podSelector", {}).get("matchExpressions", ())
        return "." not in other and all(other in expression["values"] for expression in expressions)

    def allows(name: str, direction: str, side: str, other: str) -> bool:
        return "." in name or any(
            (not rule.get("ports") or {"port": port, "protocol": "TCP"} in rule["ports"])
            and (not rule.get(side) or any(matches(peer, other) for peer in rule[side]))
            for rule in only_manifest(found, "NetworkPolicy", name)["spec"].get(direction, ())
        )

    return allows(source, "egress", "to", target) and allows(target, "ingress", "from", source)


def test_policies_follow_networks_and_allow_from() -> None:
    found = exported(NETWORKS)
    allowed = [
        *(("web", "app", 1), ("batch", "app", 1), ("app", "db", 5432), ("192.0.2.1", "db", 9100)),
        *(("8.8.8.8", "web", 80), ("app", "8.8.8.8", 443), ("web", "169.254.169.254", 80)),
    ]
    refused = [
        *(("web", "batch", 1), ("web", "db", 5432), ("batch", "db", 5432), ("192.0.2.1", "db", 5432)),
        *(("8.8.8.8", "db", 9100), ("8.8.8.8", "web", 81), ("db", "8.8.8.8", 53), ("app", "169.254.169.254", 80)),
        *(("web", "closed", 1), ("alone", "web", 80), ("web", "alone", 1)),
    ]

    assert [case for case in allowed + refused if can_connect(found, *case)] == allowed


def test_policies_of_a_file_without_networks_block_nothing_that_worked() -> None:
    """kompose#1616."""
    found = export_web("ports: ['81:81']\nx-swarmlet: {ingress: {port: 80}}", others={"db": "x"})

    for case in (
        ("web", "db", 1),
        ("db", "web", 1),
        ("db", "8.8.8.8", 1),
        ("8.8.8.8", "web", 80),
        ("8.8.8.8", "web", 81),
    ):
        assert can_connect(found, *case)


def test_a_guarded_port_is_published_only_to_its_ranges() -> None:
    service = only_manifest(exported(NETWORKS), "Service", "db-published")["spec"]

    assert [port["port"] for port in service["ports"]] == [9100]
    assert service["loadBalancerSourceRanges"] == ["192.0.2.0/24"]


def test_hosts_get_tls() -> None:
    keys = "x-swarmlet: {ingress: shop.example.org}"
    found = export_web(keys, certificate_issuer="acme", ingress_class="nginx")

    ingress = only_manifest(found, "Ingress")
    assert (ingress["spec"]["tls"][0]["hosts"], ingress["spec"]["ingressClassName"]) == (["shop.example.org"], "nginx")
    assert ingress["metadata"]["annotations"] == {"cert-manager.io/cluster-issuer": "acme"}
    assert notes_of(found, "breaks") == ""
    assert "has no certificate" in notes_of(export_web(keys), "breaks")


def a_service(**fields: Any) -> ServiceSpec:
    return ServiceSpec(name="web", template=TaskTemplate(image="x"), **fields)


def list_routes(spec: ServiceSpec, *others: ServiceSpec, **options: Any) -> set[str]:
    facts = ClusterFacts(other_services={f"other.{other.name}": other for other in others})
    found = export_to_kubernetes(StackSpec(name="shop", services={"web": spec}), ExportOptions(**options), facts)
    rules = only_manifest(found, "Ingress")["spec"]["rules"] if "Ingress" in kinds(found) else []
    return {rule.get("host", "") + path["path"] for rule in rules for path in rule["http"]["paths"]}


@pytest.mark.parametrize(
    "guard",
    [
        {"is_internal": True},
        {"allow_from": ["192.0.2.0/24"]},
        {"users": {"me": "hash"}},
        {"forward_auth": [ForwardAuth(service="auth.auth", port=80)]},
        {"rate": {"requests_per_s": 1, "burst": 1}},
        {"body_bytes_max": 1},
        {"request_headers": {"X-User": ""}},
    ],
)
def test_a_protected_route_is_exported_only_on_request(guard: dict[str, Any]) -> None:
    def routed(**policy: Any) -> ServiceSpec:
        return a_service(ingress=[HttpRoute(port=80, policy=HttpPolicy(**policy))])

    named = a_service(middlewares={"m": SharedMiddleware(**guard)})
    default = a_service(middlewares={"m": SharedMiddleware(**guard, is_default=True)})
    guarded = routed().model_copy(update={"allow_from": ()})

    assert list_routes(routed(), named) == {"/"}
    for specs in (
        [routed(**guard)],
        [routed(middlewares=["m"]), named],
        [routed(middlewares=["m"])],
        [routed(), default],
        [guarded],
    ):
        assert list_routes(*specs) == set()
        assert list_routes(*specs, allow_unprotected=True) == {"/"}


def test_a_route_with_a_rewrite_is_exported_only_on_request() -> None:
    policy = HttpPolicy(rewrites=[{"pattern": "^", "replacement": "/public"}])
    spec = a_service(ingress=[HttpRoute(port=80, policy=policy)])

    assert list_routes(spec) == set()
    assert list_routes(spec, allow_unprotected=True) == {"/"}


@pytest.mark.parametrize("policy", [HttpPolicy(is_denied=True), HttpPolicy(is_internal=True)])
def test_no_wider_route_takes_the_requests_of_an_omitted_one(policy: HttpPolicy) -> None:
    wider, unrelated = {"a.x.org/", "*.x.org/admin/users", "/"}, {"a.x.org/shop", "a.x.org/admin/login", "b.x.org/"}
    places = (place.partition("/") for place in wider | unrelated)
    routes = [HttpRoute(host=host, path=f"/{path}", port=80, policy=HttpPolicy()) for host, _, path in places]
    guarded = HttpRoute(host="a.x.org", path="/admin", port=80, policy=policy)

    assert list_routes(a_service(ingress=[*routes, guarded])) == unrelated
    assert list_routes(a_service(ingress=routes), a_service(ingress=[guarded])) == unrelated


def test_the_default_hardening_is_written_out() -> None:
    found = export_web("")

    assert pod(found)["automountServiceAccountToken"] is False
    assert container(found)["securityContext"] == {
        "allowPrivilegeEscalation": True,
        "capabilities": {"add": sorted(DEFAULT_CAPABILITIES), "drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    assert container(export_web("cap_drop: [ALL]"))["securityContext"]["allowPrivilegeEscalation"] is False


@pytest.mark.parametrize("keys", ["user: app", "user: '7:staff'", "security_opt: [mask=/etc/key]"])
def test_a_workload_that_would_escape_a_restriction_is_exported_only_on_request(keys: str) -> None:
    omitted, requested = export_web(keys), export_web(keys, allow_unprotected=True)

    assert "Deployment" not in kinds(omitted) and "its workload is omitted" in notes_of(omitted, "breaks")
    assert "Deployment" in kinds(requested) and "its workload" in notes_of(requested, "opens")
