"""Follow the commands of a page of the docs on fresh Debian servers, with stand-ins for Docker Hub and S3."""

import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from lab import backup_servers
from lab.cloud import connect_directly
from lab.cluster import ROOT, SWARMLET, NotYet, eventually
from lab.projects import install_podman
from lab.registry import registry
from lab.servers import Server, ServerLab
from lab.upstream import MAPPING, stand_ins
from swarmlet.client import ApiClient
from swarmlet.errors import SwarmletError
from swarmlet.node.config.cluster_keys import select_host_overrides
from tests.system.test_readme import has_lines

BLOCK = re.compile(r'(?ms)^```(?:sh|yaml title="(\S+)")\n(.*?)^```$(?:\n\n```text\n(.*?)^```$)?')
"""Commands or a file, and some lines of the output."""
SAVE_SHELL = '{ echo "cd $PWD"; declare -f; declare -p NODES BUCKET REPOSITORY 2>/dev/null || true; } >$STATE'
WITHIN_S = 900.0


class PageReader:
    """A user with a shell, who follows a page from its top."""

    def __init__(self, page: Path, lab: ServerLab, cleanup: ExitStack) -> None:
        self._page = page
        self.lab = lab
        self.home = lab.workspace.path / "home"
        gateway = lab.network.gateway
        self.servers: dict[str, Server] = {}
        self.position = 0
        """The number of the page's blocks that have been followed."""
        self.home.mkdir()
        (self.home / "shell-state").touch()
        (self.home / "images").symlink_to(stand_ins())
        address, self._registries = cleanup.enter_context(registry(self.home, gateway))
        self._registries.write_text(MAPPING.format(address=address))
        bucket = cleanup.enter_context(backup_servers.s3_server(self.home, gateway))
        self.replacements = {"s3:s3.eu-central-1.amazonaws.com/my-bucket": bucket, "~": str(self.home)}
        self.environment = lab.environment | {
            "STATE": str(self.home / "shell-state"),
            "PATH": f"{install_podman(lab.workspace.path / 'dev')}:{Path(SWARMLET).parent}:{lab.environment['PATH']}",
            "SWARMLET_BUILD_ENGINE": "podman",
            "CONTAINERS_REGISTRIES_CONF": str(self._registries),
            "AWS_ACCESS_KEY_ID": backup_servers.ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": backup_servers.SECRET_KEY,
            **dict.fromkeys(("no_proxy", "NO_PROXY"), f"{gateway},.internal"),
        }

    def set_up_with(self, overrides: list[str]) -> None:
        """Add `KEY=VALUE` settings to the commands that set up servers."""
        host_options = " ".join(f"--set {text}" for text in select_host_overrides(overrides))
        self.replacements["machine init"] = " ".join(["machine init", *(f"--set {text}" for text in overrides)])
        self.replacements |= {f"machine {verb}": f"machine {verb} {host_options}" for verb in ("add", "restore")}

    def boot(self, *, preinstalled: bool, **addresses: str) -> None:
        """Boot a server for each node name, in place of an address on the page."""
        for name, address in addresses.items():
            server = self.servers[name] = self.lab.create(preinstalled=preinstalled)
            self.replacements[address] = server.address
            server.run("mkdir -p /etc/containers/registries.conf.d")
            server.path("/etc/containers/registries.conf.d/lab.conf").write_text(self._registries.read_text())

    def follow(self, expected: str, status: int = 0) -> str:
        """Run or save the page's next block, which must mention `expected`, and return its output."""
        file, text, shown = BLOCK.findall(self._page.read_text())[self.position]
        assert expected in file + text, "an earlier step failed, or the page has changed"
        pattern = f"({'|'.join(map(re.escape, self.replacements))})(?![0-9])"
        text = re.sub(pattern, lambda match: self.replacements[match[0]], text)
        text = re.sub(r"swarmlet machine (pool )?rm", r"\g<0> --yes", text)  # the reader confirms
        output = self.type(f"cat >{file} <<'END'\n{text}END" if file else text, status)
        self.position += 1
        assert has_lines(output, shown.splitlines()), shown
        return output

    def type(self, commands: str, status: int = 0) -> str:
        """Run commands in the user's shell, and return their output."""
        done = subprocess.run(
            ["bash", "-ec", f". $STATE\n{commands}\n{SAVE_SHELL}"], cwd=ROOT, env=self.environment, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=2 * WITHIN_S,
            check=False,
        )  # fmt: skip
        sys.stdout.write(f"$ {commands}\n{done.stdout}")
        assert done.returncode == status, done.stdout
        return done.stdout

    def wait_until(self, what: str, condition: Callable[[ApiClient], object]) -> None:
        def check() -> object:
            try:
                return condition(self.connect())
            except SwarmletError as error:
                raise NotYet(str(error)) from error

        eventually(what, check, WITHIN_S, 2)

    def connect(self) -> ApiClient:
        return connect_directly(next(iter(self.servers.values())))
