"""No deploy, rollback or removal opens a route unasked through something that it lacks. The agent is real."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from aiohttp.test_utils import TestClient

from swarmlet.api.agent_context import AgentContext
from swarmlet.model.ids import ServiceId
from tests.api.api_builders import a_single_node_agent, an_api

LOGIN = {"basic_auth": {"ann": "$$2y$$05$$" + "a" * 53}}
OFFICE = {"allow_from": ["192.0.2.0/24"]}


class Cluster:
    def __init__(self, agent: AgentContext, api: TestClient[Any, Any]) -> None:
        self.api, self.state = api, agent.consensus.replica.state

    async def deploy(self, stack: str, *accepted: str, **services: dict[str, Any]) -> list[str]:
        """Deploy some services, and return the ids of the risks that hold the deployment."""
        compose = json.dumps({"services": {name: {"image": "web:1"} | keys for name, keys in services.items()}})
        response = await self.api.put(f"/v1/stacks/{stack}", json={"compose": compose, "accepted_risks": accepted})
        reply = await response.json()
        assert response.ok, reply
        open_ids = [risk["id"] for risk in reply["risks"] if not risk["approved_by"]]
        assert (reply["status"] == "held") == bool(open_ids)
        return open_ids

    async def count_routes(self) -> int:
        return len((await (await self.api.get("/v1/ingress")).json())["routes"])


@pytest_asyncio.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        yield Cluster(agent, api)


def labelled(*hosts: str, extra: tuple[str, ...] = ()) -> dict[str, Any]:
    rules = [f"traefik.http.routers.{host}.rule=Host(`{host}.example.org`)" for host in hosts]
    return {"expose": [80], "labels": ["traefik.enable=true", *rules, *extra]}


def routed(**route: Any) -> dict[str, Any]:
    return {"x-swarmlet": {"ingress": {"host": "wiki.example.org", **route}}}


def defining(name: str = "sso", **middleware: Any) -> dict[str, Any]:
    return {"x-swarmlet": {"middlewares": {name: {"default": True, **middleware}}}}


async def test_only_the_first_routes_of_a_service_from_labels_are_held(cluster: Cluster) -> None:
    assert await cluster.deploy("shop", web=labelled("a")) == ["opens-access:shop"]
    assert await cluster.count_routes() == 0

    assert await cluster.deploy("shop", "opens-access:shop", web=labelled("a")) == []
    assert await cluster.deploy("shop", web=labelled("a", "b") | {"image": "web:2"}) == []
    assert await cluster.count_routes() == 2
    assert await cluster.deploy("shop", web=labelled("a", "b"), admin=labelled("c")) == ["opens-access:shop"]


async def test_open_route_that_replaces_labels_with_a_middleware_is_held(cluster: Cluster) -> None:
    labels = labelled("wiki", extra=("traefik.http.routers.wiki.middlewares=sso@file",))

    assert await cluster.deploy("wiki", web=labels | routed()) == ["opens-access:wiki"]
    assert await cluster.deploy("wiki", web=labels | routed(**LOGIN)) == []


@pytest.mark.parametrize("restriction", [LOGIN, OFFICE])
async def test_route_does_not_become_public_unasked(cluster: Cluster, restriction: Any) -> None:
    """Its restriction may be in an override file that the deploy has forgotten."""
    assert await cluster.deploy("wiki", web=routed(**restriction)) == []

    assert await cluster.deploy("wiki", web=routed()) == ["opens-access:wiki.web"]
    assert await cluster.deploy("wiki", web=routed(**LOGIN)) == []
    assert await cluster.deploy("wiki", web=routed(**OFFICE)) == []
    assert await cluster.deploy("wiki", web={}) == []


async def test_protected_path_does_not_fall_to_an_open_route(cluster: Cluster) -> None:
    site = {"host": "wiki.example.org"}
    admin = site | {"path": "/admin"} | LOGIN
    assert await cluster.deploy("wiki", web={"x-swarmlet": {"ingress": [site, admin]}}) == []

    assert await cluster.deploy("wiki", web={"x-swarmlet": {"ingress": [site]}}) == ["opens-access:wiki.web"]
    assert await cluster.deploy("wiki", web={"x-swarmlet": {"ingress": [site | {"path": "/ad"}]}}) == []


async def test_rest_of_a_protected_string_prefix_does_not_fall_to_an_open_route(cluster: Cluster) -> None:
    """Traefik's prefix `/admin` also covers `/admin.php`, and a route's own does not."""
    rules = (
        "traefik.http.routers.admin.rule=Host(`wiki.example.org`) && PathPrefix(`/admin`)",
        "traefik.http.routers.admin.middlewares=office",
        "traefik.http.middlewares.office.ipallowlist.sourcerange=192.0.2.0/24",
    )
    assert await cluster.deploy("wiki", "opens-access:wiki", web=labelled("wiki", extra=rules)) == []

    site = {"host": "wiki.example.org"}
    routes = [site, site | {"path": "/admin"} | OFFICE]
    assert await cluster.deploy("wiki", web={"x-swarmlet": {"ingress": routes}}) == ["opens-access:wiki.web"]


PUBLISHED = {"ports": ["15232:5232"]}


@pytest.mark.parametrize("restriction", [LOGIN, OFFICE, {"internal": True}])
async def test_port_that_bypasses_a_restricted_route_is_held_once(cluster: Cluster, restriction: Any) -> None:
    guarded = routed(port=5232, **restriction)
    assert await cluster.deploy("cal", web=guarded | PUBLISHED) == ["opens-access:cal.web"]
    assert await cluster.deploy("cal", web=guarded) == []
    assert await cluster.deploy("cal", web=guarded | {"ports": ["0.0.0.0:15232:5232"]}) == ["opens-access:cal.web"]

    assert await cluster.deploy("cal", "opens-access:cal.web", web=guarded | PUBLISHED) == []
    assert await cluster.deploy("cal", web=guarded | PUBLISHED) == []
    assert await cluster.deploy("cal", web=guarded | {"ports": ["15233:5232"], "image": "web:2"}) == []


async def test_restricted_or_unrelated_port_bypasses_nothing(cluster: Cluster) -> None:
    guarded = routed(port=5232, **LOGIN)
    for port in ("127.0.0.1:15232:5232", "[::1]:15232:5232", "10.1.2.3:15232:5232", "15232:5232/udp", "15232:22"):
        assert await cluster.deploy("cal", web=guarded | {"ports": [port]}) == []

    assert await cluster.deploy("cal", web=PUBLISHED | {"x-swarmlet": guarded["x-swarmlet"] | OFFICE}) == []
    assert await cluster.deploy("cal", web=PUBLISHED | guarded) == ["opens-access:cal.web"]


async def test_port_of_a_shared_network_bypasses_a_restricted_route(cluster: Cluster) -> None:
    guarded = routed(port=5232, **LOGIN)
    member = guarded | {"network_mode": "service:vpn"}
    assert await cluster.deploy("cal", vpn=PUBLISHED, web=member) == ["opens-access:cal.web"]

    await cluster.api.patch("/v1/policies/_cluster", json={"level": "privileged"})
    assert await cluster.deploy("cal", web=guarded | {"network_mode": "host"}) == ["opens-access:cal.web"]


async def test_port_does_not_bypass_a_shared_middleware_unasked(cluster: Cluster) -> None:
    assert await cluster.deploy("cal", web=routed(port=5232) | PUBLISHED) == []
    assert await cluster.deploy("auth", auth=defining(**LOGIN)) == ["opens-access:cal.web"]

    assert await cluster.deploy("auth", auth=defining(default=False, **LOGIN)) == []
    assert await cluster.deploy("cal", web=routed(port=5232, middlewares=["sso"]) | PUBLISHED) == [
        "opens-access:cal.web"
    ]


async def test_rollback_to_a_bypassing_port_needs_its_risk_accepted(cluster: Cluster) -> None:
    await cluster.deploy("cal", "opens-access:cal.web", web=routed(port=5232, **LOGIN) | PUBLISHED)
    await cluster.deploy("cal", web=routed(port=5232, **LOGIN))

    refused = await cluster.api.post("/v1/stacks/cal/rollback", json={"to": 1})

    assert not refused.ok and "opens-access:cal.web" in await refused.text()


async def test_named_middleware_keeps_a_restriction_for_other_stacks(cluster: Cluster) -> None:
    await cluster.deploy("auth", auth=defining(default=False, **LOGIN))
    await cluster.deploy("wiki", web=routed(middlewares=["sso"]))

    assert await cluster.deploy("auth", auth=defining(default=False, compress=True)) == ["opens-access:wiki.web"]


async def test_default_middleware_is_not_taken_from_routes_unasked(cluster: Cluster) -> None:
    assert await cluster.deploy("wiki", web=routed()) == []
    assert await cluster.deploy("auth", auth=defining(**LOGIN, **OFFICE)) == []

    for weaker in ({}, defining(**LOGIN), defining(**OFFICE), defining(**LOGIN, **OFFICE, default=False)):
        assert await cluster.deploy("auth", auth=weaker) == ["opens-access:sso"]
    assert cluster.state.services[ServiceId("auth.auth")].value.spec.middlewares["sso"].users

    assert await cluster.deploy("auth", auth=defining("renamed", **LOGIN, allow_from=["198.51.100.0/24"])) == []


@pytest.mark.parametrize(("middleware", "route"), [({"compress": True}, {}), (LOGIN, {"middlewares": ["sso"]})])
async def test_default_middleware_may_go_if_no_route_opens(cluster: Cluster, middleware: Any, route: Any) -> None:
    await cluster.deploy("wiki", web=routed(**route))
    await cluster.deploy("auth", auth=defining(**middleware))

    assert await cluster.deploy("auth", auth={}) == []


async def test_removal_of_a_default_middlewares_stack_needs_force(cluster: Cluster) -> None:
    await cluster.deploy("wiki", web=routed())
    await cluster.deploy("auth", auth=defining(**LOGIN))

    refused = await cluster.api.delete("/v1/stacks/auth")

    assert refused.status == 409 and "would no longer protect wiki.example.org/" in await refused.text()
    assert "auth" in cluster.state.stacks
    assert (await cluster.api.delete("/v1/stacks/auth?force=true")).ok


async def test_rollback_to_before_a_default_middleware_needs_its_risk_accepted(cluster: Cluster) -> None:
    await cluster.deploy("wiki", web=routed())
    await cluster.deploy("auth", auth={})
    await cluster.deploy("auth", auth=defining(**LOGIN))

    refused = await cluster.api.post("/v1/stacks/auth/rollback", json={"to": 1})

    assert not refused.ok and "opens-access:sso" in await refused.text()
    assert (
        await cluster.api.post("/v1/stacks/auth/rollback", json={"to": 1, "accepted_risks": ["opens-access:sso"]})
    ).ok


async def test_dropped_port_keeps_mode_host_for_the_tasks_that_still_serve_it(cluster: Cluster) -> None:
    def list_host_ports() -> list[int | None]:
        return [port.published for port in cluster.state.services[ServiceId("shop.db")].value.spec.host_mode_ports]

    await cluster.deploy("shop", db={"ports": [{"target": 5432, "published": 15432, "mode": "host"}]})
    await cluster.deploy("shop", db={})
    assert list_host_ports() == [15432]

    await cluster.deploy("shop", db={"ports": ["15432:5432"]})
    assert list_host_ports() == []
