"""Everyday work never starts a database on an empty or stale volume, splits a shared one, or runs two writers.

Each test covers a way to lose data while the service looks healthy.
"""

import json
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import image
from lab.cluster import Cluster, eventually
from lab.ledger import DATA
from lab.volumes import Volume, boot, volume_cluster, volumes_directory
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, host_of, image_store, only_on, output

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(image_store(), can_lose_power=True) as lab:
        lab.start()
        yield lab
        assert lab.stalls() == [], "no agent's event loop may stall"


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def test_every_kind_of_mount_keeps_its_rows_through_deploys_restarts_scaling_and_removal(shop: Stack) -> None:
    mounts = {
        "named": [f"named:{DATA}"],
        "relative": [f"./data:{DATA}"],
        "anonymous": [DATA],
        "image": [],
        "parent": ["parent:/var/lib/postgresql"],  # one directory too high, so the rows are in the image's VOLUME
    }
    ledgers = {name: shop.ledger() for name in mounts}

    def deploy(version: int, **keys: Any) -> None:
        services = {name: ledger.service(*mounts[name], version=version, **keys) for name, ledger in ledgers.items()}
        shop.deploy(services, named={}, parent={})

    def verify() -> None:
        for ledger in ledgers.values():
            ledger.verify()

    deploy(1)
    for ledger in ledgers.values():
        ledger.create()
    deploy(2)
    verify()
    for name in ledgers:
        shop.cli("restart", "--rolling", "--yes", "--force", f"shop.{name}")
    verify()
    deploy(2, scale=0)
    eventually("all have stopped", lambda: not any(ledger.servers() for ledger in ledgers.values()), WITHIN_S, 0.2)
    deploy(2)
    verify()
    shop.remove()
    deploy(3)
    verify()

    shop.remove("--volumes")
    eventually(
        "no host has a copy",
        lambda: not any(list(volumes_directory(agent).glob("*/marker.json")) for agent in shop.cluster.agents),
        WITHIN_S,
    )


def test_a_cordon_a_larger_reservation_preemption_and_rebalancing_leave_a_database_with_its_data(shop: Stack) -> None:
    cpus = min(node["cpus"] for node in shop.cluster.agents[0].get("/v1/nodes")["items"])
    ledger, other = shop.ledger(), Stack(shop.cluster, "other", shop.directory)

    def reserving(share: float) -> dict[str, Any]:
        return {"resources": {"reservations": {"cpus": f"{cpus * share:.2f}"}}}

    def deploy(version: int, share: float, *options: str) -> None:
        shop.deploy({"db": ledger.service(f"data:{DATA}", version=version, deploy=reserving(share))}, *options, data={})

    def occupy(share: float, priority: int) -> None:
        other.deploy({"app": IDLE | {"deploy": reserving(share) | only_on(home), "x-swarmlet": {"priority": priority}}})

    def verify_at_home() -> None:
        shop.cluster.wait_converged("shop", WITHIN_S)
        ledger.verify()
        assert [task["node"] for task in shop.tasks()] == [home.name]

    deploy(1, 0.3)
    ledger.create()
    home = shop.volume().primary()
    with ledger.writing():
        shop.cli("machine", "cordon", home.name)
        deploy(2, 0.3, "--detach")
        shop.wait_for_problem(f"swarmlet machine uncordon {home.name}")
        ledger.wait_for_commit()
        shop.cli("machine", "uncordon", home.name)
        verify_at_home()

        occupy(0.5, priority=0)
        deploy(2, 0.6, "--detach")
        shop.wait_for_problem("swarmlet volume move shop_data")
        ledger.wait_for_commit()
        other.remove()
        verify_at_home()

        occupy(0.6, priority=5)
        shop.wait_for_problem("CPU")
        assert shop.tasks() == []
        other.remove()
        verify_at_home()

        shop.cli("cluster", "rebalance")
        verify_at_home()


