"""A stack is backed up as one set across nodes, and by default once the cluster has a place for it."""

import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, cluster, eventually
from tests.system.databases import IDLE, WITHIN_S, Stack, host_of, only_on, output

pytestmark = pytest.mark.full

RECEIVE_ROWS = "exec nc -ll -p 7000 -e sh -c 'cat >>/data/rows'"
WRITE_FILES = """
while true; do
  while true; do n=$$((n + 1)); echo x >/data/$$n; echo $$n || exit; busybox usleep 20000; done | nc db 7000
  sleep 0.2
done
"""
"""Stores a file, and then sends its row to the other service."""
BACKUP_COUNT = 3


def wait_for_backup(agent: Agent) -> dict[str, Any]:
    def find() -> dict[str, Any] | None:
        view: dict[str, Any] = agent.get("/v1/stack-backups/shop")
        is_idle = view["state"] not in ("none", "requested", "running", "testing")
        return view if is_idle and view["cluster_state"] != "saving" else None

    return dict(eventually("the stack is backed up", find, 3 * WITHIN_S, 0.5))


def download(shop: Stack, volume: str, set_id: str) -> dict[str, bytes]:
    """Return the files of one volume in a backup, by name."""
    file = shop.directory / f"{volume}-{set_id}.tar"
    shop.cli("backup", "download", f"shop_{volume}", str(file), f"--backup={set_id}")
    files = {}
    with tarfile.open(file) as archive:
        for member in archive:
            if content := archive.extractfile(member):
                files[Path(member.name).name] = content.read()
    return files


def test_no_backup_of_a_stack_on_two_nodes_has_a_row_without_its_file(tmp_path: Path) -> None:
    with cluster(2, "podman") as lab:
        lab.start()
        shop, (first, second) = Stack(lab, "shop", tmp_path), lab.agents
        for agent in lab.agents:
            (host_of(agent).srv / "backups").mkdir()
        web = IDLE | {"command": ["sh", "-c", WRITE_FILES], "volumes": ["files:/data"], "deploy": only_on(first)}
        db = IDLE | {"command": ["sh", "-c", RECEIVE_ROWS], "volumes": ["rows:/data"], "deploy": only_on(second)}
        untested = {"x-swarmlet": {"backup": {"repository": "disk", "test": "none"}}}
        shop.cli("backup", "repository", "set", "disk", "/srv/backups")
        shop.deploy({"web": web | {"depends_on": ["db"]}, "db": db}, files={}, rows=untested)
        wait_for_backup(first)
        shop.shell("db", "test -s /data/rows")

        assert "only with its stack" in output(shop.cli("backup", "--volume", "shop_rows", check=False))
        row_counts = []
        for _ in range(BACKUP_COUNT):
            backup_set = json.loads(shop.cli("backup", "shop", "-o", "json").stdout)["sets"][-1]

            rows = download(shop, "rows", backup_set["id"])["rows"].decode().split("\n")[:-1]
            files = download(shop, "files", backup_set["id"])
            assert backup_set["is_complete"] and backup_set["is_one_instant"]
            assert set(rows) <= files.keys()
            row_counts.append(len(rows))
        assert 0 < row_counts[0] < row_counts[1] < row_counts[2], "the writer ran throughout"


def test_one_server_goes_from_no_backups_to_a_default_backup(tmp_path: Path) -> None:
    with cluster(1, "podman") as lab:
        lab.start()
        shop, (agent,) = Stack(lab, "shop", tmp_path), lab.agents
        app = IDLE | {"command": ["sh", "-c", "echo monday >>/data/days; exec sleep 3600"], "volumes": ["data:/data"]}
        shop.deploy({"app": app}, data={})

        status = shop.cli("status").stdout
        assert "Nothing is backed up" in status and "'nodes'" not in status
        assert "swarmlet backup repository set default" in output(shop.cli("backup", "shop", check=False))
        assert "no other node" in output(shop.cli("backup", "repository", "set", "default", "nodes", check=False))
        assert agent.get("/v1/alerts")["items"] == []

        (host_of(agent).srv / "backups").mkdir()
        shop.cli("backup", "repository", "set", "default", "/srv/backups")

        view = wait_for_backup(agent)
        assert (view["schedule"], view["cluster_state"], view["error"]) == ("@hourly", "saved", "")
        assert view["last_test"]["has_started_services"]
        assert download(shop, "data", view["latest"]) == {"days": b"monday\n"}
        assert view["latest"] in shop.cli("backup", "ls", "shop").stdout
        assert "Nothing is backed up" not in shop.cli("status").stdout


def test_a_stack_without_any_backup_configuration_survives_the_loss_of_its_node(tmp_path: Path) -> None:
    with cluster(3, "podman") as lab:
        lab.use_default_backups()
        lab.start()
        shop = Stack(lab, "shop", tmp_path)
        write_once = "test -e /data/id || busybox head -c 32 /dev/urandom >/data/id; exec sleep 3600"
        shop.deploy({"app": IDLE | {"command": ["sh", "-c", write_once], "volumes": ["data:/data"]}}, data={})
        node = lab.agents[0].get("/v1/volumes/shop_data")["node"]
        (victim,) = (agent for agent in lab.agents if agent.name == node)
        survivors = [agent for agent in lab.agents if agent is not victim]

        view = wait_for_backup(survivors[0])
        assert (view["state"], view["schedule"], view["last_test"]["error"]) == ("ok", "@hourly", "")
        assert view["sets"][-1]["backups"]["shop_data"]["nodes"] != [victim.name]
        (line,) = (line for line in survivors[0].cli("status").stdout.splitlines() if "backup" in line)
        assert line.startswith("outlook") and "the writes since the last backup" in line
        content = shop.shell("app", "busybox md5sum /data/id")

        victim.lose_host()
        eventually(
            "the volume is reported as lost", lambda: "volume shop_data" in output(survivors[0].cli("status")), WITHIN_S
        )
        restore = ("restore", "shop", "--at", "now", "--force", "--yes")
        eventually("the node is given up", lambda: not survivors[0].cli(*restore, "--dry-run", check=False).returncode)
        survivors[0].cli(*restore, timeout_s=3 * WITHIN_S)

        assert (
            survivors[0].cli("exec", "shop.app", "--", "busybox", "md5sum", "/data/id").stdout.strip()
            == content.strip()
        )


def test_a_test_restore_does_not_repeat_a_migration(tmp_path: Path) -> None:
    with cluster(1, "podman") as lab:
        lab.start()
        shop, (agent,) = Stack(lab, "shop", tmp_path), lab.agents
        # Like ADD COLUMN, it fails the second time.
        migrate = IDLE | {"command": ["sh", "-c", "busybox mkdir /data/v2"], "restart": "no", "volumes": ["data:/data"]}
        after_migration = {"migrate": {"condition": "service_completed_successfully"}}
        app = IDLE | {"volumes": ["data:/data"], "depends_on": after_migration}
        shop.deploy({"app": app, "migrate": migrate}, data={})

        (host_of(agent).srv / "backups").mkdir()
        shop.cli("backup", "repository", "set", "default", "/srv/backups")

        result = wait_for_backup(agent)["last_test"]
        assert (result["error"], result["has_started_services"]) == ("", True)
