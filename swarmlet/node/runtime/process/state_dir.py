"""On-disk state of a process "container" in `STATE/containers/ID`, from which a restarted agent adopts it.

The agent writes `spec` (JSON) at creation, and `stop` when it stops a run. The supervisor writes `run` and `exit` (one
line each), `log` and `log.1`. `work` is the working directory for the image `scratch`.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, ValidationError, convert

from swarmlet._util import strict_paths
from swarmlet._util.trees import remove_tree
from swarmlet.model.ids import NodeId
from swarmlet.model.releases.tolerant_decoding import validate_tolerantly
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.runtime.interface import ContainerId, ContainerSpec
from swarmlet.node.runtime.process.supervisor import process_start_ticks


class ProcessIdentity(Struct, frozen=True):
    """A pid and its start time, which together identify a process until the next reboot."""

    pid: int
    start_ticks: int

    @property
    def alive(self) -> bool:
        """Whether this exact process still exists."""
        try:
            return process_start_ticks(self.pid) == self.start_ticks
        except (OSError, ValueError, IndexError):
            return False


class ProcessRun(Struct, frozen=True):
    """One run of a task's process, as recorded by its supervisor."""

    number: int
    supervisor: ProcessIdentity
    process: ProcessIdentity
    started_at: float
    ports: Mapping[int, int]
    """Target port -> port on the loopback address."""


class ContainerStateDir(Struct, frozen=True):
    """The state directory of one container of the process runtime."""

    path: Path

    @property
    def id(self) -> ContainerId:
        """The container id, which is the directory's name."""
        return ContainerId(self.path.name)

    def create(self, spec: ContainerSpec, cluster: str, node: NodeId) -> None:
        """Create the directory and write the container's spec."""
        self.path.mkdir(parents=True)
        for directory in (self.path, self.path.parent):
            directory.chmod(0o711)  # tasks of other users must traverse it to reach their working directory
        fields = {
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
        temporary_path = self.path / "spec.new"
        temporary_path.write_text(json.dumps(fields))
        temporary_path.replace(self.path / "spec")

    def read_spec(self, cluster: str, node: NodeId) -> ContainerSpec | None:
        """Return the stored spec, or None if it is incomplete or belongs to another cluster or node."""
        try:
            fields = json.loads((self.path / "spec").read_text())
            if (fields["cluster"], fields["node"]) != (cluster, node):
                return None
            template = validate_tolerantly(TaskTemplate, fields["template"]).value  # a newer agent may have written it
            return None if template is None else convert({**fields, "template": template}, ContainerSpec)
        except (OSError, ValueError, KeyError, ValidationError):
            return None

    def read_run(self) -> ProcessRun | None:
        """Return the last run, or None if the container never ran."""
        try:
            number, supervisor, supervisor_ticks, pid, ticks, started_at, ports = self._read_fields("run")
            return ProcessRun(
                int(number),
                ProcessIdentity(int(supervisor), int(supervisor_ticks)),
                ProcessIdentity(int(pid), int(ticks)),
                float(started_at),
                parse_ports(ports),
            )
        except (OSError, ValueError):
            return None

    def read_exit_code(self, run: ProcessRun, agent_instance_id: str) -> int | None:
        """Return a run's exit code, or None if none was recorded.

        The result is also None if an earlier agent process stopped the run, since the code then does not show whether
        the program finished its work.
        """
        with suppress(OSError, ValueError):
            number, stopped_by = self._read_fields("stop")
            if int(number) == run.number and stopped_by != agent_instance_id:
                return None
        try:
            number, exit_code, _ = self._read_fields("exit")
            return int(exit_code) if int(number) == run.number else None
        except (OSError, ValueError):
            return None

    def record_stop(self, run: ProcessRun, agent_instance_id: str) -> None:
        """Record that a run is being told to stop, so that a later agent does not take its exit for a completion."""
        with suppress(OSError):
            (self.path / "stop").write_text(f"{run.number} {agent_instance_id}")

    def ensure_working_dir(self, account: tuple[int, int] | None) -> Path:
        """Return the scratch working directory, creating it for `account` if needed."""
        work = self.path / "work"
        if not strict_paths.exists(work):
            work.mkdir()
            if account is not None:
                os.chown(work, *account)
        return work

    def remove(self) -> None:
        """Delete the directory, renaming it first so that it disappears atomically."""
        hidden_path = self.path.with_name(f".{self.path.name}")
        try:
            self.path.replace(hidden_path)
        except FileNotFoundError:
            return
        remove_tree(hidden_path)

    def _read_fields(self, file: str) -> list[str]:
        return (self.path / file).read_text().split()


def list_container_dirs(containers: Path) -> Iterator[ContainerStateDir]:
    """Yield all container directories, deleting the remains of interrupted removals."""
    if not strict_paths.is_dir(containers):
        return
    for entry in os.scandir(containers):
        if entry.name.startswith("."):
            remove_tree(Path(entry.path))
        # Lenient check: unlike a path, a directory entry raises every error but absence.
        elif entry.is_dir():
            yield ContainerStateDir(containers / entry.name)


def format_ports(ports: Mapping[int, int]) -> str:
    """Format a port mapping as `target=local,…`, or `-` if it is empty."""
    return ",".join(f"{target}={local}" for target, local in ports.items()) or "-"


def parse_ports(text: str) -> dict[int, int]:
    """Parse a port mapping of the form `target=local,…`, as written by `format_ports`."""
    pairs = [pair.partition("=") for pair in text.split(",") if pair != "-"]
    return {int(target): int(local) for target, _, local in pairs}
