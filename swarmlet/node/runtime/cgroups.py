"""Read a container's resource usage from its cgroup, which is much cheaper than querying the engine.

- cgroup v1, v2 and hybrid setups work: each metric comes from the hierarchy that has its controller.
- The container's own cgroup is used, not a nested one: the path is cut after the component with its id.
- Memory is the Kubernetes working set: inactive file pages are excluded.

Sources: kernel documentation admin-guide/cgroup-v1/{cpuacct,memory}.rst, admin-guide/cgroup-v2.rst; proc(5).
"""

from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from swarmlet._util import strict_paths
from swarmlet.node.runtime.interface import ContainerUsage
from swarmlet.node.runtime.io_counters import read_container_io

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
OUT_OF_MEMORY = "ran out of memory"
_NO_LIMIT = 2**60
UNIFIED = ""
"""The unified hierarchy's name in /proc/PID/cgroup."""


class _MemoryFileNames(Struct, frozen=True):
    """The names of the memory files and keys in one cgroup version."""

    used: str
    inactive: str
    events: str
    limit: str
    peak: str
    """Missing on cgroup v2 before Linux 5.19."""


_MEMORY = {
    "memory": _MemoryFileNames(
        "memory.usage_in_bytes",
        "total_inactive_file",
        "memory.oom_control",
        "memory.limit_in_bytes",
        "memory.max_usage_in_bytes",
    ),
    UNIFIED: _MemoryFileNames("memory.current", "inactive_file", "memory.events", "memory.max", "memory.peak"),
}
"""Memory file names by controller. The first controller that a container is in applies."""


class MemoryCgroup(Struct, frozen=True):
    """A container's memory cgroup, which briefly outlives its processes."""

    folder: Path
    names: _MemoryFileNames

    def used_bytes(self) -> int:
        """Return the working set: memory usage minus inactive file pages."""
        used = int((self.folder / self.names.used).read_text())
        return max(0, used - _read_stat(self.folder / "memory.stat", self.names.inactive))


def read_cgroup_int(file: Path) -> int | None:
    """Read an integer from a cgroup file. Return None if it is unreadable or means "unlimited"."""
    try:
        number = int(file.read_text())
    except (OSError, ValueError):
        return None
    return number if number < _NO_LIMIT else None


def find_memory_cgroup(folders: Mapping[str, Path]) -> MemoryCgroup | None:
    """Return the memory cgroup among a container's cgroup directories, if there is one."""
    for controller, names in _MEMORY.items():
        if controller in folders:
            return MemoryCgroup(folders[controller], names)
    return None


class CgroupReader:
    """Reader of container cgroups. It blocks, so call it from a worker thread."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._mounts = _parse_cgroup_mounts((proc / "self/mountinfo").read_text())

    def read_usage(self, pid: int, name: str, *, with_io: bool = False) -> ContainerUsage | None:
        """Return the CPU and memory usage of container `name`, found through `pid`, or None if unreadable."""
        folders = self.find_directories(pid, name)
        memory = find_memory_cgroup(folders)
        try:
            if "cpuacct" in folders:
                cpu_s = int((folders["cpuacct"] / "cpuacct.usage").read_text()) / 1e9
            else:
                cpu_s = _read_stat(folders[UNIFIED] / "cpu.stat", "usage_usec") / 1e6
            io = read_container_io(folders, pid, self._proc) if with_io else None
            return None if memory is None else ContainerUsage(cpu_s, memory.used_bytes(), io)
        except (OSError, ValueError, KeyError):
            return None

    def find_directories(self, pid: int, name: str) -> dict[str, Path]:
        """Return the cgroup directories of container `name` by controller; empty if `pid` is not in it."""
        folders: dict[str, Path] = {}
        try:
            groups = (self._proc / str(pid) / "cgroup").read_text().splitlines()
        except OSError:
            return folders

        for line in groups:
            _, controllers, path = line.split(":", 2)
            prefix, matched_name, suffix = path.partition(name)
            if not matched_name:
                continue
            # The process may be in a group below the container's own, which is the one that has its name.
            container_group = prefix + matched_name + suffix.partition("/")[0]
            for controller in controllers.split(","):
                if controller in self._mounts:
                    mount_point, root = self._mounts[controller]
                    folders[controller] = mount_point / container_group.removeprefix(root).lstrip("/")
        return folders


def kernel_controllers() -> list[str]:
    """List the cgroup controllers that the kernel provides."""
    unified = CGROUPS / "cgroup.controllers"
    return unified.read_text().split() if strict_paths.exists(unified) else [path.name for path in CGROUPS.glob("*")]


def _parse_cgroup_mounts(mountinfo: str) -> dict[str, tuple[Path, str]]:
    """Return, by controller, the first mount point of its hierarchy and the cgroup mounted there."""
    mounts: dict[str, tuple[Path, str]] = {}
    for line in mountinfo.splitlines():
        # See proc_pid_mountinfo(5) for the fields on each side of the dash.
        mount_text, separator, filesystem_text = line.partition(" - ")
        mount_fields = mount_text.split()
        filesystem_fields = filesystem_text.split()
        if not separator or len(mount_fields) < 5 or len(filesystem_fields) < 3:
            continue
        root, mount_point = mount_fields[3:5]
        filesystem_type, _source, options = filesystem_fields[:3]

        mount = (Path(mount_point), root)
        if filesystem_type == "cgroup2":
            mounts.setdefault(UNIFIED, mount)
        elif filesystem_type == "cgroup":
            for option in options.split(","):
                mounts.setdefault(option, mount)
    return mounts


def _read_stat(file: Path, key: str) -> int:
    for line in file.read_text().splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return int(value)
    return 0
