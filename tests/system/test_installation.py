"""One server's life with real systemd and apt: the Debian package, upgrades by archive, and uninstalling.

The tests run in order, and each leaves the server as the next expects it.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import distribution, image
from lab.cluster import ROOT, eventually
from lab.servers import Server, server_lab
from swarmlet.features.machines.release import Target, build_release

pytestmark = pytest.mark.full

DEADLINE_S = 180.0
INSTALL_PACKAGE = "DEBIAN_FRONTEND=noninteractive apt-get install -qq /var/tmp/swarmlet.deb"
STACK = f"""
services:
  web:
    image: localhost/{image.NAME}
    pull_policy: never
    entrypoint: [sh, -c]
    command: ["trap 'echo stopped >>/data/log; exit' TERM; echo started >>/data/log; httpd -p 80 -h /data; sleep 9999 & wait"]
    ports: ["8080:80"]
    volumes: ["data:/data"]
volumes: {{data: {{}}}}
"""  # noqa: E501
FOREIGN_OBJECTS = f"""
podman network create other; podman run --detach --name swarmlet-of-mine --network none {image.NAME} sleep 9999
nft add table ip other; ip route add unreachable 198.51.100.0/24; ip rule add pref 7 fwmark 7 lookup 7
"""
# As on a node with a pool, which one server alone does not have.
CLUSTER_OBJECTS = """
mkdir -p /var/lib/swarmlet-volumes/btrfs.pool; mount -t tmpfs pool /var/lib/swarmlet-volumes/btrfs.pool
mkdir -p /etc/sudoers.d; touch /etc/sudoers.d/swarmlet-1000
"""
INVENTORY = """
nft list tables | grep -E 'swarmlet|other'; ip rule; ip -4 route show table all; ip -brief link | cut -d' ' -f1
podman ps --all --format '{{.Names}} {{.StartedAt}} {{.Exited}}'
podman pod ps --quiet; podman network ls --quiet | sort
pgrep -af '[s]warmlet[./ ]' | grep -v pgrep || true; grep /var/lib/swarmlet /proc/mounts || true
systemctl list-units --all --no-legend 'swarmlet*'; dpkg-query -W -f '${Package}\\n' | grep swarmlet || true
find /etc/systemd /opt /run /dev/shm /usr/local /usr/lib /usr/share/doc -maxdepth 3 -name 'swarmlet*'
find /etc -path '/etc/sudoers.d/swarmlet*'
"""
FILES = "find /opt/swarmlet /usr/local/bin -printf '%p %i %C@\\n' | sort | sha256sum"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    dist = tmp_path_factory.mktemp("dist")
    options = ("--system=debian12", "--architecture=amd64")
    subprocess.run([sys.executable, ROOT / "scripts/packages", dist, *options], check=True)
    try:
        with server_lab("bookworm") as lab:
            server = lab.create(preinstalled=True)  # test_getting_started.py starts without the packages
            shutil.copy(next(dist.glob("*.deb")), server.path("/var/tmp/swarmlet.deb"))
            shutil.rmtree(dist)
            yield server
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="module")
def before(server: Server) -> str:
    """Install the package and deploy. Return the inventory from before the cluster, without the package's part."""
    server.run(f"apt-get update -qq; {INSTALL_PACKAGE}", timeout_s=900)
    server.load_image()
    server.run(FOREIGN_OBJECTS)
    lines = server.run(INVENTORY).splitlines()
    server.path("/root/stack.yaml").write_text(STACK)
    server.run("swarmlet init; swarmlet deploy shop -f /root/stack.yaml")
    return "\n".join(line for line in lines if "swarmlet" not in line or "of-mine" in line)


def unpack_variant(server: Server, directory: Path, file: str, text: str) -> str:
    """Unpack a release with one changed file in /root/release, and return its ID."""
    package = directory / "swarmlet"
    shutil.copytree(ROOT / "swarmlet", package, ignore=distribution.NOT_COPIED, dirs_exist_ok=True)
    (package / file).write_text(text)
    release = build_release([Target("3.11", "amd64")], package)
    shutil.move(release.path, server.path("/root/release.tar"))
    server.run("cd /root; rm -rf release; mkdir release; tar -xmf release.tar -C release")
    return release.id


def current(server: Server) -> str:
    return Path(server.run("readlink /opt/swarmlet/current")).name


def wait_for_log(server: Server, expected: str) -> None:
    fetch = f"curl -s --max-time 5 http://{server.address}:8080/log"
    eventually("the task serves its volume", lambda: server.run(fetch, check=False) == expected, DEADLINE_S)


