"""A container's folder `STATE/containers/ID`: all that is known of it, so that a returning agent finds it again.

`spec` is written by the agent at creation (JSON), `run` and `exit` by the supervisor (one line each, see
`supervisor`), `log` and `log.1` too; `work` is the working folder of the image `scratch`.
"""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from msgspec import Struct, ValidationError, convert

from swarmlet.model.ids import NodeId
from swarmlet.model.releases.reading import understood
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerId, ContainerSpec
from swarmlet.node.runtime.process.supervisor import start_ticks


class ProcessName(Struct, frozen=True):
    """A pid and its start time: together never given to another process (until the host boots again)."""

    pid: int
    start_ticks: int

    @property
    def alive(self) -> bool:
        try:
            return start_ticks(self.pid) == self.start_ticks
        except (OSError, ValueError, IndexError):
            return False


class Run(Struct, frozen=True):
    number: int
    supervisor: ProcessName
    process: ProcessName
    started_at: float
    ports: Mapping[int, int]
    """Target port -> port on the loopback address."""


class ContainerFolder(Struct, frozen=True):
    path: Path

    @property
    def id(self) -> ContainerId:
        return ContainerId(self.path.name)

    def create(self, spec: ContainerSpec, cluster: str, node: NodeId) -> None:
        self.path.mkdir(parents=True)
        for each in (self.path, self.path.parent):
            each.chmod(0o711)  # a task of another user passes through to its working directory
        written = {
            "cluster": cluster,
            "node": node,
            "task": spec.task,
            "service": spec.service,
            "name": spec.name,
            "labels": dict(spec.labels),
            "environment": dict(spec.environment),
            "devices": spec.devices,
            "files_dir": spec.files_dir,
            "template": spec.template.model_dump(mode="json", exclude_defaults=True),
        }
        new = self.path / "spec.new"
        new.write_text(json.dumps(written))
        new.replace(self.path / "spec")

    def read_spec(self, cluster: str, node: NodeId) -> ContainerSpec | None:
        """None where the folder is another cluster's or node's, or half made."""
        try:
            read = json.loads((self.path / "spec").read_text())
            if (read["cluster"], read["node"]) != (cluster, node):
                return None
            template = understood(TaskTemplate, read["template"]).value  # a newer agent may have made it
            return None if template is None else convert({**read, "template": template}, ContainerSpec)
        except (OSError, ValueError, KeyError, ValidationError):
            return None

    def read_run(self) -> Run | None:
        """The last run; None if it never ran."""
        try:
            number, supervisor, supervisor_ticks, pid, ticks, started_at, ports = self._words("run")
            return Run(
                int(number),
                ProcessName(int(supervisor), int(supervisor_ticks)),
                ProcessName(int(pid), int(ticks)),
                float(started_at),
                parse_ports(ports),
            )
        except (OSError, ValueError):
            return None

    def read_exit_code(self, run: Run) -> int | None:
        """How that run ended; None if nobody saw it."""
        try:
            number, exit_code, _ = self._words("exit")
            return int(exit_code) if int(number) == run.number else None
        except (OSError, ValueError):
            return None

    def working_folder(self, account: tuple[int, int] | None) -> Path:
        work = self.path / "work"
        if not work.exists():
            work.mkdir()
            if account is not None:
                os.chown(work, *account)
        return work

    def remove(self) -> None:
        """Out of sight at once, whatever becomes of the deletion."""
        gone = self.path.with_name(f".{self.path.name}")
        try:
            self.path.replace(gone)
        except FileNotFoundError:
            return
        shutil.rmtree(gone, ignore_errors=True)

    def _words(self, file: str) -> list[str]:
        return (self.path / file).read_text().split()


def folders_in(containers: Path) -> Iterator[ContainerFolder]:
    """All containers; what an interrupted removal left is removed."""
    if not containers.is_dir():
        return
    for entry in os.scandir(containers):
        if entry.name.startswith("."):
            shutil.rmtree(entry.path, ignore_errors=True)
        elif entry.is_dir():
            yield ContainerFolder(containers / entry.name)


def format_ports(ports: Mapping[int, int]) -> str:
    return ",".join(f"{target}={local}" for target, local in ports.items()) or "-"


def parse_ports(text: str) -> dict[int, int]:
    pairs = [pair.partition("=") for pair in text.split(",") if pair != "-"]
    return {int(target): int(local) for target, _, local in pairs}
