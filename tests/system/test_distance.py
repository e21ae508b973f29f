"""Two hosts in one rack and a distant one: the cluster measures the distances, and traffic stays near."""

import json

import pytest

from lab import image
from lab.cluster import cluster, eventually, fetch_body
from lab.internet import PUBLIC, Link

pytestmark = pytest.mark.cluster
WITHIN_S = 60.0


@pytest.mark.full
def test_traffic_stays_near_until_only_a_distant_task_is_left() -> None:
    with cluster(3, "linked", sites=[PUBLIC] * 3) as hosts:
        first, second, distant = hosts.agents
        hosts.internet.shape(Link(rtt_ms=100), distant.host.index)
        hosts.start()
        web = {"image": image.NAME, "command": ["web"], "ports": ["8080:8080"], "deploy": {"mode": "global"}}
        here = {"placement": {"constraints": [f"node.hostname == {first.name}"]}}
        counter = {"image": image.NAME, "command": ["counter"], "deploy": here}

        def list_distant() -> set[str]:
            return {node["name"] for node in first.get("/v1/nodes")["items"] if node["round_trip_ms"]}

        def list_responders() -> set[str]:
            return {fetch_body(first.host.address, timeout_s=WITHIN_S).split()[1] for _ in range(9)}

        def deploy() -> str:
            compose = json.dumps({"services": {"web": web, "counter": counter}})
            return " ".join(hosts.deploy("shop", compose, first)["warnings"])

        eventually("the distance is measured", lambda: list_distant() == {distant.name}, WITHIN_S)
        eventually("the deploy warns", lambda: f"shop.web on {distant.name} is" in deploy(), WITHIN_S, 1.0)
        hosts.wait_converged("shop", WITHIN_S, first)
        assert " ms" in first.cli("machine", "ls").stdout
        eventually("the near tasks share the traffic", lambda: list_responders() == {first.name, second.name}, WITHIN_S)

        web["deploy"] = {"mode": "global", "placement": {"constraints": [f"node.hostname == {distant.name}"]}}
        deploy()

        eventually("the distant task takes over", lambda: list_responders() == {distant.name}, WITHIN_S)
