"""A plain process sees a hosts file of its own."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from swarmlet.node.runtime.interface import ContainerSpec
from swarmlet.node.runtime.process import supervisor
from swarmlet.node.runtime.process.names import HOSTS, SUPERVISOR, TaskNames, why_no_hosts_file
from tests.node.runtime.runtime_builders import World, a_spec, shell, started

LINE = "127.200.1.2 db\n"
NOBODY = 65534

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to become another user")


async def test_a_probe_has_the_names_and_the_user_of_its_task(processes: World, tmp_path: Path) -> None:
    async def names(_spec: ContainerSpec) -> TaskNames:
        return TaskNames(str(tmp_path / "hosts"), {"A": "given", "B": "given"})

    (tmp_path / "hosts").write_text(LINE)
    processes.runtime.names = names
    container = await started(processes, a_spec(processes, user="nobody", working_dir="/", environment={"B": "own"}))

    result = await processes.runtime.execute(container, shell("cat /etc/hosts; id -u; echo $A $B"), 20)

    assert result.output == f"{LINE}{NOBODY}\ngiven own\n"
    assert (await processes.runtime.execute(container, ("/no/such/program",), 20)).exit_code == 127
    assert LINE not in HOSTS.read_text()


async def test_a_host_that_cannot_mount_it_says_why(tmp_path: Path) -> None:
    assert await why_no_hosts_file(tmp_path) == "mount /etc/hosts: Not a directory"


def test_an_agent_of_the_release_before_can_start_this_supervisor(tmp_path: Path) -> None:
    words = [*SUPERVISOR, str(tmp_path), "1", "-", "-", "/", "-", "1000", "-", "echo", "hello"]

    assert subprocess.check_output(words, text=True, timeout=30).strip() == "ok"


def test_it_needs_no_root_and_leaves_no_privilege() -> None:
    def as_nobody(*argv: str) -> subprocess.CompletedProcess[str]:
        identity = {"user": NOBODY, "group": NOBODY, "env": {"PATH": os.defpath}, "cwd": "/"}
        return subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False, **identity)

    if as_nobody("unshare", "-rm", "python3", "-V").returncode:
        pytest.skip("needs unprivileged user namespaces")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o755)
        Path(folder, "hosts").write_text(LINE)
        wrapper = "python3", shutil.copy(supervisor.__file__, folder), supervisor.BESIDE, f"{folder}/hosts", "-", "-"

        said = as_nobody(*wrapper, *shell("getent hosts db; id -u; grep CapPrm /proc/self/status"))

    assert said.stdout.split() == ["127.200.1.2", "db", str(NOBODY), "CapPrm:", "0" * 16], said.stderr
