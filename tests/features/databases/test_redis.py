"""The flush before a snapshot, against a real Redis."""

import os
import subprocess
from pathlib import Path

import pytest

from lab import conda_tools
from lab.cluster import eventually
from swarmlet.features.databases.engines.redis import ENGINE
from swarmlet.features.databases.shell import CHECK_FUNCTIONS

pytestmark = pytest.mark.full


def flush(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Start a server and flush it, with a password that a shared env file has meant for another service."""
    if reason := conda_tools.why_unavailable("redis-server"):
        pytest.skip(reason)
    program = conda_tools.install("redis-server")
    arguments = ("--port", "0", "--unixsocket", "socket", "--dir", str(directory))
    script = f"{CHECK_FUNCTIONS}require_volume() {{ :; }}\n{ENGINE.flush_script}"
    environment = {"PATH": f"{program.parent}:{os.defpath}", "REDIS_PASSWORD": "unused"}
    with subprocess.Popen([program, *arguments, *options], cwd=directory, stdout=subprocess.DEVNULL) as server:
        try:
            eventually("it listens", (directory / "socket").exists, 30)
            command = ["sh", "-c", script, "swarmlet", *arguments]
            return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
        finally:
            server.kill()


def test_server_without_a_password_is_saved_although_a_variable_names_one(tmp_path: Path) -> None:
    done = flush(tmp_path)

    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "dump.rdb").exists()


def test_refused_login_is_reported_with_the_servers_reason(tmp_path: Path) -> None:
    done = flush(tmp_path, "--requirepass", "other")

    assert done.returncode != 0 and "WRONGPASS" in done.stderr
