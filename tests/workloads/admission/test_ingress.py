"""Ingress admission: each host and path belongs to one service, and ingress reserves the HTTP ports."""

from typing import Any

import pytest

from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, SharedMiddleware
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import StackSpec
from swarmlet.workloads.admission import AdmissionContext
from swarmlet.workloads.admission.tenancy import check_tenant_isolation
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack, a_template, assert_refused

GOES_BACK = RolloutPolicy(update=UpdatePolicy(failure_action=FailureAction.ROLLBACK), deadline_s=30.0)


def answering(
    host: str, *, name: str = "web", ports: tuple[int, ...] = (), version: str = "1", **route: Any
) -> StackSpec:
    template = a_template(version, ports=ports).model_copy(update={"ingress_ports": (8080,)})
    found = HttpRoute(**{"host": host, "port": 8080, "policy": HttpPolicy(), **route})
    service = a_service(template=template, rollout=GOES_BACK)
    return a_stack(service.model_copy(update={"ingress": (found,)}), name=name)


def publishing(port: int, name: str = "proxy") -> StackSpec:
    return a_stack(a_service(template=a_template(ports=[port])), name=name)


def a_cluster(*specs: StackSpec) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    for spec in specs:
        cluster.deploy(spec)
        cluster.settle()
    return cluster


def test_host_and_path_belong_to_one_service() -> None:
    cluster = a_cluster(answering("a.example.org"))

    with assert_refused(
        "route-conflict", match=r"'shop.app' cannot serve a.example.org/: 'web.app' already serves it; write"
    ):
        stacks.build_deploy(cluster.state, answering("a.example.org", name="shop"), 0.0)
    for other in (
        answering("b.example.org", name="shop"),
        answering("a.example.org", name="shop", path="/api"),
        answering("a.example.org", name="shop", policy=HttpPolicy(is_exact=True)),
        answering("a.example.org", name="shop", policy=None),
        answering("a.example.org", version="2"),
    ):
        assert stacks.build_deploy(cluster.state, other, 0.0).operations


def test_previous_host_stays_reserved_for_rollback_until_the_rollout_ends() -> None:
    cluster = a_cluster(answering("a.example.org"))
    cluster.bad_images.add("web:2")
    cluster.deploy(answering("b.example.org", version="2"))
    cluster.reconcile()

    with assert_refused("route-conflict", match=r"'web.app' keeps it until its rollout is done"):
        stacks.build_deploy(cluster.state, answering("a.example.org", name="shop"), cluster.now)
    cluster.settle()
    cluster.now += 60
    cluster.settle()

    assert [route.host for route in cluster.state.services["web.app"].value.spec.ingress] == ["a.example.org"]  # type: ignore[index]


def test_only_one_of_two_concurrent_claims_for_a_host_commits() -> None:
    cluster = a_cluster(answering("x.example.org"), answering("y.example.org", name="shop"))
    state = cluster.state
    first = stacks.build_deploy(state, answering("a.example.org"), 0.0)
    second = stacks.build_deploy(state, answering("a.example.org", name="shop"), 0.0)

    assert [cluster.commit(route) for route in (first, second)] == [True, False]


@pytest.mark.parametrize("port", [80, 443])
def test_http_ports_are_either_published_or_used_for_ingress(port: int) -> None:
    with assert_refused(
        "port-taken",
        match=rf"'web.app' cannot use ingress, which needs port {port} on the nodes: it is published by 'proxy.app' "
        r"already; give that service 'x-swarmlet: \{ingress: HOST\}' instead of the port",
    ):
        stacks.build_deploy(a_cluster(publishing(port)).state, answering("a.example.org"), 0.0)
    with assert_refused(
        "port-taken", match=rf"cannot use port {port}: nodes serve ingress on that port, which 'web.app'"
    ):
        stacks.build_deploy(a_cluster(answering("a.example.org")).state, publishing(port), 0.0)
    with assert_refused("port-taken", match="it publishes that port itself; remove it from its 'ports'"):
        stacks.build_deploy(a_cluster().state, answering("a.example.org", ports=(port,)), 0.0)


def test_host_network_service_cannot_listen_on_an_ingress_port() -> None:
    options = ContainerOptions(network=NetworkMode.HOST)
    template = a_template().model_copy(update={"ingress_ports": (80,), "options": options})
    route = HttpRoute(host="a.example.org", port=80, policy=HttpPolicy())
    spec = a_service(template=template).model_copy(update={"ingress": (route,)})

    with assert_refused("port-taken", match="it publishes that port itself"):
        stacks.build_deploy(a_cluster().state, a_stack(spec), 0.0)


def test_ingress_http_ports_are_configurable() -> None:
    nodes = AdmissionContext(http_ports=(8080,))

    assert stacks.build_deploy(a_cluster(publishing(80)).state, answering("a.example.org"), 0.0, nodes).operations
    with assert_refused("port-taken"):
        stacks.build_deploy(a_cluster(publishing(8080)).state, answering("a.example.org"), 0.0, nodes)


def test_legacy_route_without_a_policy_reserves_no_port() -> None:
    cluster = a_cluster(publishing(80), answering("a.example.org", policy=None))

    assert stacks.build_deploy(cluster.state, publishing(443, name="other"), 0.0).operations


def defining(name: str, **settings: Any) -> StackSpec:
    return a_stack(a_service().model_copy(update={"middlewares": {"sso": SharedMiddleware(**settings)}}), name=name)


def test_middleware_name_belongs_to_one_service() -> None:
    cluster = a_cluster(defining("auth"))

    assert stacks.build_deploy(cluster.state, defining("auth", is_denied=True), 0.0).operations
    with assert_refused("route-conflict", match="cannot define the middleware 'sso': 'auth.app' already does"):
        stacks.build_deploy(cluster.state, defining("shop"), 0.0)


@pytest.mark.parametrize("existing", [(), (defining("shop"),)])
def test_tenant_cannot_define_or_change_a_shared_middleware(existing: tuple[StackSpec, ...]) -> None:
    state = a_cluster(*existing).state
    tenant = Principal(
        name="ci", grants=(AccessGrant(role=AccessRole.DEPLOYER, stacks=("shop",)),), find_withheld=withhold_no_stack
    )

    with assert_refused("other-stack", match="may not use the shared middleware 'sso'"):
        check_tenant_isolation(state, tenant, stacks.build_deploy(state, defining("shop", is_default=True), 0.0))
