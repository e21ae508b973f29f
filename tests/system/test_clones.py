"""Clones and rollbacks on three hosts: isolation, space, and faults at each step."""

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, eventually
from lab.volumes import boot, volume_cluster, volumes_directory
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, Stack, a_stack, output

BTRFS = {"x-swarmlet": {"btrfs": True, "snapshot_interval": "2s"}}
WEB = {
    **IDLE,
    "command": ["web"],
    "ports": ["8080:8080"],
    "x-swarmlet": {"ingress": [{"host": "shop.test", "port": 8080}]},
}


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(None, pool_size="512MiB", can_lose_power=True) as lab:
        lab.start()
        yield lab


@pytest.fixture
def shop(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def release(version: int, *, is_broken: bool = False) -> dict[str, Any]:
    """Return services whose init service appends its version to a file."""
    once = {
        **IDLE,
        "command": ["sh", "-c", f"echo {version} >>/data/schema"],
        "restart": "no",
        "volumes": ["data:/data"],
    }
    waiting = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    running = {**IDLE, **waiting, "environment": {"VERSION": str(version)}}
    broken = {"command": ["sh", "-c", "exit 1"]} if is_broken else {}
    return {"migrate": once, "worker": {**running, "volumes": ["data:/data"]}, "web": {**running, **broken}}


def describe(stack: Stack) -> str:
    """Return the worker's version and the migrations that its data has had."""
    return stack.shell("worker", "echo $VERSION: $(cat /data/schema)")


def a_clone(shop: Stack, name: str = "copy") -> Stack:
    return Stack(shop.cluster, name, shop.directory)


def wait_until_only_production_is_left(shop: Stack) -> None:
    def is_clean() -> bool:
        agent = shop.cluster.alive()[0]
        volumes = agent.get("/v1/volumes")["items"]
        snapshots = [snapshot["name"] for volume in volumes for snapshot in volume["snapshots"]]
        markers = [path for other in shop.cluster.agents for path in volumes_directory(other).glob("*/marker.json")]
        on_disk = {json.loads(path.read_text())["name"].partition("_")[0] for path in markers}
        return (
            on_disk == {"shop"}
            and not agent.get("/v1/clones")["items"]
            and not any("clone" in name for name in snapshots)
        )

    eventually("no clone, volume or snapshot of one is left", is_clean, WITHIN_S, 0.5)


@pytest.mark.cluster
def test_failed_deploy_is_undone_with_its_data_and_a_clone_has_that_data(shop: Stack) -> None:
    shop.deploy(release(1), data=BTRFS)

    failed = shop.deploy(release(2, is_broken=True), data=BTRFS, check=False)

    assert failed.returncode == 1 and "deployment 2 of shop was rolled back: web:" in output(failed)
    assert "migrate, web, worker may have changed the data" in output(failed)
    assert "swarmlet restore shop --before 2" in output(failed)
    shop.cli("restore", "shop", "--before", "2", "--yes")
    assert describe(shop) == "1: 1"
    shop.cli("preview", "create", "shop", "copy")
    assert describe(a_clone(shop)) == "1: 1", "the init service has not run again"


@pytest.mark.full
def test_replaced_data_comes_back_and_the_migration_runs_again_with_its_release(shop: Stack) -> None:
    shop.deploy(release(1), data={})
    shop.deploy(release(2), "--snapshot", data={})
    shop.cli("restore", "shop", "--before", "2", "--yes")
    assert describe(shop) == "1: 1"

    shop.cli("restore", "shop", "--before", "3", "--yes")
    assert describe(shop) == "2: 1 2"
    assert "may have changed the data" in output(shop.cli("rollback", "shop", "--to", "1"))
    assert describe(shop) == "1: 1 2", "the old migration has not run on the new data"

    shop.cli("restore", "shop", "--before", "2", "--yes")
    assert shop.deploy(release(2), data={}, check=False).returncode == 3
    shop.deploy(release(2), "--accept-risk=repeats-undone:shop", data={})
    assert describe(shop) == "2: 1 2"


@pytest.mark.full
def test_clone_reaches_neither_its_parent_nor_the_outside_also_after_a_deploy(shop: Stack) -> None:
    services = {"web": WEB, "worker": {**IDLE, "volumes": ["data:/data"]}}
    shop.deploy(services, data={})
    shop.shell("worker", "echo original >/data/note")
    parent = shop.shell("worker", "busybox nslookup -type=a web | busybox awk '/^Address/ {a=$2} END {print a}'")
    targets = [f"{parent}:8080", f"{shop.cluster.addresses[1]}:8080", "web.shop:8080"]
    reach = (
        "for t in {}; do busybox timeout 2 busybox wget -qO- http://$t/ >/dev/null 2>&1 && echo $t || true; done".format
    )
    assert shop.shell("worker", reach(" ".join(targets))).split() == targets

    cloned, copy = shop.cli("preview", "create", "shop", "copy"), a_clone(shop)

    assert "copy.shop.test" in cloned.stdout and "port 8080" not in cloned.stdout
    for _ in range(2):
        assert copy.shell("worker", reach(" ".join([*targets, "web:8080"]))) == "web:8080"
        assert copy.shell("worker", "cat /data/note") == "original"
        services["worker"]["environment"] = {"VERSION": "2"}
        copy.deploy(services, data={})
    copy.shell("worker", "echo changed >/data/note")
    copy.remove()
    wait_until_only_production_is_left(shop)
    assert shop.shell("worker", "cat /data/note") == "original"


@pytest.mark.full
def test_routes_open_only_after_the_sanitizer_and_the_clone_expires(shop: Stack) -> None:
    shop.deploy({"web": {**WEB, "volumes": ["data:/data"]}}, data=BTRFS)
    shop.shell("web", "echo ada@example.com >/data/emails")

    failed = shop.cli("preview", "create", "shop", "bad", "--sanitize", "web sh -c 'exit 4'", check=False)
    shop.cli("preview", "create", "shop", "copy", "--sanitize", "web sh -c 'echo nobody >/data/emails'", "--ttl", "40s")

    assert failed.returncode == 1 and "its sanitizer did not succeed" in output(failed)
    assert not [task for task in a_clone(shop, "bad").tasks("web") if not task["is_one_off"]]
    assert a_clone(shop).shell("web", "cat /data/emails") == "nobody"
    assert shop.shell("web", "cat /data/emails") == "ada@example.com"
    a_clone(shop, "bad").remove()
    wait_until_only_production_is_left(shop)


@pytest.mark.full
def test_rehearsal_quotes_no_secret_from_a_log_or_a_check(shop: Stack) -> None:
    web = {**IDLE, "environment": {"LICENCE": "hunter2-licence"}}
    shop.deploy({"web": web})

    crashing = {**web, "command": ["sh", "-c", "echo bad $$LICENCE; exit 1"]}
    crashed = shop.deploy({"web": crashing}, "--rehearse", check=False)
    checked = shop.deploy({"web": web}, "--rehearse", "--check", "web sh -c 'echo has $LICENCE'")

    assert "hunter2" not in crashed.stdout + crashed.stderr + checked.stdout + checked.stderr
    assert "web | bad ${LICENCE}" in crashed.stdout and "has ${LICENCE}" in checked.stdout


@pytest.mark.cluster
def test_rehearsal_with_a_check_applies_a_release_that_is_safe(shop: Stack) -> None:
    shop.deploy(release(1), data=BTRFS)
    check = (
        "--rehearse",
        "--check",
        "worker sh -c 'busybox grep -qx $VERSION /data/schema && echo order >>/data/orders'",
    )

    rehearsed = shop.deploy(release(2), *check, "-o", "json", data=BTRFS)
    assert (json.loads(rehearsed.stdout)["rehearsal"]["rollback"], describe(shop)) == ("safe", "1: 1")
    strict = ("--rehearse", "--apply", "--check", "worker sh -c 'test $(busybox tail -1 /data/schema) = $VERSION'")
    assert shop.deploy(release(2), *strict, data=BTRFS, check=False).returncode == 3
    assert describe(shop) == "1: 1"
    shop.deploy(release(2), *check, "--apply", data=BTRFS)

    assert describe(shop) == "2: 1 2"
    wait_until_only_production_is_left(shop)


@pytest.mark.full
def test_size_is_a_limit_that_can_be_raised(shop: Stack) -> None:
    worker = {"worker": {**IDLE, "volumes": ["data:/data"]}}
    fill = "busybox dd if=/dev/urandom of=/data/big bs=1M count=40 conv=fsync 2>/dev/null && echo fits || echo full"
    shop.deploy(worker, data={"x-swarmlet": {"size": "20M"}})
    eventually("the limit applies", lambda: shop.shell("worker", fill) == "full", WITHIN_S, 1)

    shop.deploy(worker, data={"x-swarmlet": {"size": "200M"}})

    eventually("the limit is raised", lambda: shop.shell("worker", fill) == "fits", WITHIN_S, 1)


@pytest.mark.full
def test_clones_and_snapshots_give_way_when_the_pool_fills(shop: Stack) -> None:
    shop.deploy(release(1), data=BTRFS)
    shop.shell("worker", "busybox dd if=/dev/urandom of=/data/old bs=1M count=150 conv=fsync 2>/dev/null")
    shop.cli("preview", "create", "shop", "copy")

    shop.shell(
        "worker", "rm /data/old; busybox dd if=/dev/zero of=/data/new bs=1M count=400 conv=fsync 2>/dev/null || true"
    )

    wait_until_only_production_is_left(shop)
    write = "busybox dd if=/dev/zero of=/data/more bs=1M count=60 conv=fsync 2>/dev/null && echo fits || echo full"
    eventually("production has the space", lambda: shop.shell("worker", write) == "fits", WITHIN_S, 2)
    assert describe(shop) == "1: 1"


def kill_leader(shop: Stack, _primary: Agent) -> Callable[[], object]:
    leader = shop.cluster.leader()
    leader.kill()
    return lambda: leader.start(shop.cluster.addresses)


def cut_power(shop: Stack, primary: Agent) -> Callable[[], object]:
    primary.lose_host()
    return lambda: boot(shop.cluster, primary)


def fill_pool(_shop: Stack, primary: Agent) -> Callable[[], object]:
    assert primary.process is not None
    enter, filler = (
        ("nsenter", f"--mount=/proc/{primary.process.pid}/ns/mnt"),
        volumes_directory(primary) / "btrfs.pool/filler",
    )
    run(*enter, "dd", "if=/dev/zero", f"of={filler}", "bs=1M", "conv=fsync", check=False)
    return lambda: run(*enter, "rm", str(filler))


@pytest.mark.full
@pytest.mark.parametrize("fault", [kill_leader, cut_power, fill_pool])
def test_fault_during_a_clone_and_a_restore_leaves_one_deployment_with_its_data(
    shop: Stack, fault: Callable[[Stack, Agent], Callable[[], object]]
) -> None:
    """The simulation in tests/features/deployments strikes at every step. This shows that real hosts behave alike."""
    for version in (1, 2):
        shop.deploy(release(version), data=BTRFS)
    primary, agent = shop.volume().primary(), shop.cluster.alive()[0]
    agent.request("POST", "/v1/stacks/shop/clones", {"name": "copy", "ttl_s": 20})
    agent.request("POST", "/v1/stacks/shop/restore", {"before": 2})
    time.sleep(0.4)

    repair = fault(shop, primary)
    time.sleep(5)
    repair()

    shop.cluster.wait_formed(WITHIN_S)

    def find_outcome() -> str:
        newest = shop.cluster.alive()[0].get("/v1/stacks/shop/deployments?consistency=linearizable")["items"][0]
        return str(newest["status"]) if newest["ended_at"] else ""

    outcome = eventually("the restore has ended", find_outcome, WITHIN_S, 0.5)
    shop.cluster.wait_converged("shop", WITHIN_S)
    is_applied = shop.cluster.alive()[0].get("/v1/stacks/shop")["deployment"] == 3
    assert describe(shop) == ("1: 1" if is_applied else "2: 1 2"), outcome
    assert shop.shell("web", "echo $VERSION") == describe(shop)[0]
    wait_until_only_production_is_left(shop)
