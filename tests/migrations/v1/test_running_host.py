"""The traffic of a real host of version 1, with Podman and direct links, passes to the present data plane."""

import json
import sys
from pathlib import Path

import pytest

from lab import earlier
from lab.cluster import cluster, eventually
from lab.hosts import NamespaceHost, why_no_namespaces
from lab.workspace import run
from swarmlet.migrations.v1 import COMMIT

pytestmark = [pytest.mark.full, pytest.mark.root, pytest.mark.alone]

WEB = {
    "image": "swarmlet-demo:latest",
    "pull_policy": "never",
    "command": ["sh", "-c", "echo hello >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"],
    "ports": ["8080:8080"],
    "stop_grace_period": "0s",
    "x-swarmlet": {"ingress": "shop.example.org"},
}
CLIENT = {"image": "swarmlet-demo:latest", "pull_policy": "never", "command": ["sleep", "1d"], "init": True}
FINISH = """
import sys
from pathlib import Path
from swarmlet.migrations.v1 import host
from swarmlet.node.config import Config
from swarmlet.node.config.loader import ConfigFile

text = f'name = "node1"\\naddress = "{sys.argv[1]}"\\ndata_dir = "{sys.argv[2]}"'
host.finish(Config.parse(ConfigFile(Path("node.toml"), text)))
"""


def test_ports_and_names_keep_working_and_the_links_are_removed(tmp_path: Path) -> None:
    if reason := why_no_namespaces():
        pytest.skip(reason)
    compose_file = tmp_path / "compose.yaml"
    compose_file.write_text(json.dumps({"services": {"web": WEB, "client": CLIENT}}))

    with cluster(1, "podman") as lab:
        (agent,) = lab.agents
        host = agent.host
        assert isinstance(host, NamespaceHost)
        agent.release = earlier.check_out(COMMIT)
        agent.before_start = lambda _extra: None
        agent.own_settings |= {"bootstrap": "true", "proxy.direct": "true"}
        agent.has_automatic_backups = True  # version 1 lacks the setting that turns them off
        lab.start()
        agent.cli("deploy", "shop", "-f", str(compose_file), "--yes")

        def list_links() -> list[str]:
            tables = run(*host.enter(), "nft", "list", "tables").splitlines()
            routes = run(*host.enter(), "ip", "route", "show", "table", "all", "proto", "83").splitlines()
            return routes + [table for table in tables if "_direct" in table or "_links" in table]

        eventually("the old data plane has links", list_links, 30)
        client = run(*host.podman(), "ps", "--quiet", "--filter=label=io.swarmlet.service=shop.client").strip()
        agent.stop()

        with lab.under_load(50) as load:
            for _ in range(2):
                run(*host.enter(), sys.executable, "-c", FINISH, host.address, str(agent.data_directory))
                assert run(*host.podman(), "exec", client, "wget", "-qO-", "http://web:8080").strip() == "hello"

        assert (load["failed"], load["failures"]) == (0, [])
        assert load["rate"] > 0
        assert list_links() == []
