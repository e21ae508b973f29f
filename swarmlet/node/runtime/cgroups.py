"""Read a container's resource usage from its cgroup, which is much cheaper than querying the engine.

- cgroup v1, v2 and hybrid setups work: each metric comes from the hierarchy that has its controller.
- The container's own cgroup is used, not a nested one: the path is cut after the component with its id.
- Memory is the Kubernetes working set: inactive file pages are excluded.

Sources: kernel documentation admin-guide/cgroup-v1/{cpuacct,memory}.rst, admin-guide/cgroup-v2.rst; proc(5).
"""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from swarmlet._util import strict_paths
from swarmlet.node.runtime.interface import ContainerUsage
from swarmlet.node.runtime.io_counters import read_container_io

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
OUT_OF_MEMORY = "ran out of memory"
_UNLIMITED_THRESHOLD = 2**60
"""cgroup v1 represents "no limit" as a number above this."""
UNIFIED = ""
"""The controller name under which /proc/PID/cgroup lists the unified (cgroup v2) hierarchy."""


class _MemoryFileNames(Struct, frozen=True):
    """The names of the memory files and keys in one cgroup version."""

    used: str
    inactive: str
    events: str
    limit: str
    peak: str
    """Missing on cgroup v2 before Linux 5.19."""


_MEMORY_FILES_BY_CONTROLLER = {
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
    return number if number < _UNLIMITED_THRESHOLD else None


def find_memory_cgroup(cgroup_dirs: Mapping[str, Path]) -> MemoryCgroup | None:
    """Return the memory cgroup among a container's cgroup directories, if there is one."""
    for controller, names in _MEMORY_FILES_BY_CONTROLLER.items():
        if controller in cgroup_dirs:
            return MemoryCgroup(cgroup_dirs[controller], names)
    return None


class CgroupReader:
    """Reader of container cgroups. It blocks, so call it from a worker thread."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._mounts = _parse_cgroup_mounts((proc / "self/mountinfo").read_text())

    def read_usage(self, pid: int, name: str, *, with_io: bool = False) -> ContainerUsage | None:
        """Return the CPU and memory usage of container `name`, found through `pid`, or None if unreadable."""
        cgroup_dirs = self.find_directories(pid, name)
        memory = find_memory_cgroup(cgroup_dirs)
        try:
            # cgroup v1 counts CPU time in nanoseconds, and cgroup v2 in microseconds.
            if "cpuacct" in cgroup_dirs:
                cpu_s = int((cgroup_dirs["cpuacct"] / "cpuacct.usage").read_text()) / 1e9
            else:
                cpu_s = _read_stat(cgroup_dirs[UNIFIED] / "cpu.stat", "usage_usec") / 1e6
            io = read_container_io(cgroup_dirs, pid, self._proc) if with_io else None
            return None if memory is None else ContainerUsage(cpu_s, memory.used_bytes(), io)
        except (OSError, ValueError, KeyError):
            return None

    def list_threads(self, pid: int, name: str) -> list[int]:
        """List the ids of all threads in container `name`, found through `pid`, including its nested cgroups."""
        cgroup_dirs = self.find_directories(pid, name)
        controller, file_name = ("cpuacct", "tasks") if "cpuacct" in cgroup_dirs else (UNIFIED, "cgroup.threads")
        thread_ids: list[int] = []
        with suppress(OSError, KeyError):  # the container has exited
            for file in cgroup_dirs[controller].rglob(file_name):
                thread_ids += map(int, file.read_text().split())
        return thread_ids

    def find_directories(self, pid: int, name: str) -> dict[str, Path]:
        """Return the cgroup directories of container `name` by controller; empty if `pid` is not in it."""
        cgroup_dirs: dict[str, Path] = {}
        try:
            groups = (self._proc / str(pid) / "cgroup").read_text().splitlines()
        except OSError:
            return cgroup_dirs

        for line in groups:
            # Each line is "ID:CONTROLLERS:PATH".
            _, controllers, path = line.split(":", 2)
            prefix, matched_name, suffix = path.partition(name)
            if not matched_name:
                continue
            # The process may be in a nested cgroup. Cut the path after the component with the container's name.
            container_group = prefix + matched_name + suffix.partition("/")[0]
            for controller in controllers.split(","):
                if controller in self._mounts:
                    mount_point, root = self._mounts[controller]
                    cgroup_dirs[controller] = mount_point / container_group.removeprefix(root).lstrip("/")
        return cgroup_dirs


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
    """Return one value from a cgroup file of "KEY VALUE" lines, or 0 if the key is absent."""
    for line in file.read_text().splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return int(value)
    return 0