def test_a_database_waits_for_its_host_through_a_power_cut_and_a_partition(shop: Stack) -> None:
    ledger, volume = shop.start_database()
    cluster, home, (entry_agent, _) = shop.cluster, volume.primary(), volume.others()
    with ledger.writing():
        home.lose_host()
        assert "swarmlet restore --volume shop_data" in shop.wait_for_problem(f"is on {home.name} (is down)")
        assert [task["node"] for task in shop.tasks()] == [home.name] and not ledger.servers()
        assert "shop_data" in output(entry_agent.cli("diagnose", "shop.db", check=False))
        assert "shop_data" in output(entry_agent.cli("status", check=False))
        eventually("an alert names it", lambda: "shop_data" in str(entry_agent.get("/v1/alerts")), WITHIN_S, 0.5)
        boot(cluster, home)
        ledger.verify()

        cluster.wait_formed(WITHIN_S)
        host_of(home).drop(*(f"ip PEER {agent.host.address}" for agent in volume.others()))
        shop.wait_for_problem(f"is on {home.name} (is down)", agent=entry_agent)
        host_of(home).undrop()
        cluster.wait_formed(WITHIN_S)
        ledger.verify()
    assert volume.wait_until_settled() is home and volume.inspect()["epoch"] == 1


def test_a_volume_that_has_vanished_from_its_host_is_not_created_again(shop: Stack) -> None:
    ledger, volume = shop.start_database()
    home = volume.primary()
    copy, aside = volumes_directory(home) / volume.inspect()["id"], home.host.files / "aside"
    home.lose_host()
    copy.rename(aside)
    boot(shop.cluster, home)

    eventually(
        "it is reported", lambda: "is missing on" in output(shop.cli("volume", "ls", check=False)), WITHIN_S, 0.5
    )
    eventually("its task waits", lambda: "is not usable on" in str(shop.tasks()), WITHIN_S, 0.2)
    assert not ledger.servers() and not copy.exists()
    aside.rename(copy)
    ledger.verify()


def test_services_and_jobs_that_share_a_volume_are_placed_and_moved_together(shop: Stack) -> None:
    job = {"command": ["ls", "/uploads"], "x-swarmlet": {"job": {"schedule": "@yearly"}}}
    services = {
        "web": IDLE | {"volumes": ["uploads:/uploads"], "x-swarmlet": {"volume_mode": "shared"}},
        "proxy": IDLE | {"volumes": ["uploads:/uploads:ro", "cache:/cache"]},
        "backup": IDLE | job | {"volumes": ["uploads:/uploads:ro"]},
    }
    shop.deploy(services, uploads={}, cache={})
    shop.shell("web", "echo cat >/uploads/photo")
    shop.shell("proxy", "echo small >/cache/photo")
    shop.cli("scale", "shop.web=3")

    def verify_on(node: str) -> None:
        shop.cluster.wait_converged("shop", WITHIN_S)
        assert shop.shell("proxy", "cat /uploads/photo /cache/photo").split() == ["cat", "small"]
        assert shop.cli("run", "shop.backup", "ls", "/uploads").stdout.split() == ["photo"]
        assert [task["node"] for task in (*shop.tasks("web"), *shop.tasks("proxy"))] == [node] * 4

    volume = shop.volume("uploads")
    verify_on(volume.primary().name)
    target = volume.others()[0]
    shop.cli("volume", "move", "--force", "--yes", volume.name, target.name)
    verify_on(target.name)


def test_two_servers_never_run_on_one_volume(shop: Stack) -> None:
    ledger = shop.ledger()
    slow_to_stop = {"stop_signal": "SIGTERM", "stop_grace_period": "4s"}  # PostgreSQL waits for the clients' sessions

    def deploy(name: str, version: int, check: bool = True, **keys: Any) -> subprocess.CompletedProcess[str]:
        service = ledger.service(f"data:{DATA}", version=version, **slow_to_stop, **keys)
        return shop.deploy({name: service}, check=check, data={})

    deploy("db", 1)
    ledger.create()
    with ledger.writing():
        for version, keys in enumerate(
            (
                {},  # only the name changes
                {},
                {"deploy": {"update_config": {"order": "start-first"}}},
                {"x-swarmlet": {"rollout": {"strategy": "blue-green"}}},
            ),
            start=1,
        ):
            deploy("postgres", version, **keys)
            ledger.wait_for_commit()
            ledger.verify()

        assert "volume_mode" in output(shop.cli("scale", "shop.postgres=2", check=False))
        assert "volume_mode" in output(deploy("postgres", 5, check=False, scale=2))
        shop.cli("rm", "shop", "--yes", "--detach", "--force")
        eventually("it is deployed again", lambda: deploy("db", 6, check=False).returncode == 0, WITHIN_S, 0.2)
        ledger.verify()


