"""The metrics history of real containers and ingress traffic."""

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest

from lab.cluster import Cluster, NotYet, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.shared_cluster]

NAME = "metered.example.org"
WEB = {
    "image": "swarmlet-demo:latest",
    "command": ["web"],
    "volumes": ["data:/data"],
    "stop_grace_period": "1s",
    "x-swarmlet": {"ingress": {"host": NAME, "port": 8080}},
}
BUSY = ("cpu_cores", "memory_bytes", "network_receive_bytes_per_s", "network_transmit_bytes_per_s", "requests_per_s")


def send_request(address: str) -> int:
    with closing(HTTPConnection(address, timeout=5)) as connection:
        connection.request("GET", "/", headers={"Host": NAME})
        return connection.getresponse().status


def test_any_node_merges_the_usage_and_requests_that_other_nodes_measured(three_hosts: Cluster) -> None:
    three_hosts.deploy("metered", json.dumps({"services": {"web": WEB}, "volumes": {"data": {}}}))
    three_hosts.wait_converged("metered", 60)
    (task,) = three_hosts.tasks("metered.web")
    entry, bystander = (agent for agent in three_hosts.agents if agent.name != task["node"])

    def find_busy_step() -> dict[str, float]:
        send_request(entry.host.address)
        series = bystander.get("/v1/metrics/history?service=metered.web&range_s=15")["series"]
        step = {name: value for name, (value,) in series.items()}
        if not all(step[name] for name in BUSY) or step["disk_used_bytes"] is None or step["errors_per_s"]:
            raise NotYet(step)
        return step

    step = eventually("a step has usage and requests", find_busy_step, 90, pause_s=0.5)

    assert step["requests_per_s"] < 2.5 and 0 < step["latency_p50_s"] <= step["latency_p99_s"]
    hosts = bystander.get(f"/v1/metrics/history?node={entry.name}")
    assert [name for name in (*BUSY, "disk_used_bytes") if not any(hosts["series"][name])] == []
    shown = bystander.cli("cluster", "metrics", "metered", "--since", "7d").stdout
    assert "█" in shown and "deployed: metered.web revision 1" in shown and "incomplete" not in shown
