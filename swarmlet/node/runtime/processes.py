"""List host processes, kill a command with all its descendants, and watch for exits.

A command is started with a tag in the environment variable `EXEC_TAG_VARIABLE`, which its children inherit. Tagged
processes are killed, and so are their descendants, which may have cleared their environment. Otherwise a hanging probe
would leak processes until the container reached its PID limit.

Children are killed first, so that their parents can reap them. Orphans go to the container's PID 1, and if that is not
an init, their zombies count against the limit too.

If the engine uses another PID namespace, nothing is found, and the processes end only with their container.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet._util.syscalls import pidfd_open

EXEC_TAG_VARIABLE = "SWARMLET_EXEC"
SCANS_MAX = 10
"""Each scan finds the processes that were started while earlier ones were being killed."""
RESCAN_DELAY_S = 0.05
CHILDREN_FIRST_SCANS = 4
"""After this many scans, parents are killed with their children, since some respawn forever."""
ACTIVE_STATES = ("R", "D")
"""Runnable, and in an uninterruptible wait; see proc_pid_stat(5)."""


class ProcessStat(NamedTuple):
    """One process's entry in /proc; see proc_pid_stat(5)."""

    pid: int
    name: str
    parent: int
    session: int
    cpu_ticks: int
    """CPU time in clock ticks, including that of reaped children."""
    memory_pages: int
    is_zombie: bool
    """Whether it has exited, but its parent has not reaped it yet."""


def iter_processes(sessions: Container[int] | None = None) -> Iterator[ProcessStat]:
    """Yield the visible processes, optionally only those in `sessions`. Blocks, so call it from a thread."""
    for name in os.listdir("/proc"):  # noqa: PTH208 - a path for each would cost more than all the rest
        if name.isdigit():
            try:
                if sessions is not None and os.getsid(int(name)) not in sessions:
                    continue
                pid_and_name, _, rest = Path("/proc", name, "stat").read_text(errors="replace").rpartition(")")
            except OSError:
                continue  # it exited during the scan
            state, parent, _, session, *later_fields = rest.split()
            yield ProcessStat(
                pid=int(name),
                name=pid_and_name.partition("(")[2],
                parent=int(parent),
                session=int(session),
                cpu_ticks=sum(map(int, later_fields[7:11])),  # utime, stime, cutime and cstime
                memory_pages=int(later_fields[17]),  # rss
                is_zombie=state == "Z",
            )


def count_active_threads(thread_ids: Iterable[int]) -> int:
    """Count the threads that run, or wait for a CPU or a disk. Blocks."""
    count = 0
    for thread_id in thread_ids:
        with suppress(OSError):  # it has exited
            stat = Path(f"/proc/{thread_id}/task/{thread_id}/stat").read_text(errors="replace")
            state = stat.rpartition(")")[2].split()[0]
            count += state in ACTIVE_STATES
    return count


def list_session_threads(sessions: Container[int]) -> list[int]:
    """List the ids of all threads in some process sessions. Blocks."""
    thread_ids: list[int] = []
    for process in iter_processes(sessions):
        with suppress(OSError):  # it has exited
            thread_ids += [int(path.name) for path in Path(f"/proc/{process.pid}/task").iterdir()]
    return thread_ids


def kill_tagged_processes(
    tag: str, is_candidate: Callable[[int], bool] = lambda _: True, initial_pids: Iterable[int] = ()
) -> None:
    """Kill all processes tagged with `tag`, and their descendants. Blocks for up to half a second.

    `initial_pids` are pids already known to belong to the command.
    """
    known_pids = set(initial_pids)
    for scan in range(SCANS_MAX):
        candidates = [process for process in iter_processes() if not process.is_zombie and is_candidate(process.pid)]
        matching_pids = _find_tagged_tree(candidates, f"{EXEC_TAG_VARIABLE}={tag}".encode(), known_pids)
        # Stop once the command's processes have been seen and are all gone. Otherwise they may be yet to start.
        if known_pids and not matching_pids:
            return
        known_pids |= matching_pids

        # The first scans spare the parents, so that they can reap their killed children and leave no zombies.
        spared_parents: set[int] = set()
        if scan < CHILDREN_FIRST_SCANS:
            spared_parents = {process.parent for process in candidates if process.pid in matching_pids}
        for pid in matching_pids - spared_parents:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(RESCAN_DELAY_S)


def _find_tagged_tree(candidates: list[ProcessStat], tag_assignment: bytes, known_pids: set[int]) -> set[int]:
    """Return the pids of the tagged and known processes, and of all their descendants.

    A process counts as a descendant if its parent or session leader matches, or is in `known_pids` but has since
    exited.
    """
    matching_pids = {
        process.pid for process in candidates if process.pid in known_pids or _has_tag(process.pid, tag_assignment)
    }
    # Add one generation of descendants per round, until a round finds no new process.
    while True:
        ancestors = matching_pids | known_pids
        descendants = {process.pid for process in candidates if {process.parent, process.session} & ancestors}
        if descendants <= matching_pids:
            return matching_pids
        matching_pids |= descendants


def _has_tag(pid: int, tag_assignment: bytes) -> bool:
    try:
        return tag_assignment in Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return False  # it exited, or we lack permission


def is_container_process(container_id: str, pid: int, named_in: str = "cgroup") -> bool:
    """Return whether a pid belongs to a container. False if the engine uses another PID namespace.

    Pass `named_in="cmdline"` to check for its conmon. Do not call this on the event loop: it blocks while the kernel
    adds or removes cgroups.
    """
    try:
        return container_id in Path(f"/proc/{pid}/{named_in}").read_text()
    except OSError:
        return False


class ProcessExitWatcher:
    """Watcher that calls `on_exit(name)` on the event loop, once, when a process exits.

    It uses pidfds (Linux 5.3), which work for non-children, cost nothing while idle and fire within a millisecond. A
    pid may be reused before its pidfd is opened, so the caller must verify the process after `add` and `drop` it on a
    mismatch.
    """

    def __init__(self, on_exit: Callable[[str], None]) -> None:
        self._on_exit = on_exit
        self._pidfds: dict[str, int] = {}

    def add(self, name: str, pid: int) -> bool:
        """Start watching a process. Return False if it is already watched or gone, or pidfds are unavailable."""
        if name in self._pidfds:
            return False
        try:
            fd = pidfd_open(pid)
        except OSError:
            return False
        self._pidfds[name] = fd
        asyncio.get_running_loop().add_reader(fd, self._handle_exit, name)
        return True

    def drop(self, name: str) -> None:
        """Stop watching a process."""
        fd = self._pidfds.pop(name, None)
        if fd is not None:
            asyncio.get_running_loop().remove_reader(fd)
            os.close(fd)

    def close(self) -> None:
        """Stop watching all processes."""
        for name in list(self._pidfds):
            self.drop(name)

    def _handle_exit(self, name: str) -> None:
        self.drop(name)
        self._on_exit(name)
