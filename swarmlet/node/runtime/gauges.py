"""Read a container's resource usage and limits from cgroups and /proc. All functions block.

- cgroup v1, v2 and hybrid setups work.
- Files can vanish at any time and older kernels lack some, so each metric is read separately and may be None.

Sources: kernel documentation admin-guide/cgroup-v1/{memory,pids}.rst, admin-guide/cgroup-v2.rst; proc(5).
"""

import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice
from pathlib import Path

from swarmlet.model.evidence import ITEMS_MAX, TaskGauges
from swarmlet.model.ids import Address
from swarmlet.model.quantities import format_size
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY, PROC, UNIFIED, find_memory_cgroup, read_cgroup_int
from swarmlet.node.runtime.listeners import TCP_LISTEN
from swarmlet.node.runtime.processes import iter_processes

PROCESSES_MAX = 16
"""Maximum number of processes per container whose open files are counted."""
_FILES_LIMIT = re.compile(r"Max open files +(\d+)")
_ESTABLISHED = re.compile(r"^Tcp:(?: -?\d+){8} (\d+)", re.MULTILINE)
"""Matches the number of established TCP connections in /proc/net/snmp (`tcpCurrEstab` in RFC 4022)."""


def read_exit_gauges(cgroup_dirs: Mapping[str, Path]) -> TaskGauges:
    """Read the cgroup metrics that remain after a container exits. `cgroup_dirs` is keyed by controller."""
    values: dict[str, object] = {}
    if (memory := find_memory_cgroup(cgroup_dirs)) is not None:
        events = _read_key_values(memory.folder / memory.names.events)
        values["memory_peak_bytes"] = read_cgroup_int(memory.folder / memory.names.peak)
        values["memory_limit_bytes"] = read_cgroup_int(memory.folder / memory.names.limit)
        # Only cgroup v1 has a separate memory controller. Its counters get the names that v2 uses.
        if events and "memory" in cgroup_dirs:
            events = {
                "oom_kill": events.get("oom_kill", 0),
                "max": read_cgroup_int(memory.folder / "memory.failcnt") or 0,
            }
        values["memory_events"] = events

    if (pids_dir := _controller_dir(cgroup_dirs, "pids")) is not None:
        values["forks_refused"] = _read_key_values(pids_dir / "pids.events").get("max")
        values["pids_peak"] = read_cgroup_int(pids_dir / "pids.peak")
        values["pids_limit"] = read_cgroup_int(pids_dir / "pids.max")

    if (cpu_dir := _controller_dir(cgroup_dirs, "cpu")) is not None:
        periods = _read_key_values(cpu_dir / "cpu.stat")
        values["cpu_periods"] = periods.get("nr_periods")
        values["cpu_periods_throttled"] = periods.get("nr_throttled")
    return TaskGauges.model_validate(values)


def describe_oom_kill(gauges: TaskGauges) -> str:
    """Return a description of an OOM kill, or "" if there was none."""
    if not gauges.memory_events.get("oom_kill"):
        return ""
    sizes = {"limit": gauges.memory_limit_bytes, "peak": gauges.memory_peak_bytes}
    details = ", ".join(f"{name} {format_size(size)}" for name, size in sizes.items() if size is not None)
    return f"{OUT_OF_MEMORY} ({details})" if details else OUT_OF_MEMORY


def read_container_gauges(cgroup_dirs: Mapping[str, Path], pid: int, proc: Path = PROC) -> TaskGauges:
    """Read the resource metrics of a running container whose main process is `pid`."""
    values: dict[str, int | None] = {}
    if (memory := find_memory_cgroup(cgroup_dirs)) is not None:
        with suppress(OSError, ValueError):
            values["memory_bytes"] = memory.used_bytes()

    if (pids_dir := _controller_dir(cgroup_dirs, "pids")) is not None:
        values["pids"] = read_cgroup_int(pids_dir / "pids.current")
        # Under systemd, crun puts the processes into a group below the container's own.
        procs = _read_text_or_empty(pids_dir / "cgroup.procs") or _read_text_or_empty(
            pids_dir / "container/cgroup.procs"
        )
        member_pids = dict.fromkeys((pid, *map(int, procs.split())))  # the main process first, without duplicates
        values |= _read_open_file_usage(member_pids, proc)

    if established := _ESTABLISHED.search(_read_text_or_empty(proc / f"{pid}/net/snmp")):
        values["connections"] = int(established[1])
    # Combine these with the metrics that are also readable after an exit, such as the peak memory and the limits.
    return read_exit_gauges(cgroup_dirs).model_copy(update=values)


def read_process_session_gauges(leader: int) -> TaskGauges:
    """Sum the resource metrics of a process session, for tasks that have no cgroup."""
    members = [process for process in iter_processes({leader}) if not process.is_zombie]
    if not members:
        return TaskGauges()
    memory_bytes = sum(process.memory_pages for process in members) * os.sysconf("SC_PAGE_SIZE")
    files = _read_open_file_usage((process.pid for process in members), PROC)
    return TaskGauges(memory_bytes=memory_bytes, pids=len(members)).model_copy(update=files)


def listening_ports(pid: int) -> tuple[str, ...]:
    """List the listening TCP addresses in a process's network namespace. May take 20 ms (see `listeners`)."""
    addresses = []
    for table in ("tcp", "tcp6"):
        with suppress(OSError), (PROC / f"{pid}/net/{table}").open() as rows:
            # Skip the header line. The kernel lists listening sockets first, so any other state ends the search.
            rows_max = ITEMS_MAX // 2  # each of the two tables gets half of the limit
            for row in islice(rows, 1, rows_max):
                _, local, _, state, *_ = row.split()
                if int(state, 16) != TCP_LISTEN:
                    break
                host, _, port = local.partition(":")
                # The kernel prints an address as 32-bit words in host byte order.
                words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
                packed = b"".join(word.to_bytes(4, sys.byteorder) for word in words)
                addresses.append(str(Address(str(ip_address(packed)), int(port, 16))))

    # 127.0.0.11 is the address of the node's DNS server, not one of the task's own listeners.
    task_addresses = {address for address in addresses if not address.startswith("127.0.0.11:")}
    return tuple(sorted(task_addresses))


def _read_open_file_usage(pids: Iterable[int], proc: Path) -> dict[str, int]:
    """Return the open file count and limit of the process that is closest to its limit, or {} if none is readable."""
    usages = []
    for pid in islice(pids, PROCESSES_MAX):
        if limit := _FILES_LIMIT.search(_read_text_or_empty(proc / f"{pid}/limits")):
            with suppress(OSError):
                usages.append((len(os.listdir(proc / f"{pid}/fd")), int(limit[1])))  # noqa: PTH208 - there may be many
    if not usages:
        return {}

    def share_of_limit(usage: tuple[int, int]) -> float:
        open_files, files_limit = usage
        return open_files / max(files_limit, 1)

    used, allowed = max(usages, key=share_of_limit)
    return {"open_files": used, "open_files_limit": allowed}


def _controller_dir(cgroup_dirs: Mapping[str, Path], controller: str) -> Path | None:
    """Return a controller's cgroup v1 directory, or else the container's cgroup v2 directory."""
    return cgroup_dirs.get(controller) or cgroup_dirs.get(UNIFIED)


def _read_key_values(file: Path) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"^(\S+) (\d+)$", _read_text_or_empty(file), re.MULTILINE)}


def _read_text_or_empty(file: Path) -> str:
    try:
        return file.read_text()
    except OSError:
        return ""
