"""Busy databases are backed up to S3, all hosts are destroyed, and one command restores everything onto new hosts."""

from pathlib import Path

import pytest

from lab import backup_servers
from lab.cluster import Cluster, eventually
from lab.ledger import DATA
from lab.volumes import boot, volume_cluster
from tests.system.databases import IDLE, WITHIN_S, Stack, image_store, output

pytestmark = pytest.mark.full

METHODS = {"local": "postgres", "replicated": "files"}
"""The backup method of each database. The first declares its dump, which is then taken before the files."""


def gateway_of(cluster: Cluster) -> str:
    """Return the address at which the hosts reach this machine."""
    return cluster.addresses[0].rpartition(".")[0] + ".254"


def restore_cluster(cluster: Cluster, url: str, password_file: Path) -> None:
    """Restore the first host from a repository, and join the others to it."""
    first, *others = cluster.agents
    for agent in cluster.agents:
        agent.before_start = lambda _extra: None
    config = ("--config", str(first.release.configs / "node1.toml"), *first.settings([]))
    assert "has no backup" not in output(
        first.cli("cluster", "restore", url, f"--password-file={password_file}", *config)
    )
    first.start([])
    for agent in others:
        token = eventually("it leads", lambda: first.request("POST", "/v1/join-tokens", {"role": "voter"}), WITHIN_S)
        agent.join_token = token["token"]
        agent.start(cluster.addresses)


def interrupt_a_backup(shop: Stack, bucket: Path) -> None:
    """Cut the power of a host while restic holds a lock: https://github.com/backube/volsync/issues/1042."""
    cluster, home = shop.cluster, shop.volume("files").primary()
    shop.cli("backup", "shop")
    packs = set(bucket.glob("**/shop_files/data/*/*"))
    shop.shell("files", "head -c 100m /dev/urandom >/data/large")
    shop.cli("backup", "shop", "--detach")
    eventually("restic uploads", lambda: set(bucket.glob("**/shop_files/data/*/*")) - packs, WITHIN_S)
    home.lose_host()
    assert list(bucket.glob("**/shop_files/locks/*"))
    boot(cluster, home)
    cluster.wait_formed(WITHIN_S)
    eventually(
        "the interrupted backup has ended",
        lambda: home.get("/v1/volume-backups/shop_files")["state"] not in ("requested", "running", "testing"),
        WITHIN_S,
        0.2,
    )


def test_all_hosts_are_destroyed_and_restored_from_s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if reason := backup_servers.why_no_s3():
        pytest.skip(reason)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
    password_file = tmp_path / "password"

    with (
        volume_cluster(image_store(), can_lose_power=True) as old,
        backup_servers.s3_server(tmp_path, gateway_of(old)) as url,
    ):
        old.start()
        shop = Stack(old, "shop", tmp_path)
        shop.cli("backup", "repository", "set", "default", url)
        password_file.write_text(shop.cli("backup", "repository", "password", "default").stdout)
        ledgers = {name: shop.ledger() for name in METHODS}
        services = {name: ledger.service(f"{name}:{DATA}") for name, ledger in ledgers.items()}
        services["files"] = IDLE | {"volumes": ["files:/data"]}
        shop.deploy(
            services,
            local={"x-swarmlet": {"backup": {"method": "postgres"}}},
            replicated={"x-swarmlet": {"replicas": 2}},
            files={},
        )

        interrupt_a_backup(shop, tmp_path / "s3")
        shop.shell("files", "echo monday >/data/day")
        local, replicated = ledgers.values()
        local.create()
        replicated.create()
        with local.writing(), replicated.writing():
            expected = {name: dict(ledger.commits) for name, ledger in ledgers.items()}
            backup = output(shop.cli("backup", "shop"))
        for name, ledger in ledgers.items():
            assert f"shop_{name} ({METHODS[name]}," in backup
            ledger.commits = expected[name]

        for agent in old.agents:
            agent.lose_host()
    assert not old.workspace.path.exists()

    with volume_cluster(image_store()) as new, backup_servers.s3_server(tmp_path, gateway_of(new)) as url:
        restore_cluster(new, url, password_file)

        shop.cluster = new
        for ledger in ledgers.values():
            ledger.cluster = new
            ledger.verify()
        assert shop.shell("files", "cat /data/day") == "monday"
        shop.volume("replicated").wait_until_settled(replicas=1)
        assert new.stalls() == []

        before = sorted((tmp_path / "s3").glob("**/snapshots/*"))
        assert "is read-only" in output(shop.cli("backup", "shop", check=False))
        assert sorted((tmp_path / "s3").glob("**/snapshots/*")) == before
        shop.cli("backup", "repository", "take-over", "default", "--yes")
        shop.cli("backup", "shop")
