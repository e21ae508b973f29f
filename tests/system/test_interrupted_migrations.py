"""Power cuts during `cluster upgrade` from version 1, on three servers. Each ends in one version, with all data.

All cases share one cluster, whose files go back to the old version before each.
"""

import json
import shutil
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import pytest

from lab import distribution, earlier, image
from lab.cluster import NotYet, eventually
from lab.servers import Server, server_lab
from lab.workspace import run
from swarmlet.features.machines.release import Target, build_release
from swarmlet.migrations.plan import DECISION_KEY
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from tests.system.test_cluster_upgrade import DEADLINE_S

pytestmark = [pytest.mark.full, pytest.mark.alone]

STACK = f"""
services:
  notes:
    image: localhost/{image.NAME}
    pull_policy: never
    restart: always
    stop_grace_period: 1s
    entrypoint: [sh, -c, "exec sleep 100000"]
    volumes: ["data:/data"]
volumes: {{data: {{}}}}
"""
BUILD_OLD_RELEASE = """
from swarmlet.features.machines.release import Target, build_release
print(build_release([Target("3.11", "amd64")]).path)
"""
STATE = "etc/swarmlet etc/systemd/system var/lib/swarmlet opt/swarmlet/current"
STOP = "systemctl stop swarmlet-upgrade.path swarmlet-upgrade swarmlet; systemctl stop swarmlet-restart || true"
START = "sync; systemctl daemon-reload; systemctl start swarmlet-upgrade.path swarmlet"
WITH_REMOVED_FEATURE = f"""
services:
  web:
    image: localhost/{image.NAME}
    deploy: {{replicas: 0}}
    x-swarmlet: {{ingress: {{host: a.internal, port: 80, canary: {{service: next, percent: 10}}}}}}
  next: {{image: localhost/{image.NAME}, deploy: {{replicas: 0}}}}
"""
DROP_IN = "/etc/systemd/system/swarmlet.service.d/zz-old-release.conf"
ORIGINALS = "/var/lib/swarmlet/before-migration"
DECISION = msgpack.packb([DECISION_KEY, b""])
"""The write that decides a migration, as the log has it."""


class Cut(NamedTuple):
    """The servers that lose power, once a sign has appeared on the first of them."""

    victims: tuple[int, ...]
    sign: str
    delay_s: float = 0.0


ALL = (0, 1, 2)
CUTS = {
    "one on trial": Cut((1,), "switched"),
    "all when one has kept the release": Cut(ALL, "kept"),
    "one at its restart": Cut((2,), "restart"),
    "all at the restart": Cut(ALL, "restart"),
    "all while files are saved": Cut(ALL, "originals"),
    "all while they elect a leader": Cut(ALL, "originals", delay_s=0.7),
    "all when the state is staged": Cut(ALL, "staged"),
    "all at the decision": Cut(ALL, "decided"),
    "two at the decision": Cut((1, 2), "decided"),
    "all when one has finished": Cut(ALL, "finished"),
}


class Lab(NamedTuple):
    servers: list[Server]
    old_release: str
    new_release: str


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    old_python = earlier.check_out(earlier.COMMITS[0]).program.with_name("python")
    old_archive = run(str(old_python), "-P", "-c", BUILD_OLD_RELEASE, timeout_s=DEADLINE_S).strip()
    new = build_release([Target("3.11", "amd64")])
    try:
        with server_lab(can_lose_power=True) as server_group:
            servers = [server_group.create(preinstalled=True) for _ in range(3)]
            for server in servers:
                shutil.copy(old_archive, server.path("/root/old.tar"))
                server.run("cd /root; tar -xf old.tar; sh install.sh", timeout_s=DEADLINE_S)
                server.load_image()
            first = servers[0]
            first.run("swarmlet init")
            join = first.run("swarmlet cluster join-token create --role voter --uses 2")
            for server in servers[1:]:
                server.run(join)
            eventually("all vote", lambda: len(get(first, "status")["voters"]) == 3, DEADLINE_S, 1)
            first.path("/root/stack.yaml").write_text(STACK)
            first.run("swarmlet deploy notes -f /root/stack.yaml")
            # The new CLI is on the first server, beside the old release.
            shutil.copy(new.path, first.path("/root/new.tar"))
            first.run("mkdir /root/new; cd /root/new; tar -xf ../new.tar; sh install.sh --stage", timeout_s=DEADLINE_S)
            run_on_all(servers, f"{STOP}; cd /; tar -cf root/state.tar {STATE}")
            yield Lab(servers, Path(first.run("readlink /opt/swarmlet/current")).name, new.id)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.fixture
def servers(lab: Lab) -> Iterator[list[Server]]:
    """The servers, on the old version."""
    leftovers = "opt/swarmlet/upgrade opt/swarmlet/fallback run/swarmlet/upgrade-request"
    run_on_all(lab.servers, STOP)
    run_on_all(lab.servers, f"cd /; rm -rf {STATE} {leftovers}; tar -xf root/state.tar; {START}")
    eventually("the old version runs", lambda: find_version(lab) == lab.old_release, DEADLINE_S, 1)
    yield lab.servers
    for server in lab.servers:
        sys.stdout.write(server.run("journalctl -n 50 -u 'swarmlet*' -o cat | cut -c-240", check=False))


def run_on_all(servers: list[Server], commands: str) -> list[str]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda server: server.run(commands), servers))


def get(server: Server, path: str) -> Any:
    text = server.run(f"curl -sf -m 10 --unix-socket /var/lib/swarmlet/api.sock http://localhost/v1/{path}")
    return json.loads(text)


