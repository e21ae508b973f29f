"""`swarmlet cluster upgrade` on three servers with real systemd.

The tests run in order on one cluster, which stays on its first release until the last test.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from lab import distribution, image
from lab.cluster import ROOT, eventually
from lab.servers import Server, server_lab
from swarmlet.api.relay import SYSTEM_SOCKET
from swarmlet.client import ApiClient
from swarmlet.features.machines.endpoints import GET_RELEASES, GET_UPGRADE
from swarmlet.features.machines.release import Release, Target, build_release
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.model.releases.versions import SUPPORTED_LEVEL

pytestmark = pytest.mark.full

DEADLINE_S, RATE = 900.0, 6
SETTINGS = "--set scheduling.agent_grace=120 --set timeouts.election_scale=6 --set timeouts.gossip_scale=10"
"""Tolerant of a busy machine."""
STACK = f"""
services:
  web:
    image: localhost/{image.NAME}
    pull_policy: never
    entrypoint: [sh, -c]
    command: ["echo web $$SWARMLET_TASK >/tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    ports: ["8080:80"]
    deploy: {{mode: global}}
"""
UNIT = {"node/config/systemd/swarmlet.service": ("[Service]\n", "[Service]\nEnvironment=CHANGED_UNIT=1\n")}
NEXT_LEVEL = {
    "model/releases/versions.py": (f"ED_LEVEL: Final = {SUPPORTED_LEVEL}", f"ED_LEVEL: Final = {SUPPORTED_LEVEL + 1}")
}
BROKEN_AGENT = {"main/agent_process.py": ("\nlog = ", "\nraise SystemExit('broken')\nlog = ")}
RUNNING = """
agent=$(systemctl show -P MainPID swarmlet); basename $(readlink /opt/swarmlet/current)
for pid in $agent $(pgrep -f '[-]m swarmlet.dataplane'); do cut -d/ -f5 /proc/$pid/cmdline; done
"""


@pytest.fixture(scope="module")
def first() -> Release:
    return build_release([Target("3.11", "amd64")])


@pytest.fixture(scope="module")
def servers(first: Release) -> Iterator[list[Server]]:
    try:
        with server_lab(can_lose_power=True) as lab:
            servers = [lab.create(preinstalled=True) for _ in range(3)]
            for server in servers:
                shutil.copy(first.path, server.path("/root/first.tar"))
                server.run("cd /root; tar -xf first.tar; sh install.sh", timeout_s=DEADLINE_S)
                server.load_image()
            servers[0].run(f"swarmlet init {SETTINGS}")
            join = servers[0].run("swarmlet cluster join-token create --role voter --uses 2")
            for server in servers[1:]:
                server.run(f"{join} {SETTINGS}")
            eventually("all vote", lambda: len(connect(servers[0]).call(GET_STATUS).voters) == 3, DEADLINE_S)
            servers[0].path("/root/stack.yaml").write_text(STACK)
            servers[0].run("swarmlet deploy web -f /root/stack.yaml --timeout 280")
            yield servers
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.fixture(autouse=True)
def show_journals(servers: list[Server]) -> Iterator[None]:
    yield
    for server in servers:
        print(server.run("journalctl -n 60 -u swarmlet -u swarmlet-upgrade | cut -c-240", check=False))  # noqa: T201


@pytest.fixture(scope="module")
def good(servers: list[Server], tmp_path_factory: pytest.TempPathFactory) -> str:
    return copy_variant(servers[0], tmp_path_factory.mktemp("good"), "good.tar", UNIT | NEXT_LEVEL)


def connect(server: Server) -> ApiClient:
    return ApiClient(f"unix://{server.path(SYSTEM_SOCKET)}")


def copy_variant(server: Server, directory: Path, name: str, changes: Mapping[str, tuple[str, str]]) -> str:
    """Put a patched release into a server's /root, and return its ID."""
    package = shutil.copytree(ROOT / "swarmlet", directory / "swarmlet", ignore=distribution.NOT_COPIED)
    for file, (old, new) in changes.items():
        text = (package / file).read_text()
        assert old in text
        (package / file).write_text(text.replace(old, new))
    release = build_release([Target("3.11", "amd64")], package)
    shutil.move(release.path, server.path(f"/root/{name}"))
    return release.id


def start_upgrade(server: Server, archive: str, options: str) -> str:
    command = f"swarmlet cluster upgrade --release /root/{archive} --health-timeout 5m {options} 2>&1 || echo failed"
    output = server.run(command, timeout_s=DEADLINE_S)
    print(output)  # noqa: T201
    return output


def wait_for_phase(servers: list[Server], phase: str, count: int) -> list[Server]:
    def find() -> list[Server]:
        files = {server: server.path("/opt/swarmlet/upgrade/status.json") for server in servers}
        found = [server for server, file in files.items() if file.exists() and f'"{phase}"' in file.read_text()]
        return found if len(found) >= count else []

    return eventually(f"{count} nodes are {phase}", find, DEADLINE_S)


def wait_for_rollback(server: Server) -> str:
    def has_ended() -> bool:
        return '"is_active":false' in server.run(
            f"sleep 2; curl -s --unix-socket {SYSTEM_SOCKET} http://localhost/v1/upgrade", check=False
        )

    eventually("the upgrade ends", has_ended, DEADLINE_S)
    return connect(server).call(GET_UPGRADE).problem


def assert_uniform(servers: list[Server], release: str, *, has_changed_unit: bool) -> None:
    """Check the link, the agent, the data plane and the unit of each server."""
    for server in servers:
        eventually(
            f"{server.name} runs only {release}",
            lambda server=server: server.run(f"sleep 1; {RUNNING}", check=False).split() == [release] * 3,
            DEADLINE_S,
        )
        assert ("CHANGED_UNIT" in server.run("systemctl show -P Environment swarmlet")) == has_changed_unit
        assert server.run("ls /opt/swarmlet | grep fallback || true") == ""


@contextmanager
def nothing_fails(servers: list[Server], *, keeps_containers: bool = True) -> Iterator[None]:
    """Send requests to all servers during the block. None may fail."""
    list_containers = "podman ps --format '{{.ID}} {{.StartedAt}}'"
    containers = [server.run(list_containers) for server in servers]
    targets = [f"{server.address}:8080" for server in servers]
    argv = [sys.executable, "-m", "lab.load", "--rate", str(RATE), "--seconds", str(2 * DEADLINE_S), *targets]
    with subprocess.Popen(argv, cwd=ROOT / "tools", stdout=subprocess.PIPE, text=True) as generator:
        try:
            yield
        finally:
            generator.terminate()
        load: dict[str, Any] = json.loads(generator.communicate(timeout=60)[0])
    print(load)  # noqa: T201
    assert (load["failed"], load["failures"]) == (0, [])
    assert load["sent"] > 5 * RATE
    assert not keeps_containers or [server.run(list_containers) for server in servers] == containers


def test_release_whose_agent_cannot_start_is_rolled_back(servers: list[Server], first: Release, tmp_path: Path) -> None:
    broken = copy_variant(servers[0], tmp_path, "broken.tar", UNIT | BROKEN_AGENT)

    with nothing_fails(servers):
        output = start_upgrade(servers[0], "broken.tar", "")
        assert f"the upgrade to {broken} was rolled back" in output
        assert "the new agent exited" in output
        assert_uniform(servers, first.id, has_changed_unit=False)

    assert sum(server.path(f"/opt/swarmlet/releases/{broken}").exists() for server in servers) == 1
    assert any("was rolled back" in problem for problem in connect(servers[1]).call(GET_STATUS).problems)
    assert servers[0].run("swarmlet cluster upgrade --abort") == "there is no upgrade"


def test_later_hang_rolls_back_all_upgraded_nodes(servers: list[Server], first: Release, good: str) -> None:
    with nothing_fails(servers, keeps_containers=False):  # a frozen agent's node counts as down
        start_upgrade(servers[0], "good.tar", "--detach --settle 5s")
        (passed,) = wait_for_phase(servers, "healthy", 1)
        (last,) = set(servers) - set(wait_for_phase(servers, "healthy", 2))
        passed.run("kill -STOP $(systemctl show -P MainPID swarmlet)")

        assert f"was rolled back: {passed.name}: the new agent hung" in wait_for_rollback(last)
        assert_uniform(servers, first.id, has_changed_unit=False)

    assert connect(last).call(GET_STATUS).feature_level == SUPPORTED_LEVEL


def test_power_cut_during_a_trial_rolls_back(servers: list[Server], first: Release, good: str) -> None:
    start_upgrade(servers[0], "good.tar", "--detach --settle 10m")
    (server,) = wait_for_phase(servers, "switched", 1)
    eventually("it has switched", lambda: good in server.run("readlink /opt/swarmlet/current"), DEADLINE_S)

    server.power_off()
    server.power_on()

    assert f"was rolled back: {server.name}: the host rebooted" in wait_for_rollback(server)
    assert_uniform(servers, first.id, has_changed_unit=False)
    eventually("all tasks are ready", lambda: connect(server).call(GET_STATUS).tasks_ready == 3, DEADLINE_S)
    fetch = f"sleep 1; for try in $(seq 20); do curl -sf -m 5 http://{server.address}:8080; done; echo served"
    eventually("it serves again", lambda: server.run(fetch, check=False).endswith("served"), DEADLINE_S)


def test_good_release_reaches_all_nodes_with_the_leader_last(servers: list[Server], good: str) -> None:
    leader = connect(servers[0]).call(GET_STATUS).leader

    with nothing_fails(servers):
        output = start_upgrade(servers[0], "good.tar", "--settle 5s")
        assert output.endswith(f"upgrade to {good}: succeeded")
        assert_uniform(servers, good, has_changed_unit=True)

    switched_at = {server.name: server.path("/opt/swarmlet/current").lstat().st_mtime for server in servers}
    assert max(switched_at, key=switched_at.__getitem__) == leader
    client = connect(servers[1])
    releases = client.call(GET_RELEASES)
    assert (releases.current and releases.current.id, releases.target) == (good, None)
    eventually("the level rises", lambda: client.call(GET_STATUS).feature_level == SUPPORTED_LEVEL + 1, DEADLINE_S)
    assert "cannot read feature level" in start_upgrade(servers[0], "first.tar", "")
    assert f"upgrade to {good}" in servers[0].run("swarmlet auth audit -o json")
