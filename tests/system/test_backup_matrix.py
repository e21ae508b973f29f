"""Five databases on four layouts of volumes, local and replicated, are backed up under load, destroyed and restored.

Every write that was acknowledged before the backup began must be there, unless the backup has reported a problem.
"""

from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster
from lab.volumes import volume_cluster
from tests.system.databases import IDLE, Stack, a_stack, image_store, output
from tests.system.recorded_writes import DATABASES, SECOND, Database, read_rows, writing

pytestmark = pytest.mark.parts(5)

LAYOUTS = ("one", "two", "shared", "misplaced")
IN_CLUSTER_TIER = {("postgres", "two", 1)}
CASES = [
    pytest.param(*case, marks=pytest.mark.cluster if case in IN_CLUSTER_TIER else pytest.mark.full)
    for case in product(DATABASES, LAYOUTS, (1, 2))
]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(image_store(), "2GiB") as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def build_services(database: Database, layout: str) -> dict[str, Any]:
    mounts = [f"data:{database.misplaced if layout == 'misplaced' else database.data}"]
    if layout == "two":
        return {"db": database.service | database.with_second_volume | {"volumes": [*mounts, f"second:{SECOND}"]}}
    app = IDLE | {"volumes": ["data:/srv/app"], "depends_on": ["db"]}
    return {"db": database.service | {"volumes": mounts}} | ({"app": app} if layout == "shared" else {})


@pytest.mark.parametrize(("name", "layout", "replicas"), CASES)
def test_acknowledged_writes_are_restored(shop: Stack, name: str, layout: str, replicas: int) -> None:
    database, declared = DATABASES[name], {"x-swarmlet": {"replicas": replicas}}
    if (name, layout) == ("sqlite", "misplaced"):  # without a policy, a volume that was always empty is no problem
        declared["x-swarmlet"]["backup"] = True
    options = ["--accept-risk=loses-writes:shop.db"] if name == "redis" and replicas > 1 else []
    volumes = {"data": declared, "second": declared} if layout == "two" else {"data": declared}
    shop.deploy(build_services(database, layout), *options, **volumes)

    with writing(shop, "db", database) as acknowledged:
        if layout == "shared":
            shop.shell("app", "echo picture >/srv/app/upload")
        backup = shop.cli("backup", "shop", check=False)

    view = shop.cluster.agents[0].get("/v1/stack-backups/shop")
    if (name, layout) == ("sqlite", "misplaced"):  # its files are in the container, where nothing can protect them
        assert backup.returncode == 1 and "it is empty, although shop.db runs" in output(backup)
        assert view["state"] == "failed" and "it is empty" in view["last_test"]["error"]
        return
    assert backup.returncode == 0, output(backup)
    assert (view["state"], view["last_test"]["has_started_services"]) == ("ok", True)
    is_dumped = name in ("postgres", "mariadb") and (layout, replicas) == ("one", 1)
    assert (view["sets"][-1]["backups"]["shop_data"]["method"] != "files") == is_dumped, view["dump_error"]

    shop.remove("--volumes")
    shop.cli("restore", "shop", "--at", "now", "--yes")

    assert acknowledged <= read_rows(shop, "db", database)
    assert layout != "shared" or shop.shell("app", "cat /srv/app/upload") == "picture"
