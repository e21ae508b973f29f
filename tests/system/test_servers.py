"""The lab's fresh Debian servers."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import distribution, image
from lab.hosts import BOOT_ID
from lab.servers import PASSWORD, USER, ServerLab, prepare_root, server_lab

pytestmark = pytest.mark.full


@pytest.fixture
def lab() -> Iterator[ServerLab]:
    try:
        prepare_root("bookworm", preinstalled=False)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    with server_lab(can_lose_power=True) as created:
        yield created


def test_fresh_server_installs_podman_runs_a_container_and_leaves_nothing(lab: ServerLab) -> None:
    server = lab.create()

    def ssh(command: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        argv = ["ssh", f"{USER}@{server.address}", command]
        return subprocess.run(argv, env=lab.environment, input=typed, capture_output=True, text=True, check=False)

    assert server.run("systemctl is-system-running || systemctl --failed") == "running"
    assert server.run("command -v podman swarmlet || true") == ""
    assert "password is required" in ssh("sudo -n id -u").stderr
    assert ssh("sudo -S id -u", f"{PASSWORD}\n").stdout == "0\n"
    assert server.run("find /proc/sys/vm/swappiness /proc/sys/net/ipv4/ip_forward -writable").endswith("ip_forward")
    assert server.run("find /proc/sys/vm /proc/sys/kernel /proc/sys/fs /sys/kernel -writable") == ""

    server.run("apt-get update; apt-get install -y podman runc netavark iptables")
    server.load_image()
    boot_id = server.run(f"cat /{BOOT_ID}")
    server.run("echo rows >/root/synced; sync /root/synced; echo rows >/root/unsynced")
    server.power_off()
    server.power_on()
    assert server.run("cat /root/synced /root/unsynced", check=False) == "rows"
    assert server.run(f"podman run {image.NAME} cat /{BOOT_ID}") == server.run(f"cat /{BOOT_ID}") != boot_id
    limit = "cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes"
    assert server.run(f"podman run --memory 64m {image.NAME} sh -c '{limit}'") == str(64 << 20)
    server.run(f"podman run --detach {image.NAME} sleep 1000")

    lab.destroy(server)
    assert not [path for path in (*server.cgroups, server.directory) if path.exists()]
    assert lab.workspace.path.name not in Path("/proc/self/mountinfo").read_text()
