"""A node pool of real Debian servers, which run the real setup script. The tests continue one story in order."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

from lab import distribution
from lab.cloud import IMAGE, ServerCloud, connect_directly
from lab.cluster import ROOT, eventually
from lab.servers import prepare_root, server_lab
from swarmlet.api.common_endpoints import LIST_NODES, LIST_TASKS, TasksQuery
from swarmlet.client import ApiClient
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.pools.endpoints import GET_NODE_POOL

VOTER, WITHIN_S = "prod-1", 600
WEB = {
    "image": f"swarmlet.internal/{IMAGE}",
    "command": ["/bin/web"],
    "ports": ["8080:8080"],
    "stop_grace_period": "2s",
    "healthcheck": {"interval": "1s", "timeout": "10s"},
    "x-swarmlet": {"health": {"http": {"port": 8080, "path": "/"}}},
}
DATABASE = {
    "image": WEB["image"],
    "command": ["/bin/sh", "-c", "exec sleep 100000"],
    "stop_grace_period": "1s",
    "volumes": ["data:/data"],
}

pytestmark = [pytest.mark.full, pytest.mark.alone]


@pytest.fixture(scope="module")
def cloud() -> Iterator[ServerCloud]:
    try:
        prepare_root("bookworm", preinstalled=True)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    with server_lab() as lab, closing(ServerCloud(lab)) as created:
        yield created


def connect(cloud: ServerCloud) -> ApiClient:
    return connect_directly(cloud.hosts[VOTER])


def deploy(cloud: ServerCloud, replicas: int, database_constraints: list[str] | None = None) -> None:
    """Deploy a web task for each of `replicas` nodes, and a database if it has a list of constraints."""
    database = {"db": DATABASE | {"deploy": {"placement": {"constraints": database_constraints}}}}
    services = {
        "web": WEB | {"deploy": {"replicas": replicas, "placement": {"max_replicas_per_node": 1}}},
        **({} if database_constraints is None else database),
    }
    file = cloud.lab.workspace.path / "compose.yaml"
    file.write_text(json.dumps({"services": services, "volumes": {"data": {"x-swarmlet": {"backup": False}}}}))
    cloud.cli("deploy", "shop", "-f", str(file), f"--timeout={WITHIN_S}")


def wait_for(cloud: ServerCloud, what: str, condition: Callable[[], object]) -> None:
    try:
        eventually(what, lambda: cloud.check_boots() or condition(), WITHIN_S, 1)
    finally:
        cloud.cli("machine", "pool", "inspect", "workers")


@contextmanager
def under_load(cloud: ServerCloud) -> Iterator[dict[str, Any]]:
    """Send requests to the voter during the block, then fill the yielded mapping with the results."""
    results: dict[str, Any] = {}
    command = [sys.executable, "-m", "lab.load", "--rate=3", "--seconds=1800", f"{cloud.hosts[VOTER].address}:8080"]
    with subprocess.Popen(command, cwd=ROOT / "tools", stdout=subprocess.PIPE, text=True) as generator:
        try:
            yield results
        finally:
            generator.send_signal(signal.SIGTERM)
            results.update(json.loads(generator.communicate(timeout=60)[0]))


def test_init_creates_the_first_server_once(cloud: ServerCloud) -> None:
    command = "machine", "init", VOTER, "--provider", cloud.write_pool_file(cloud.lab.workspace.path / "pool.yaml")

    assert f"create {VOTER} at command, as small" in cloud.cli(*command, "--dry-run")
    assert cloud.created == []
    cloud.cli(*command)

    assert "nothing was changed" in cloud.cli(*command)
    assert cloud.created == [VOTER]


def test_nodes_follow_demand_without_a_failed_request_or_lost_data(cloud: ServerCloud) -> None:
    directory = cloud.lab.workspace.path
    pool = json.loads((directory / "pool.yaml").read_text()) | {"max_count": 2, "scale_down_after_s": 10}
    (directory / "workers.yaml").write_text(json.dumps(pool))
    cloud.cli("machine", "pool", "set", "workers", "-f", str(directory / "workers.yaml"))
    cloud.push_image(cloud.hosts[VOTER])
    deploy(cloud, 1)
    client = connect(cloud)

    with under_load(cloud) as load:
        deploy(cloud, 3)
        workers = cloud.created[1:]
        assert sorted(task.node for task in client.call(LIST_TASKS, query=TasksQuery(service="shop.web"))) == sorted(
            [VOTER, *workers]
        )

        deploy(cloud, 3, ["node.labels.swarmlet.pool == workers"])
        cloud.cli("exec", "shop.db", "/bin/sh", "-c", "echo committed >/data/ledger")
        (holder,) = (task.node for task in client.call(LIST_TASKS, query=TasksQuery(service="shop.db")))
        assert holder in workers

        deploy(cloud, 1, [])
        wait_for(
            cloud, "the node without data is gone", lambda: len(client.call(GET_NODE_POOL, "workers").machines) == 1
        )
        wait_for(
            cloud, "the other is kept", lambda: "holds volume shop_data" in str(client.call(GET_NODE_POOL, "workers"))
        )
        assert sorted(cloud.hosts) == [VOTER, holder]

        cloud.cli("machine", "rm", holder, "--yes")
        wait_for(cloud, "the pool is empty", lambda: not client.call(GET_NODE_POOL, "workers").machines)

    sys.stdout.write(f"{load}\n")
    assert (load["failed"], sorted(load["words"])) == (0, sorted([VOTER, *workers])), load
    assert cloud.cli("exec", "shop.db", "cat", "/data/ledger").strip() == "committed"
    assert (list(cloud.servers), cloud.created) == ([VOTER], [VOTER, *workers])
    assert [node.name for node in client.call(LIST_NODES)] == [VOTER]
    assert client.call(GET_STATUS).problems == []
    assert cloud.token not in cloud.hosts[VOTER].run("journalctl --sync; journalctl --all")
