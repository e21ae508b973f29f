"""One `swarmlet machine init` against a Debian server with real sshd and systemd. See also `test_provisioning.py`."""

import json
import subprocess
from pathlib import Path

import pytest

from lab import distribution
from lab.cluster import SWARMLET, eventually
from lab.servers import ServerLab, prepare_root, server_lab
from tests.system.databases import IDLE

COMMAND_TIMEOUT_S = 900.0

pytestmark = pytest.mark.timeout(1500)


def run(lab: ServerLab, *arguments: str) -> str:
    """Run a command of the CLI on the lab's laptop, and return its standard output."""
    done = subprocess.run(
        [SWARMLET, *arguments], env=lab.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
        timeout=COMMAND_TIMEOUT_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_machine_init_makes_a_server_a_cluster_that_the_laptop_can_use() -> None:
    try:
        prepare_root("bookworm", preinstalled=True)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    with server_lab() as lab:
        server = lab.create("node1", preinstalled=True)

        run(lab, "machine", "init", f"root@{server.address}")

        (machine,) = json.loads(run(lab, "machine", "ls", "--output=json"))
        assert (machine["name"], machine["liveness"], machine["node_role"]) == ("node1", "alive", "voter")
        assert server.run("systemctl is-enabled swarmlet") == "enabled"


@pytest.mark.full
def test_clone_is_limited_under_systemd_and_from_its_sandboxes(tmp_path: Path) -> None:
    try:
        prepare_root("bookworm", preinstalled=True)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    volumes = {"plain": {}, "pooled": {"x-swarmlet": {"btrfs": True}}}
    app = {**IDLE, "volumes": ["plain:/plain", "pooled:/pooled"]}
    file = tmp_path / "compose.yaml"
    file.write_text(json.dumps({"services": {"app": app}, "volumes": volumes}))
    with server_lab() as lab:
        server = lab.create("node1", preinstalled=True)
        sizes = ("--set=resources.memory=512MiB", "--set=volumes.pool_size=512MiB")
        run(lab, "machine", "init", f"root@{server.address}", *sizes)
        server.load_image()
        run(lab, "deploy", "shop", "-f", str(file), "--timeout", "90")

        run(lab, "preview", "create", "shop", "copy", "--timeout", "90")

        group = server.run("find /sys/fs/cgroup -path '*swarmlet_copies*' -name memory.stat | grep 'slice/memory'")
        limit = f"cd {Path(group).parent}; ls -d libpod-* >&2; cat memory.max || cat memory.limit_in_bytes"
        assert server.run(limit) == str(256 << 20)
        allocate = "busybox fallocate -l 380M /pooled/big 2>&1; true"
        assert "quota exceeded" in run(lab, "exec", "copy.app", "sh", "-c", allocate)
        run(lab, "exec", "copy.app", "sh", "-c", "echo layer >/note")
        assert server.run("cat /var/lib/swarmlet-volumes/stack.copies/*/disk/tasks/*/*/diff/note") == "layer"
        run(lab, "rm", "copy", "--yes", "--force")
        eventually("its disk is deleted", lambda: not server.run("ls /var/lib/swarmlet-volumes/stack.copies"), 60, 0.5)
