"""A project under real Docker is adopted, and then updated from a real registry."""

import json

import pytest

from lab import conda_tools
from lab.adoption import DockerNode
from lab.cluster import cluster, eventually, fetch_body
from lab.docker_engine import docker_engine
from lab.hosts import NamespaceHost
from lab.published_programs import publish
from lab.upstream import Upstream

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

SERVE = "echo {version} >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"


def test_pulled_image_is_updated_and_a_local_one_with_an_upstream_name_is_not() -> None:
    if reason := conda_tools.why_unavailable("docker-compose"):
        pytest.skip(reason)
    with cluster(1, "podman") as lab:
        lab.policy_level = None
        upstream = Upstream(lab)
        lab.start(timeout_s=60)
        for name in ("web:1.0", "web:1.1", "own:1.0", "own:1.1"):
            publish(upstream, f"acme/{name}", SERVE.format(version=name))
        host = lab.hosts[0]
        assert isinstance(host, NamespaceHost)
        with docker_engine(lab.workspace, upstream.address, host=host) as engine:
            node = DockerNode(lab, engine)
            common = {"command": ["sh", "/bin/start"], "stop_signal": "SIGKILL"}
            web = {"image": "acme/web:1.0", "ports": ["8000:8080"], **common}
            services = {"web": web, "own": {"image": "acme/own:1.0", **common}}
            node.directory.mkdir()
            (node.directory / "compose.yaml").write_text(json.dumps({"services": services}))
            engine.docker("pull", "acme/web:1.0")
            engine.docker("tag", "acme/web:1.0", "acme/own:1.0")
            node.compose("up", "--detach")
            node.cli("adopt", "--yes")

            rows = json.loads(node.agent.cli("update", "shop", "-o", "json").stdout)
            node.cli("update", "shop", "--apply")

            listed = [(row["services"], row["target"], row["status"]) for row in rows]
            assert listed == [(["web"], "1.1", "available"), (["own"], "", "unknown")]
            eventually("the update serves", lambda: "web:1.1" in str(fetch_body(host.address, 8000, "/")), 60)
