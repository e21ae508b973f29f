"""Per-node proxy statistics over HTTP."""

from pathlib import Path

from swarmlet.dataplane.protocol.port_stats import EndpointStats, PortStats
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.network.routing.stats_rpc import ProxyStatsRpc
from tests.api.api_builders import NODE, a_single_node_agent, an_api, with_service


async def test_a_nodes_traffic_is_shown_by_port_and_task(tmp_path: Path) -> None:
    requests: list[NodeId] = []
    endpoint = EndpointStats("t1", NODE, 80, active=2, connected=7, failed=1, connect_ms=0.3, state="")

    async def traffic(node: NodeId) -> list[PortStats]:
        requests.append(node)
        if len(requests) > 1:
            raise SwarmletError("the data plane is not responding")
        return [PortStats("", 8080, "tcp", "shop.web", 2, (endpoint,)), PortStats("", 53, "udp", "shop.dns", 0, ())]

    async with (
        a_single_node_agent(tmp_path) as agent,
        an_api(with_service(agent, ProxyStatsRpc, fetch_ports=traffic)) as api,
    ):
        web, dns = (await (await api.get("/v1/traffic")).json())["items"]
        assert (web["port"], web["task"], web["connected"], web["connect_ms"]) == ("8080", "t1", 7, 0.3)
        assert (dns["port"], dns["task"], dns["clients"]) == ("53/udp", "", 0)

        refused = await api.get("/v1/traffic")
        assert refused.status == 409
        assert "is not responding" in (await refused.json())["detail"]
        assert (await api.get("/v1/traffic?node=nobody")).status == 404
        assert requests == [NODE, NODE]