def test_package_gives_an_agent_that_runs_tasks_and_units_that_follow_current(server: Server, before: str) -> None:
    wait_for_log(server, "started")

    commands = server.run("grep -h ^ExecStart= /etc/systemd/system/swarmlet*.service | cut -d' ' -f1 | sort")
    programs = ["/bin/sh", "/opt/swarmlet/current/bin/python", "/usr/local/bin/swarmlet", "rm", "systemctl"]
    assert commands.replace("ExecStart=", "").split() == programs
    prefix = server.run("/opt/swarmlet/current/bin/python -c 'import sys, aiohttp; print(sys.prefix)'")
    assert prefix == f"/opt/swarmlet/releases/{current(server)}"


def test_second_run_changes_nothing(server: Server) -> None:
    files = server.run(FILES)

    assert server.run("sh /usr/lib/swarmlet/install.sh") == f"release {current(server)} is current"
    assert server.run(FILES) == files


def test_release_for_another_system_or_with_broken_code_changes_nothing(server: Server, tmp_path: Path) -> None:
    first = current(server)
    unpack_variant(server, tmp_path, "main/cli.py", "raise SystemExit('broken')")

    assert "cannot be installed" in server.run("! sh /root/release/install.sh 2>&1")
    server.run("cd /root/release/targets; mv python3.11-amd64 python3.13-arm64")
    assert "needs python3.11-amd64, but the release is for python3.13-arm64" in server.run(
        "! sh /root/release/install.sh 2>&1"
    )

    assert current(server) == server.run("ls /opt/swarmlet/releases") == first


def test_upgrades_resume_share_files_and_keep_the_running_release(server: Server, tmp_path: Path) -> None:
    running, second = current(server), unpack_variant(server, tmp_path, "marker", "2")
    server.run("""
        setsid sh /root/release/install.sh >/dev/null 2>&1 &
        timeout 120 sh -c 'until [ -d /opt/swarmlet/.staging/lib ]; do :; done'; /bin/sh -c "kill -9 -$!"
    """)
    assert current(server) == server.run("ls /opt/swarmlet/releases") == running

    server.run("sh /root/release/install.sh --stage")
    assert current(server) == running
    server.run(f"sh /opt/swarmlet/releases/{second}/install.sh")
    assert current(server) == second
    later = []
    for marker in "34":
        later.append(unpack_variant(server, tmp_path, "marker", marker))
        server.run("sh /root/release/install.sh")

    assert set(server.run("ls /opt/swarmlet/releases").split()) == {running, *later}
    assert server.run("cd /opt/swarmlet; find current/lib -type f -links 1 ! -name marker") == ""
    server.run("systemctl restart swarmlet")
    agent = "cat /proc/$(systemctl show -P MainPID swarmlet)/cmdline"
    eventually("the agent runs the new release", lambda: later[-1] in server.run(agent), DEADLINE_S)


def test_uninstall_needs_confirmation(server: Server) -> None:
    plan = server.run("swarmlet uninstall --purge --force --dry-run 2>&1")
    assert "/var/lib/swarmlet-volumes is deleted." in plan
    assert "--force" in server.run("! swarmlet uninstall --purge --yes 2>&1")
    assert "nothing was changed" in server.run("! swarmlet uninstall --purge --force 2>&1")
    wait_for_log(server, "started")


def test_removing_the_package_leaves_only_the_data_from_which_the_node_returns(server: Server, before: str) -> None:
    server.run(CLUSTER_OBJECTS)

    server.run("dpkg --purge swarmlet")

    after = server.run(INVENTORY)
    server.run(f"{INSTALL_PACKAGE}; swarmlet agent start", timeout_s=900)
    assert after == before
    wait_for_log(server, "started\nstopped\nstarted")


def test_purge_resumes_after_a_failure_and_leaves_nothing(server: Server, before: str) -> None:
    server.run("mkdir /var/lib/swarmlet/mine /root/mine; touch /root/mine/file")
    server.run("mount --bind /root/mine /var/lib/swarmlet/mine")
    assert "mine is mounted" in server.run("! swarmlet uninstall --purge --yes --force 2>&1")
    server.run("umount /var/lib/swarmlet/mine; test -e /root/mine/file")

    server.run("swarmlet uninstall --purge --yes --force")

    assert server.run(INVENTORY) == before
    assert server.run("find /etc /var/lib -maxdepth 1 -name 'swarmlet*'") == ""
