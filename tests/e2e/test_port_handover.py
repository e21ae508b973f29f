"""A service that replaces its published HTTP port with a route, and so hands the port over to the ingress."""

import json
from pathlib import Path

import pytest

from lab.cluster import cluster

pytestmark = pytest.mark.full
PORT = 8088


def test_deploy_does_not_end_with_a_warning_about_the_port_of_its_old_task(tmp_path: Path) -> None:
    path = tmp_path / "compose.yaml"
    # The old task keeps the port during the slow health check, which is long enough for its node to report that.
    healthcheck = {"test": ["CMD", "sleep", "3"], "interval": "1s"}
    web = {"image": "swarmlet-demo:latest", "command": ["web"], "healthcheck": healthcheck}
    published = web | {"ports": [f"{PORT}:8080"]}
    routed = web | {"x-swarmlet": {"ingress": {"host": "shop.example.org", "port": 8080}}}
    with cluster(1, "process") as lab:
        lab.start("--set", f"ingress.http_port={PORT}", "--set", "ingress.https_port=0")

        for service in (published, routed):
            path.write_text(json.dumps({"services": {"web": service}}))
            output = lab.agents[0].cli("deploy", "shop", "-f", str(path)).stdout

            assert "shop: healthy after" in output
