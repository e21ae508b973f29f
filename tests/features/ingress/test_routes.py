"""Ingress routes, their owners, and labels that are left to a user-deployed proxy."""

from pathlib import Path

from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.ingress.routes.ingress import list_ingress_nodes
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness, NodeConnectivity, ObservedNode
from tests.api.api_builders import a_single_node_agent, an_api
from tests.workloads.controllers.controllers_builders import FakeCluster

WEB = "services: {web: {image: web, x-swarmlet: {ingress: shop.example.org}}}"
LABELLED = """
services:
  web:
    image: web
    labels: ["traefik.enable=true", "traefik.http.routers.a.rule=Host(`shop.example.org`)"]
    expose: [80]
"""
PROXY = "services: {edge: {image: edge, ports: ['80:80']}}"


async def test_routes_and_nodes_are_listed(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        assert (await api.put("/v1/stacks/shop", json={"compose": WEB})).status == 200

        shown = await (await api.get("/v1/ingress")).json()
        (place,) = shown["routes"]
        assert (place["host"], place["path"], place["service"], place["http"]) == (
            "shop.example.org",
            "/",
            "shop.web",
            "auto",
        )
        assert [node["problems"] for node in shown["nodes"]] == [[]]


async def test_duplicate_host_is_rejected_with_line_and_column(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        assert (await api.put("/v1/stacks/shop", json={"compose": WEB})).status == 200

        refused = await api.put("/v1/stacks/blog", json={"compose": WEB})

        (refusal,) = (await refused.json())["refusals"]
        assert (refused.status, refusal["rule"], refusal["line"], refusal["column"]) == (409, "route-conflict", 1, 52)


async def test_proxy_labels_apply_unless_a_service_publishes_the_http_ports(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        request = {"compose": LABELLED, "accepted_risks": ["opens-access:shop"]}
        reply = await (await api.put("/v1/stacks/shop", json=request)).json()
        assert reply["warnings"] == []
        assert len((await (await api.get("/v1/ingress")).json())["routes"]) == 1
        assert (await api.delete("/v1/stacks/shop")).status == 200

        assert (await api.put("/v1/stacks/proxy", json={"compose": PROXY})).status == 200
        reply = await (await api.put("/v1/stacks/shop", json={"compose": LABELLED})).json()

        assert "are left to proxy.edge, which publishes the HTTP ports" in reply["warnings"][0]
        assert (await (await api.get("/v1/ingress")).json())["routes"] == []


async def test_caddy_labels_are_refused_until_a_proxy_has_the_http_ports(tmp_path: Path) -> None:
    compose = "services: {web: {image: web, labels: [caddy=shop.example.org]}}"
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        refused = await api.put("/v1/stacks/shop", json={"compose": compose})
        assert not refused.ok
        assert "Caddy labels are not supported" in await refused.text()

        assert (await api.put("/v1/stacks/edge", json={"compose": PROXY})).status == 200
        accepted = await api.put("/v1/stacks/shop", json={"compose": compose})
        assert accepted.status == 200
        assert "labels for Caddy are left to edge.edge" in await accepted.text()


def test_public_addresses_leave_out_private_ones_and_nodes_without_an_inbound_port() -> None:
    others = Address("8.8.4.4", 8421), Address("2606:4700::1", 8421), Address("fd00::1", 8421)
    node = ObservedNode(NodeId("a"), "a", Address("10.0.0.1", 8421), Liveness.ALIVE)

    def list_with(*, is_outbound_only: bool) -> list[str]:
        connectivity = NodeConnectivity(other_addresses=others, is_outbound_only=is_outbound_only)
        return replace(node, connectivity=connectivity).public_addresses

    assert list_with(is_outbound_only=False) == ["8.8.4.4", "2606:4700::1"]
    assert list_with(is_outbound_only=True) == []


def test_a_dead_node_stays_among_the_ingress_nodes_and_is_shown_as_down() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.settle()
    cluster.set_liveness("n2", Liveness.DEAD)
    del cluster.nodes[NodeId("n3")]  # as after a restart of this agent, which has never heard from it

    nodes = list_ingress_nodes(ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now), ())

    assert [(node.node, node.is_up, node.problems) for node in nodes] == [
        ("n1", True, []),
        ("n2", False, ["it is down"]),
        ("n3", False, ["it is down"]),
    ]


def test_a_dead_node_that_served_no_ingress_is_not_listed() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.settle()
    del cluster.nodes[NodeId("n2")]

    nodes = list_ingress_nodes(ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now), ("n1",))

    assert [node.node for node in nodes] == ["n1"]
