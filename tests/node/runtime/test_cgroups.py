"""What a container has used, read from control groups as each kind of host has them.

`data/cgroups-v2.json` was recorded in a virtual machine with Debian 13 and nothing but version 2: the files of a
container of 16 MiB, one of whose processes the kernel had ended, and the engine's word on one that ended as a whole.
"""

import json
from pathlib import Path

import pytest

from swarmlet.node.runtime.cgroups import CgroupReader
from swarmlet.node.runtime.gauges import describe_oom_kill, read_container_gauges, read_exit_gauges
from swarmlet.node.runtime.interface import ContainerUsage
from swarmlet.node.runtime.podman.responses import ContainerInspection, parse_response
from swarmlet.node.runtime.podman.state_cache import observation_from_inspection

ID = "7d1f" * 16
RECORDED = json.loads((Path(__file__).parent / "data/cgroups-v2.json").read_text())
MEMORY_STAT = "cache 1000\nrss 5000\ninactive_file 200\ntotal_inactive_file 300\n"


class Machine:
    """A folder with a `proc` and hierarchies, as the kernel shows them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.mounts: list[str] = ["22 1 0:21 / /proc rw - proc proc rw"]

    def write(self, path: str, text: str) -> None:
        file = self.folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def mount(self, at: str, kind: str, options: str, root: str = "/") -> None:
        self.mounts.append(f"30 1 0:30 {root} {self.folder / at} rw,nosuid shared:9 - {kind} {kind} {options}")

    def used(self, groups: str) -> ContainerUsage | None:
        return self._cgroups(groups).read_usage(42, ID)

    def shortage(self, groups: str) -> str:
        return describe_oom_kill(read_exit_gauges(self._cgroups(groups).find_directories(42, ID)))

    def _cgroups(self, groups: str) -> CgroupReader:
        self.write("proc/42/cgroup", groups)
        self.write("proc/self/mountinfo", "\n".join(self.mounts) + "\n")
        return CgroupReader(self.folder / "proc")


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_a_real_hosts_unified_hierarchy_is_understood(machine: Machine) -> None:
    for path, text in RECORDED["files"].items():
        machine.write(path, text.replace(" /sys/fs/cgroup ", f" {machine.folder}/sys/fs/cgroup "))
    cgroups, container = CgroupReader(machine.folder / "proc"), (RECORDED["pid"], RECORDED["id"])

    used, gauges = (
        cgroups.read_usage(*container),
        read_container_gauges(cgroups.find_directories(*container), container[0], machine.folder),
    )

    assert used == ContainerUsage(1.082111, 2_375_680), "the time as `podman stats` said it; no page was inactive"
    assert describe_oom_kill(gauges) == "ran out of memory (limit 16 MiB, peak 16 MiB)"


def test_the_engine_of_such_a_host_tells_of_the_lack_of_memory_by_itself() -> None:
    seen = observation_from_inspection(
        parse_response(ContainerInspection, json.dumps(RECORDED["out_of_memory"]).encode())
    )

    assert (seen.exit_code, seen.exit_reason) == (137, "ran out of memory")


def test_the_unified_hierarchy(machine: Machine) -> None:
    group = f"/machine.slice/libpod-{ID}.scope"
    machine.mount("sys/fs/cgroup", "cgroup2", "rw,nsdelegate")
    machine.write(f"sys/fs/cgroup{group}/cpu.stat", "usage_usec 2500000\nuser_usec 1\nsystem_usec 2\n")
    machine.write(f"sys/fs/cgroup{group}/memory.current", "6000\n")
    machine.write(f"sys/fs/cgroup{group}/memory.stat", "anon 5000\ninactive_file 300\n")

    assert machine.used(f"0::{group}\n") == ContainerUsage(2.5, 5700)
    assert machine.used(f"0::{group}/container\n") == ContainerUsage(2.5, 5700), (
        "a group that it made within is part of it"
    )


def test_hybrid_each_figure_comes_from_where_its_controller_is(machine: Machine) -> None:
    machine.mount("sys/fs/cgroup/cpuacct", "cgroup", "rw,cpu,cpuacct")
    machine.mount("sys/fs/cgroup/memory", "cgroup", "rw,memory")
    machine.mount("sys/fs/cgroup/unified", "cgroup2", "rw")
    machine.write(f"sys/fs/cgroup/cpuacct/libpod_parent/libpod-{ID}/cpuacct.usage", "1500000000\n")
    machine.write(f"sys/fs/cgroup/memory/libpod_parent/libpod-{ID}/memory.usage_in_bytes", "6000\n")
    machine.write(f"sys/fs/cgroup/memory/libpod_parent/libpod-{ID}/memory.stat", MEMORY_STAT)

    groups = f"8:memory:/libpod_parent/libpod-{ID}\n2:cpu,cpuacct:/libpod_parent/libpod-{ID}\n0::/\n"
    assert machine.used(groups) == ContainerUsage(1.5, 5700)


def test_a_mount_of_a_part_of_the_hierarchy(machine: Machine) -> None:
    machine.mount("sys/fs/cgroup", "cgroup2", "rw", root="/box")
    machine.write(f"sys/fs/cgroup/libpod-{ID}/cpu.stat", "usage_usec 1000000\n")
    machine.write(f"sys/fs/cgroup/libpod-{ID}/memory.current", "100\n")
    machine.write(f"sys/fs/cgroup/libpod-{ID}/memory.stat", "")

    assert machine.used(f"0::/box/libpod-{ID}\n") == ContainerUsage(1.0, 100)


def test_another_process_with_the_same_pid_is_not_taken_for_it(machine: Machine) -> None:
    machine.mount("sys/fs/cgroup", "cgroup2", "rw")
    machine.write("sys/fs/cgroup/system.slice/cpu.stat", "usage_usec 1000000\n")

    assert machine.used("0::/system.slice\n") is None


def test_one_that_is_gone_has_no_figures(machine: Machine) -> None:
    machine.mount("sys/fs/cgroup", "cgroup2", "rw")

    assert machine.used(f"0::/libpod-{ID}\n") is None


def test_what_the_kernel_ended_for_lack_of_memory_is_told_with_its_figures(machine: Machine) -> None:
    unified, memory = f"sys/fs/cgroup/libpod-{ID}", f"sys/fs/cgroup/memory/libpod-{ID}"
    for path, text in {
        f"{unified}/memory.events": "low 0\nhigh 0\nmax 31\noom 1\noom_kill 1\noom_group_kill 0\n",
        f"{unified}/memory.max": "16777216\n",
        f"{unified}/memory.peak": "16777216\n",
        f"{memory}/memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
        f"{memory}/memory.limit_in_bytes": "9223372036854771712\n",
        f"{memory}/memory.max_usage_in_bytes": "3221225472\n",
    }.items():
        machine.write(path, text)

    machine.mount("sys/fs/cgroup", "cgroup2", "rw")
    assert machine.shortage(f"0::/libpod-{ID}\n") == "ran out of memory (limit 16 MiB, peak 16 MiB)"
    machine.mount("sys/fs/cgroup/memory", "cgroup", "rw,memory")
    assert machine.shortage(f"8:memory:/libpod-{ID}\n0::/\n") == "ran out of memory (peak 3072 MiB)"

    machine.write(f"{memory}/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 0\n")
    assert machine.shortage(f"8:memory:/libpod-{ID}\n0::/\n") == ""


def test_the_unified_hierarchy_gives_all_figures_against_their_limits(machine: Machine) -> None:
    files = {
        "memory.events": "low 0\nmax 31\noom_kill 0\n",
        "memory.max": "max\n",
        "pids.current": "20\n",
        "pids.max": "20\n",
        "pids.events": "max 7\n",
        "cpu.stat": "usage_usec 9\nnr_periods 10\nnr_throttled 4\n",
        "container/cgroup.procs": "42\n43\n",
        "43/limits": "Max open files            2                 4096                 files\n",
        "43/fd/0": "",
    }
    for name, text in files.items():
        machine.write(name, text)

    gauges = read_container_gauges({"": machine.folder}, 42, machine.folder)

    assert (gauges.memory_events["max"], gauges.memory_limit_bytes, gauges.memory_peak_bytes) == (31, None, None)
    assert (gauges.pids, gauges.pids_limit, gauges.forks_refused, gauges.cpu_periods_throttled) == (20, 20, 7, 4)
    assert (gauges.open_files, gauges.open_files_limit) == (1, 2)
