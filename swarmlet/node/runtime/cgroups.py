"""Read a container's resource usage from its cgroup, which is much cheaper than querying the engine.

- cgroup v1, v2 and hybrid setups work: each metric comes from the hierarchy that has its controller.
- The container's own cgroup is used, not a nested one: the path is cut after the component with its id.
- Memory is the Kubernetes working set: inactive file pages are excluded.

Sources: kernel documentation admin-guide/cgroup-v1/{cpuacct,memory}.rst, admin-guide/cgroup-v2.rst; proc(5).
"""

from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from swarmlet.node.runtime.interface import Used

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
OUT_OF_MEMORY = "ran out of memory"
_NO_LIMIT = 2**60
UNIFIED = ""
"""The unified hierarchy's name in /proc/PID/cgroup."""


class _Names(Struct, frozen=True):
    """The names of the memory files and keys in one cgroup version."""

    used: str
    inactive: str
    events: str
    limit: str
    peak: str
    """Missing on cgroup v2 before Linux 5.19."""


_MEMORY = {
    "memory": _Names(
        "memory.usage_in_bytes",
        "total_inactive_file",
        "memory.oom_control",
        "memory.limit_in_bytes",
        "memory.max_usage_in_bytes",
    ),
    UNIFIED: _Names("memory.current", "inactive_file", "memory.events", "memory.max", "memory.peak"),
}
"""Memory file names by controller. The first controller that a container is in applies."""


class MemoryGroup(Struct, frozen=True):
    """A container's memory cgroup, which briefly outlives its processes."""

    folder: Path
    names: _Names

    def used_bytes(self) -> int:
        """Return the working set: memory usage minus inactive file pages."""
        used = int((self.folder / self.names.used).read_text())
        return max(0, used - _entry(self.folder / "memory.stat", self.names.inactive))


def number_in(file: Path) -> int | None:
    """Read an integer from a cgroup file. Return None if it is unreadable or means "unlimited"."""
    try:
        number = int(file.read_text())
    except (OSError, ValueError):
        return None
    return number if number < _NO_LIMIT else None


def memory_in(folders: Mapping[str, Path]) -> MemoryGroup | None:
    """Return the memory cgroup among a container's cgroup directories, if there is one."""
    return next(
        (MemoryGroup(folders[controller], names) for controller, names in _MEMORY.items() if controller in folders),
        None,
    )


class Cgroups:
    """Reader of container cgroups. It blocks, so call it from a worker thread."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._mounts = _mounts((proc / "self/mountinfo").read_text())

    def used(self, pid: int, name: str) -> Used | None:
        """Return the CPU and memory usage of container `name`, found through `pid`, or None if unreadable."""
        folders = self.folders(pid, name)
        memory = memory_in(folders)
        try:
            if "cpuacct" in folders:
                cpu_s = int((folders["cpuacct"] / "cpuacct.usage").read_text()) / 1e9
            else:
                cpu_s = _entry(folders[UNIFIED] / "cpu.stat", "usage_usec") / 1e6
            return None if memory is None else Used(cpu_s, memory.used_bytes())
        except (OSError, ValueError, KeyError):
            return None

    def folders(self, pid: int, name: str) -> dict[str, Path]:
        """Return the cgroup directories of container `name` by controller; empty if `pid` is not in it."""
        folders: dict[str, Path] = {}
        try:
            groups = (self._proc / str(pid) / "cgroup").read_text().splitlines()
        except OSError:
            return folders
        for line in groups:
            _, controllers, path = line.split(":", 2)
            before, found, after = path.partition(name)
            for controller in controllers.split(","):
                if found and controller in self._mounts:
                    at, root = self._mounts[controller]
                    group = before + found + after.partition("/")[0]
                    folders[controller] = at / group.removeprefix(root).lstrip("/")
        return folders


def kernel_controllers() -> list[str]:
    """List the cgroup controllers that the kernel provides."""
    unified = CGROUPS / "cgroup.controllers"
    return unified.read_text().split() if unified.exists() else [path.name for path in CGROUPS.glob("*")]


def _mounts(mountinfo: str) -> dict[str, tuple[Path, str]]:
    """Return, by controller, the first mount point of its hierarchy and the cgroup mounted there."""
    mounts: dict[str, tuple[Path, str]] = {}
    for line in mountinfo.splitlines():
        before, separator, after = line.partition(" - ")
        fields, kinds = before.split(), after.split()
        if not separator or len(fields) < 5 or len(kinds) < 3:
            continue
        mount = Path(fields[4]), fields[3]
        if kinds[0] == "cgroup2":
            mounts.setdefault(UNIFIED, mount)
        elif kinds[0] == "cgroup":
            for option in kinds[2].split(","):
                mounts.setdefault(option, mount)
    return mounts


def _entry(file: Path, key: str) -> int:
    for line in file.read_text().splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return int(value)
    return 0
