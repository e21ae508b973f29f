"""The lease guard: a process on the host that kills a container's PID 1 when its lease expires.

Usage: `python -m … LEASES TASK CONTAINER PID`. The command returns once the guard watches, and leaves it running.

- The kernel kills a container's other processes with its PID 1, so the guard needs no agent and no engine.
- It holds a descriptor of that process, so it never hits another one with the same number.
- It loads little, and nothing after its start, so it outlasts an upgrade that removes its release.
- It ignores the signals that ask a process to end, since the task would then run without a guard.
"""

import fcntl
import os
import select
import signal
import sys
from contextlib import suppress
from pathlib import Path

from swarmlet._util.syscalls import pidfd_open, pidfd_send_signal
from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.lease_files import LeaseFiles, boot_clock_s

POLL_S = 0.25
"""A timeout does not count the time of a suspend, so the guard never sleeps for longer."""
NO_LEASE_EXIT_CODE = 3
"""The command's status if it has killed the process at once."""


def locate_lock(leases: LeaseFiles, task: TaskId, pid: int) -> Path:
    """Return the file that is locked while a process has a guard."""
    return leases.directory_for(task) / f"guard-{pid}"


def main(folder: str, task: str, container: str, pid: str) -> int:
    """Start the guard. Raises `OSError` if it would be unable to kill the process."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    leases = LeaseFiles(Path(folder))
    process = pidfd_open(int(pid))
    if container not in Path("/proc", pid, "cgroup").read_text() + _read_parent_command(pid):
        raise ProcessLookupError(f"process {pid} does not belong to the container")
    pidfd_send_signal(process, 0)
    if leases.read(TaskId(task)) <= boot_clock_s():
        pidfd_send_signal(process, signal.SIGKILL)
        return NO_LEASE_EXIT_CODE

    lock_path = locate_lock(leases, TaskId(task), int(pid))
    lock = os.open(lock_path, os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(lock, fcntl.LOCK_SH)  # a second guard of the same process does no harm
    if os.fork() == 0:
        _detach()
        _watch(leases, TaskId(task), process)
        lock_path.unlink(missing_ok=True)
    return 0


def _read_parent_command(pid: str) -> str:
    """Return the command of a container's monitor, which names it even where it has no cgroup of its own."""
    parent = Path("/proc", pid, "stat").read_text(errors="replace").rpartition(")")[2].split()[1]
    return Path("/proc", parent, "cmdline").read_text(errors="replace")


def _detach() -> None:
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(null, descriptor)


def _watch(leases: LeaseFiles, task: TaskId, process: int) -> None:
    """Wait until the process exits. Kill it if the lease expires first, or if anything else goes wrong."""
    try:
        while (remaining_s := leases.read(task) - boot_clock_s()) > 0:
            if select.select([process], [], [], min(remaining_s, POLL_S))[0]:
                return
    finally:
        with suppress(ProcessLookupError):
            pidfd_send_signal(process, signal.SIGKILL)


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except OSError as error:
        sys.exit(str(error))
