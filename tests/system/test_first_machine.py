"""One `swarmlet machine init` against a Debian server with real sshd and systemd. See also `test_provisioning.py`."""

import json
import subprocess

import pytest

from lab import distribution
from lab.cluster import SWARMLET
from lab.servers import ServerLab, prepare_root, server_lab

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
