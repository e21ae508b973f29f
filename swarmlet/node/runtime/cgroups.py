"""What a container has used, from its control group: a few small files, where asking the engine costs milliseconds.

Rules:
- Both hierarchies work, also side by side (hybrid): each figure comes from the hierarchy that has its controller.
- The group is the container's own, not one that it made within: its path is cut after the part that names it.
- Memory is what can't be let go at once: file pages that nobody used lately don't count (Kubernetes' working set).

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
    """What a hierarchy calls the figures of a group's memory."""

    used: str
    inactive: str
    events: str
    limit: str
    peak: str
    """The peak's file is missing before Linux 5.19, where the unified hierarchy has memory."""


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
"""By controller, the first that a container is in."""


class MemoryGroup(Struct, frozen=True):
    """A container's memory as its control group tells it, which is there a moment longer than its processes."""

    folder: Path
    names: _Names

    def used_bytes(self) -> int:
        used = int((self.folder / self.names.used).read_text())
        return max(0, used - _entry(self.folder / "memory.stat", self.names.inactive))


def number_in(file: Path) -> int | None:
    """None for no limit (`max`, or more than any machine has) and where the kernel does not tell."""
    try:
        number = int(file.read_text())
    except (OSError, ValueError):
        return None
    return number if number < _NO_LIMIT else None


def memory_in(folders: Mapping[str, Path]) -> MemoryGroup | None:
    return next((MemoryGroup(folders[each], names) for each, names in _MEMORY.items() if each in folders), None)


class Cgroups:
    """Reads files; call it from a worker thread."""

    def __init__(self, proc: Path = PROC) -> None:
        self._proc = proc
        self._mounts = _mounts((proc / "self/mountinfo").read_text())

    def used(self, pid: int, name: str) -> Used | None:
        """Of the group of a process whose path names `name` (a container's id); None where it can't be read."""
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
        """Of that group, by controller; none where the process is gone, or in no such group."""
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
    unified = CGROUPS / "cgroup.controllers"
    return unified.read_text().split() if unified.exists() else [each.name for each in CGROUPS.glob("*")]


def _mounts(mountinfo: str) -> dict[str, tuple[Path, str]]:
    """By controller, the first mount of its hierarchy, and which group is visible there."""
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