def test_an_external_volume_is_never_created_and_an_imported_one_is_found(shop: Stack) -> None:
    services, external = {"app": IDLE | {"volumes": ["old:/data"]}}, {"external": True}
    refused = shop.deploy(services, check=False, old=external)
    assert refused.returncode != 0 and "swarmlet volume import old" in output(refused)

    (shop.directory / "rows").write_text("monday")
    with tarfile.open(shop.directory / "old.tar", "w") as archive:
        archive.add(shop.directory / "rows", "rows")
    shop.cli("volume", "import", "old", str(shop.directory / "old.tar"), "--stack", "shop", "--node", "node3")
    shop.deploy(services, old=external)

    assert shop.shell("app", "cat /data/rows") == "monday"
    assert Volume(shop.cluster, "old").primary().name == "node3"


def test_a_host_path_is_used_where_it_exists_and_cannot_be_swapped(shop: Stack) -> None:
    last = shop.cluster.agents[-1]
    for name in ("old", "new"):
        (host_of(last).srv / "shop" / name).mkdir(parents=True)
        (host_of(last).srv / "shop" / name / "rows").write_text(name)
    services = {"app": IDLE | {"volumes": ["/srv/shop/old:/data"]}}
    assert "swarmlet policy allow" in output(shop.deploy(services, check=False))
    shop.cli("policy", "allow", "shop", "/srv/shop")

    shop.deploy(services)
    assert shop.shell("app", "cat /data/rows") == "old"
    assert [agent for agent in shop.cluster.agents if (host_of(agent).srv / "shop").exists()] == [last]

    def deploy_device(name: str, *arguments: str, check: bool) -> subprocess.CompletedProcess[str]:
        options = {"driver_opts": {"type": "none", "o": "bind", "device": f"/srv/shop/{name}"}}
        return shop.deploy({"app": IDLE | {"volumes": ["data:/data"]}}, *arguments, check=check, data=options)

    held = deploy_device("new", "-o", "json", check=False)
    assert held.returncode == 3 and shop.shell("app", "cat /data/rows") == "old"
    (risk,) = json.loads(held.stdout)["risks"]
    deploy_device("new", "--accept-risk", risk["id"], check=True)
    assert shop.shell("app", "cat /data/rows") == "new"
    refused = deploy_device("old", check=False)
    assert refused.returncode != 0 and "driver_opts" in output(refused)


def test_a_relative_directory_is_seeded_once_and_its_service_does_not_follow_an_image(shop: Stack) -> None:
    (shop.directory / "data").mkdir()
    (shop.directory / "data/rows").write_text("seed\n")
    service = IDLE | {"volumes": ["./data:/data"]}
    shop.deploy({"app": service})
    shop.shell("app", "echo monday >>/data/rows")
    (task,) = shop.tasks("app")
    elsewhere = next(agent for agent in shop.cluster.agents if agent.name != task["node"])
    run(*host_of(elsewhere).podman(), "tag", image.NAME, "localhost/elsewhere:1")

    (shop.directory / "data/rows").write_text("another seed\n")
    failed = shop.deploy({"app": service | {"image": "localhost/elsewhere:1"}}, "--timeout", "10", check=False)
    assert failed.returncode != 0
    assert {task["node"] for task in shop.cluster.tasks("shop.app", everything=True)} == {task["node"]}
    shop.deploy({"app": service})
    assert shop.shell("app", "cat /data/rows").split() == ["seed", "monday"]


def test_a_read_only_directory_reaches_every_replica_and_each_replica_can_have_its_own_volume(shop: Stack) -> None:
    (shop.directory / "html").mkdir()
    one_on_each_host = {"replicas": 3, "placement": {"max_replicas_per_node": 1}}
    service = IDLE | {"deploy": one_on_each_host, "volumes": ["./html:/html:ro", "own:/own"]}
    own = {"name": "own-{{.Task.Slot}}"}

    def in_each_replica(script: str) -> list[str]:
        tasks = sorted(shop.tasks("web"), key=lambda task: task["slot"])
        return [shop.cli("exec", task["id"], "sh", "-ec", script).stdout for task in tasks]

    (shop.directory / "html/index.html").write_text("first")
    shop.deploy({"web": service}, own=own)
    assert len({task["node"] for task in shop.tasks("web")}) == 3
    written = in_each_replica("echo $SWARMLET_TASK >>/own/tasks; cat /own/tasks")
    assert len(set(written)) == 3 and in_each_replica("cat /html/index.html") == ["first"] * 3

    (shop.directory / "html/index.html").write_text("second")
    shop.deploy({"web": service}, own=own)
    assert in_each_replica("cat /html/index.html") == ["second"] * 3
    assert in_each_replica("cat /own/tasks") == written
