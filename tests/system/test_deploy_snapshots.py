"""The snapshot before a deployment: its risk, its gaps, and the automatic restore."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import disk
from lab.cluster import Cluster, cluster
from lab.volumes import volumes_directory
from tests.system.databases import IDLE, Stack, a_stack, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

DISK_MIB = 256
HELD_STATUS = 3
RISK = "cannot-be-undone:shop"


@pytest.fixture(scope="module")
def host() -> Iterator[Cluster]:
    with cluster(1, "podman", None) as lab:
        lab.policy_level = None
        (agent,) = lab.agents
        disk.mount(agent, DISK_MIB, volumes_directory(agent))
        lab.start()
        yield lab


@pytest.fixture
def shop(host: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(host, tmp_path)


def release(version: int, script: str = "sleep 3600") -> dict[str, Any]:
    app = {"command": ["sh", "-c", script], "environment": {"VERSION": str(version)}}
    return {"app": {**IDLE, **app, "volumes": ["data:/data", "media:/media"]}}


def list_snapshot_volumes(shop: Stack, number: int) -> list[str]:
    return list(shop.cluster.alive()[0].get(f"/v1/stacks/shop/deployments/{number}")["snapshots"])


def test_deployment_without_room_for_its_snapshot_is_held_until_it_is_approved_or_made_smaller(shop: Stack) -> None:
    shop.deploy(release(1), data={}, media={})
    # The gossiped size is still that of an empty volume.
    shop.shell("app", f"dd if=/dev/urandom of=/media/film bs=1M count={DISK_MIB // 2 + 10} 2>&1")

    held = shop.deploy(release(2), data={}, media={}, check=False)
    assert held.returncode == HELD_STATUS and RISK in output(held) and "snapshot: false" in output(held)
    assert shop.shell("app", "echo $VERSION") == "1"

    shop.shell("app", "dd if=/dev/urandom of=/media/trailer bs=1M count=5 2>&1")
    shop.cli("approve", "shop", "2", "--accept-risk", RISK)
    assert (shop.shell("app", "echo $VERSION"), list_snapshot_volumes(shop, 2)) == ("2", [])

    opted_out = {"x-swarmlet": {"snapshot": False}}
    plan = shop.deploy(release(3), verb="plan", data={}, media=opted_out)
    assert "no snapshot covers shop_media" in output(plan) and RISK not in output(plan)
    shop.deploy(release(3), data={}, media=opted_out)
    assert list_snapshot_volumes(shop, 3) == ["shop_data"]


def test_release_that_destroys_data_and_exits_is_undone_with_the_old_task_s_last_write(shop: Stack) -> None:
    stops_late = "trap 'echo last >>/data/rows; exit' TERM; sleep 3600 & wait"
    first = release(1, stops_late)
    first["app"]["stop_grace_period"] = "10s"
    shop.deploy(first, data={}, media={})
    shop.shell("app", "echo first >/data/rows")

    failed = shop.deploy(release(2, "rm -f /data/rows; exit 1"), data={}, media={}, check=False)

    assert failed.returncode == 1 and "was rolled back" in output(failed), output(failed)
    assert shop.shell("app", "echo $VERSION: $(cat /data/rows)") == "1: first last"
