"""With real Podman, a container and its files outside volumes last wherever Compose would keep them."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.cluster import Cluster, NotYet, cluster, eventually, kill_container
from lab.volumes import boot
from lab.workspace import run
from tests.system.databases import IDLE, WITHIN_S, Stack, host_of, output

pytestmark = pytest.mark.full

COUNTING = IDLE | {"command": ["sh", "-c", "echo start >>/starts; exec sleep 3600"], "restart": "no"}
"""Adds a line to a file of its own at each start."""


@pytest.fixture(scope="module")
def host() -> Iterator[Cluster]:
    with cluster(1, "podman", can_lose_power=True) as lab:
        lab.start()
        yield lab


@pytest.fixture
def shop(host: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield Stack(host, "shop", tmp_path)
    host.remove_stacks()


def list_containers(shop: Stack, service: str = "") -> set[str]:
    label = f"io.swarmlet.service=shop.{service}" if service else "io.swarmlet.service"
    return set(run(*host_of(shop.cluster.agents[0]).podman(), "ps", "-aq", "--filter", f"label={label}").split())


def wait_for_starts(shop: Stack, expected: dict[str, int]) -> None:
    """Wait until each service's container has been started so often, which only a kept file can tell."""

    def has_counted() -> bool:
        counts = {name: len(shop.shell(name, "cat /starts").split()) for name in expected}
        if counts != expected:
            raise NotYet(counts)
        return True

    eventually(f"the containers have started {expected}", has_counted, WITHIN_S, 0.5)


def test_containers_survive_restarts_stops_and_reboots_until_their_service_changes_or_goes(shop: Stack) -> None:
    agent = shop.cluster.agents[0]
    services: dict[str, Any] = {
        "db": COUNTING | {"volumes": ["data:/data"], "x-swarmlet": {"exclusive": True}},
        "web": COUNTING | {"depends_on": ["db"], "user": "0", "init": True},
        "sidecar": COUNTING | {"network_mode": "service:web"},
    }
    shop.deploy(services, data={})
    before = list_containers(shop)

    shop.cli("restart", "shop")
    wait_for_starts(shop, dict.fromkeys(services, 2))

    shop.cli("stop", "shop")
    agent.kill()
    agent.host.halt()
    boot(shop.cluster, agent)
    shop.cluster.wait_formed(WITHIN_S)
    shop.cli("start", "shop")
    wait_for_starts(shop, dict.fromkeys(services, 3))
    assert list_containers(shop) == before

    shop.cli("stop", "shop")
    shop.deploy(services | {"db": services["db"] | {"environment": {"CHANGED": "1"}}}, data={})
    wait_for_starts(shop, {"db": 1, "web": 4, "sidecar": 4})

    # The drain's plan has the files that the programs have written, and none of the engine's own.
    refused = shop.cli("machine", "drain", agent.name, "--yes", check=False)
    losses = [line for line in (refused.stdout + refused.stderr).splitlines() if line.startswith("loss")]
    assert refused.returncode and len(losses) == len(services), output(refused)
    assert all("loses 1 file outside volumes" in line and line.endswith(": /starts.") for line in losses), losses
    shop.cli("restart", "--rolling", "shop.db")
    wait_for_starts(shop, {"db": 2})
    shop.cli("restart", "--rolling", "shop.db", "--force", "--yes")
    wait_for_starts(shop, {"db": 1})

    shop.cli("stop", "shop")
    shop.remove()
    eventually("no container is left", lambda: not list_containers(shop), WITHIN_S, 0.5)


def test_the_files_of_replaced_containers_can_be_fetched_also_after_the_stack_is_gone(shop: Stack) -> None:
    def deploy(version: str, *, check: bool = True) -> str:
        web = IDLE | {"command": ["sh", "-c", "echo $$VERSION >/key; exec sleep 3600"], "user": "0"}
        file = shop.directory / "compose.yaml"
        file.write_text(json.dumps({"services": {"web": web | {"environment": {"VERSION": version}}}}))
        return output(shop.cli("deploy", "shop", "-f", str(file), check=check))

    def fetch_keys(name: str) -> list[str]:
        shop.cli("task", "cp", "--replaced", "shop.web:/key", str(shop.directory / name))
        return [path.read_text().strip() for path in sorted((shop.directory / name).glob("*/key"))]

    deploy("first")
    second = deploy("second")
    assert "shop.web: leaves /key behind" in second and "warning" not in second and "risk" not in second
    assert fetch_keys("replaced") == ["first"]

    shop.shell("web", r"{ printf 'SQLite format 3\0'; head -c 496 /dev/zero; } >/state")
    assert "risk deletes-files:shop.web (needs approval)" in deploy("third", check=False)
    assert shop.shell("web", "cat /key").strip() == "second"

    assert shop.cli("rm", "shop", "--yes", check=False).returncode
    shop.cli("rm", "shop", "--yes", "--force")
    eventually("no container is left", lambda: not list_containers(shop), WITHIN_S, 0.5)
    assert fetch_keys("removed") == ["first", "second"]


def test_a_container_survives_a_crash_a_rotation_and_the_update_of_its_dependency(shop: Stack) -> None:
    file = shop.directory / "compose.yaml"
    shop.cli("secret", "create", "key", "--stack", "shop", "--command", "printf first")

    def deploy(version: str) -> None:
        depends_on = {"db": {"condition": "service_started", "restart": True}}
        web = COUNTING | {"restart": "always", "secrets": ["key"], "depends_on": depends_on}
        services = {"db": IDLE | {"environment": {"VERSION": version}}, "web": web}
        file.write_text(json.dumps({"services": services, "secrets": {"key": {"external": True}}}))
        shop.cli("deploy", "shop", "-f", str(file))

    deploy("1")
    before = list_containers(shop, "web")

    kill_container(shop.cluster.agents[0], shop.tasks("web")[0]["id"])
    wait_for_starts(shop, {"web": 2})
    shop.cli("secret", "rotate", "key", "--command", "printf second")
    wait_for_starts(shop, {"web": 3})
    assert shop.shell("web", "cat /run/secrets/key") == "second"
    deploy("2")
    wait_for_starts(shop, {"web": 4})
    shop.cli("rollback", "shop")
    wait_for_starts(shop, {"web": 5})

    assert list_containers(shop, "web") == before
