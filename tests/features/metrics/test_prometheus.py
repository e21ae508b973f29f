"""Prometheus metrics of the node's ingress."""

from pathlib import Path

from swarmlet.dataplane.ingress.route_metrics import LATENCY_BUCKETS_S, RouteCounters, RouteMetrics, merge_route_metrics
from swarmlet.model.transaction import build_write, merge_all
from swarmlet.model.volumes import Volume
from swarmlet.network.routing.reports import DataPlaneReports
from tests.api.api_builders import a_single_node_agent, an_api, with_service


async def test_routes_of_the_ingress_are_counted_by_status_and_time(tmp_path: Path) -> None:
    measures = RouteCounters()
    for status, took_s in ((200, 0.003), (200, 0.2), (404, 0.2), (503, 20.0)):
        measures.count(status, took_s)
    served = RouteMetrics("shop.example.org", "/api", "shop.web", *measures.snapshot)

    async with (
        a_single_node_agent(tmp_path) as agent,
        an_api(with_service(agent, DataPlaneReports, ingress_metrics=[served])) as api,
    ):
        metrics = await (await api.get("/metrics")).text()

    route = 'host="shop.example.org",path="/api",service="shop.web"'
    assert f'swarmlet_ingress_requests_total{{{route},status="2xx"}} 2.0' in metrics
    assert f'swarmlet_ingress_requests_total{{{route},status="5xx"}} 1.0' in metrics
    within = route.replace(",", ',le="0.25",', 1)
    assert f"swarmlet_ingress_response_seconds_bucket{{{within}}} 3.0" in metrics
    assert f"swarmlet_ingress_response_seconds_count{{{route}}} 4.0" in metrics


def test_metrics_of_a_hosts_processes_are_merged() -> None:
    one, other = RouteCounters(), RouteCounters()
    one.count(200, 0.001)
    other.count(500, LATENCY_BUCKETS_S[-1] + 1)

    (both,) = merge_route_metrics([[RouteMetrics("*", "/", "web", *agent.snapshot)] for agent in (one, other)])

    assert both.by_status == (0, 1, 0, 0, 1)
    assert (both.by_time[0], both.by_time[-1], sum(both.by_time)) == (1, 1, 2)


async def test_volume_of_a_rehearsal_has_no_faults(tmp_path: Path) -> None:
    fields = {"volume_class": "local", "node": "gone", "created_at": 0, "is_provisioned": True}
    volumes = [
        Volume(name=f"{stack}_data", id=stack, stack=stack, **fields) for stack in ("shop", "rehearsal--shop-1a")
    ]

    async with (
        a_single_node_agent(tmp_path) as agent,
        an_api(with_service(agent, DataPlaneReports, ingress_metrics=[])) as api,
    ):
        await agent.consensus.submit(merge_all(build_write(volume, None) for volume in volumes))
        metrics = await (await api.get("/metrics")).text()

    assert 'volume="shop_data"' in metrics and "rehearsal--" not in metrics