def find_version(lab: Lab) -> str:
    """Return the release on which the whole cluster has settled."""
    releases = set()
    for server in lab.servers:
        if server.path(DROP_IN).exists() or server.path(ORIGINALS).exists():
            raise NotYet(f"{server.name} is between two versions")
        releases.update(server.run("cut -d/ -f5 /proc/$(systemctl show -P MainPID swarmlet)/cmdline").split())
        releases.add(Path(server.run("readlink /opt/swarmlet/current")).name)
    first = lab.servers[0]
    status = get(first, "status")
    is_settled = status["nodes_alive"] == 3 and not get(first, "upgrade")["is_active"]
    if len(releases) != 1 or not is_settled or get(first, "stacks/notes")["state"] != "healthy":
        raise NotYet(f"{releases} {status}")
    (release,) = releases
    assert status["feature_level"] == (SUPPORTED_LEVEL if release == lab.new_release else 1)
    return release


def wait_for_sign(server: Server, sign: str) -> None:
    root = server.path("")

    def has_text(path: str, text: bytes) -> bool:
        return text in (root / path).read_bytes()

    has_originals = (root / ORIGINALS[1:]).exists
    steps = {
        "switched": [lambda: has_text("opt/swarmlet/upgrade/status.json", b'"switched"')],
        "kept": [lambda: has_text("opt/swarmlet/upgrade/status.json", b'"kept"')],
        "restart": ["kept", lambda: not (root / DROP_IN[1:]).exists()],
        "originals": [has_originals],
        "staged": ["originals", lambda: has_text("var/lib/swarmlet/raft.db-wal", b"migration/put/")],
        "decided": ["originals", lambda: has_text("var/lib/swarmlet/raft.db-wal", DECISION)],
        "finished": ["originals", lambda: not has_originals()],
    }
    for step in steps[sign]:
        wait_for_sign(server, step) if isinstance(step, str) else eventually(sign, step, DEADLINE_S, 0.002)


def start_upgrade(lab: Lab, options: str = "--detach") -> str:
    command = f"/opt/swarmlet/releases/{lab.new_release}/bin/swarmlet cluster upgrade --release /root/new.tar --yes"
    return lab.servers[0].run(f"{command} --settle 0s {options} 2>&1 || echo failed", timeout_s=DEADLINE_S)


@pytest.mark.parametrize("name", CUTS)
def test_a_power_cut_ends_in_one_version_with_all_data(lab: Lab, servers: list[Server], name: str) -> None:
    cut = CUTS[name]
    first = servers[0]
    first.run(f"swarmlet secret create note --command 'echo {name}'")
    first.run(f"swarmlet exec notes.notes sh -c 'echo {name} >/data/note; sync'")
    victims = [servers[index] for index in cut.victims]

    assert "failed" not in start_upgrade(lab)
    wait_for_sign(victims[0], cut.sign)
    time.sleep(cut.delay_s)
    with ThreadPoolExecutor() as pool:
        list(pool.map(Server.power_off, victims))
        list(pool.map(Server.power_on, victims))

    release = eventually("all servers run one version", lambda: find_version(lab), DEADLINE_S, 1)
    sys.stdout.write(f"{name}: ended in the {'new' if release == lab.new_release else 'old'} version\n")
    assert (get(first, "upgrade")["state"] == "succeeded") == (release == lab.new_release)
    for server in servers:
        assert server.run("swarmlet secret reveal note") == name
    assert first.run("swarmlet exec notes.notes cat /data/note") == name
    assert "nothing changed" in first.run("swarmlet deploy notes -f /root/stack.yaml")


def test_an_obstacle_that_appears_during_the_upgrade_takes_all_nodes_back(lab: Lab, servers: list[Server]) -> None:
    first = servers[0]
    assert "failed" not in start_upgrade(lab)
    first.path("/root/canary.yaml").write_text(WITH_REMOVED_FEATURE)
    first.run(f"/opt/swarmlet/releases/{lab.old_release}/bin/swarmlet deploy canary -f /root/canary.yaml --detach")

    eventually("the upgrade is rolled back", lambda: get(first, "upgrade")["state"] == "rolled-back", DEADLINE_S, 1)

    assert eventually("all servers run one version", lambda: find_version(lab), DEADLINE_S, 1) == lab.old_release
    assert get(first, "releases")["current"] is None or get(first, "releases")["current"]["id"] == lab.old_release
    refusal = start_upgrade(lab, options="")
    assert "Nothing was changed" in refusal and refusal.endswith("failed")
    assert get(first, "upgrade")["problem"].split(": ", 1)[1] in " ".join(refusal.split())


def test_the_status_is_a_rollback_if_no_new_agent_starts(lab: Lab, servers: list[Server]) -> None:
    only_old_code = f"test -e {DROP_IN} || test /opt/swarmlet/current -ef /opt/swarmlet/releases/{lab.old_release}"
    for server in servers:
        drop_in = server.path(DROP_IN).with_name("broken.conf")
        drop_in.parent.mkdir(exist_ok=True)
        drop_in.write_text(f"[Service]\nExecStartPre=/bin/sh -c '{only_old_code}'\n")
    run_on_all(servers, "systemctl daemon-reload")

    output = start_upgrade(lab, options="")

    assert "the new agents did not start" in output and output.endswith("failed")
    assert eventually("all servers run one version", lambda: find_version(lab), DEADLINE_S, 1) == lab.old_release
    assert get(servers[0], "upgrade")["state"] == "succeeded", "the old version's record"
    new_cli = f"/opt/swarmlet/releases/{lab.new_release}/bin/swarmlet"
    status = json.loads(servers[0].run(f"{new_cli} cluster upgrade --status --output json"))
    assert status["state"] == "rolled-back" and "did not start" in status["problem"]
