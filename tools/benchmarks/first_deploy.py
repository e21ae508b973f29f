"""Time a new user's steps, from installing the CLI to the README's example: `scripts/bench first_deploy`.

All caches start empty, and the server has neither Podman nor Python. Each line of output is printed with its time.
Python packages come from pip's index. Debian's mirror and Docker Hub are local stand-ins, so they cost no download.
"""

import argparse
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from benchmarks.report import finish, row
from lab.cluster import ROOT, fetch_body
from lab.image_layouts import write_layout
from lab.registry import registry
from lab.servers import server_lab
from lab.upstream import MAPPING
from lab.workspace import run

IMAGE = "library/busybox:1.37"


def main() -> int:
    argparse.ArgumentParser(prog="scripts/bench first_deploy", description=__doc__).parse_args()
    with server_lab() as lab, registry(lab.workspace.path, lab.network.gateway) as (hub_address, _):
        home = lab.workspace.path
        layout = write_layout(home / "busybox", "1.37")
        run("skopeo", "copy", "--dest-tls-verify=false", f"oci:{layout.path}", f"docker://{hub_address}/{IMAGE}")
        server = lab.create()
        server.run("mkdir -p /etc/containers/registries.conf.d")
        server.path("/etc/containers/registries.conf.d/lab.conf").write_text(MAPPING.format(address=hub_address))
        project = _write_example(home / "hello")
        environment = lab.environment | {
            "PIPX_HOME": str(home / "pipx"),
            "PIPX_BIN_DIR": str(home / "bin"),
            "XDG_CACHE_HOME": str(home / "cache"),
            "PATH": f"{home / 'bin'}:{lab.environment['PATH']}",
            "PYTHONUNBUFFERED": "1",
        }

        installed_s = _time_command_s("pipx install .", ROOT, environment)
        set_up_s = _time_command_s(f"swarmlet machine init root@{server.address}", project, environment)
        received_mb = server.count_received_bytes() / 1e6
        deployed_s = _time_command_s("swarmlet deploy", project, environment)
        assert fetch_body(server.address) == "Hello\n"
    rows = [
        row("pipx install", [installed_s], "s"),
        row("machine init, on a bare server", [set_up_s], "s"),
        row("machine init, data sent to the server", [received_mb], "MB"),
        row("first deploy of the README's example", [deployed_s], "s"),
        row("all three", [installed_s + set_up_s + deployed_s], "s"),
    ]
    return finish("first_deploy", rows)


def _write_example(project: Path) -> Path:
    """Create a directory with the README's Compose file, and return it."""
    compose_file = re.findall(r"(?ms)^```yaml\n(.*?)^```$", (ROOT / "README.md").read_text())[0]
    project.mkdir()
    (project / "compose.yaml").write_text(compose_file)
    return project


def _time_command_s(command: str, directory: Path, environment: Mapping[str, str]) -> float:
    """Run a command, print each line of its output with the time, and return its duration."""
    print(f"$ {command}")
    began = time.monotonic()
    with subprocess.Popen(
        command.split(),
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            print(f"{time.monotonic() - began:6.1f} s | {line}", end="", flush=True)
    if process.returncode:
        raise ChildProcessError(f"{command}: exit status {process.returncode}")
    return time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
