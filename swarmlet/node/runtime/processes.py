"""This host's processes: what the kernel says of each, how a command is ended with all that came of it, and exits.

A command is started with its name in `MARK` of its environment, which all that it starts inherits. What bears it is
ended, and what descends from such a process (one may clear its environment), however they have rearranged themselves. A
probe that hangs would otherwise leave a few behind each time, until its container's limit of processes is reached and
the task itself can start none.

The youngest generation goes first, and its parents have a moment to take note of that. What loses its parent falls to
the container's first process, and where that is no init, dead processes stay and count against the limit as well.

Where the processes can't be seen (the engine counts them in another namespace) none is found, and the end of their
container is what remains.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MARK = "SWARMLET_EXEC"
SCANS_MAX = 10
"""Each finds what was started while the processes that were found before were being ended."""
LOOK_AGAIN_S = 0.05
PATIENT_SCANS = 4
"""After so many, parents are ended with their children: some start new ones for ever."""


class Process(NamedTuple):
    """See proc_pid_stat(5)."""

    pid: int
    name: str
    parent: int
    session: int
    cpu_ticks: int
    """Its own, and of children that ended and that it took note of."""
    memory_pages: int
    is_dead: bool
    """Its parent has yet to take note of it."""


def processes(sessions: Container[int] | None = None) -> Iterator[Process]:
    """Those that can be seen, or those of them in some sessions. Reads a file for each: call it from a thread."""
    for name in os.listdir("/proc"):  # noqa: PTH208 - a path for each would cost more than all the rest
        if name.isdigit():
            try:
                if sessions is not None and os.getsid(int(name)) not in sessions:
                    continue
                named, _, rest = Path("/proc", name, "stat").read_text(errors="replace").rpartition(")")
            except OSError:
                continue  # it ended while we looked
            state, parent, _, session, *others = rest.split()
            yield Process(
                pid=int(name),
                name=named.partition("(")[2],
                parent=int(parent),
                session=int(session),
                cpu_ticks=sum(map(int, others[7:11])),
                memory_pages=int(others[17]),
                is_dead=state == "Z",
            )


def end_marked(command: str, is_candidate: Callable[[int], bool] = lambda _: True, leaders: Iterable[int] = ()) -> None:
    """SIGKILL, until nothing is found any more. Blocks for up to half a second. `leaders`: known to be its own."""
    known = set(leaders)
    for scan in range(SCANS_MAX):
        candidates = [each for each in processes() if not each.is_dead and is_candidate(each.pid)]
        found = _of_command(candidates, f"{MARK}={command}".encode(), known)
        if known and not found:
            return
        known |= found
        parents = {each.parent for each in candidates if each.pid in found} if scan < PATIENT_SCANS else set()
        for pid in found - parents:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(LOOK_AGAIN_S)


def _of_command(candidates: list[Process], mark: bytes, known: set[int]) -> set[int]:
    """Those that are marked, and those whose parent or session leader is, or was, one of them."""
    found = {each.pid for each in candidates if each.pid in known or _bears(each.pid, mark)}
    while more := {each.pid for each in candidates if {each.parent, each.session} & (found | known)} - found:
        found |= more
    return found


def _bears(pid: int, mark: bytes) -> bool:
    try:
        return mark in Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return False  # it ended, or is not ours to look into


def is_process_of(container_id: str, pid: int, named_in: str = "cgroup") -> bool:
    """Whether the process is that container's: not where the engine counts pids in another namespace.

    Its monitor (conmon, which waits for its end) is `named_in` its command line. Not to be asked on the event loop: the
    kernel lets it wait while it makes or removes control groups.
    """
    try:
        return container_id in Path(f"/proc/{pid}/{named_in}").read_text()
    except OSError:
        return False


class ExitWatch:
    """Tells the end of processes, each once, by `on_exit(name)` from the event loop.

    Within a millisecond, also of one that is not our child, and at no cost while it runs: a pidfd (Linux 5.3) becomes
    readable then. It never changes its meaning, but a pid may have been given to another process before it is opened:
    whoever adds one looks whose it is afterwards, and drops a stranger's.
    """

    def __init__(self, on_exit: Callable[[str], None]) -> None:
        self._on_exit = on_exit
        self._fds: dict[str, int] = {}

    def add(self, name: str, pid: int) -> bool:
        """Whether it is watched from now on: not when it was already, when it is gone, or where pidfds don't work."""
        if name in self._fds:
            return False
        try:
            fd = os.pidfd_open(pid)
        except OSError:
            return False
        self._fds[name] = fd
        asyncio.get_running_loop().add_reader(fd, self._ended, name)
        return True

    def drop(self, name: str) -> None:
        fd = self._fds.pop(name, None)
        if fd is not None:
            asyncio.get_running_loop().remove_reader(fd)
            os.close(fd)

    def close(self) -> None:
        for name in list(self._fds):
            self.drop(name)

    def _ended(self, name: str) -> None:
        self.drop(name)
        self._on_exit(name)
