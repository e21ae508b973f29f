"""Gives each run of a leased container a guard (`guard_process`), which kills it when the lease expires.

The guard is outside the container, so the program has the same PID, environment, signals and input as without a lease.

- The guard begins between the container's set-up and its program's first instruction.
- The container mounts a *ticket*, an empty directory that exists only during such a start. So the engine refuses every
  other start, as by an administrator, or by a request that has timed out.
- A guard that has been killed is replaced at the next renewal.
"""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import structlog

import swarmlet
from swarmlet._util import strict_paths
from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.lease_files import LeaseFiles
from swarmlet.node.runtime.podman import guard_process
from swarmlet.node.runtime.podman.container_spec import read_only_bind_mount
from swarmlet.node.runtime.podman.state_cache import ContainerObservation

TICKET_TARGET = "/dev/.swarmlet-lease"
"""In the container's own tmpfs, so it leaves no trace in the root file system, and works if that is read-only."""
START_TIMEOUT_S = 30.0

log = structlog.get_logger()


class LeaseGuards:
    """The guards of one node's leased containers."""

    def __init__(self, leases: LeaseFiles, folder: Path) -> None:
        """`folder` is that of `leases`."""
        self._leases = leases
        self._folder = folder
        self._thread = ThreadPoolExecutor(1, "lease-guards")
        self._pending_check: Future[None] | None = None

    def is_leased(self, task: TaskId) -> bool:
        """Return whether a task's container was created for a lease, or the task has had one.

        Blocks briefly. Raises `ContainerFailed` if that is unknown.
        """
        try:
            return strict_paths.is_dir(self._leases.directory_for(task))
        except OSError as error:
            raise ContainerFailed(f"cannot read the task's lease: {error}") from None

    def describe_ticket(self, task: TaskId) -> dict[str, Any]:
        """Return the mount without whose source the container does not start."""
        return read_only_bind_mount(self._locate_ticket(task), TICKET_TARGET)

    @contextmanager
    def issue_ticket(self, task: TaskId) -> Iterator[None]:
        """Let the engine create or set up a task's container. Raises `OSError`."""
        self._leases.prepare(task)
        ticket = self._locate_ticket(task)
        ticket.mkdir(exist_ok=True)
        try:
            yield
        finally:
            with suppress(FileNotFoundError):
                ticket.rmdir()

    def start(self, container: ContainerObservation) -> bool:
        """Guard a container that is set up or runs. Return False if it was killed, since it has no lease.

        Blocks. Raises `ContainerFailed` if it cannot be guarded.
        """
        arguments = [str(self._folder), container.task, container.id, str(container.pid)]
        # The agent's other variables may hold credentials, or give it another clock.
        environment = {"PYTHONPATH": str(Path(swarmlet.__file__).parents[1])}
        argv = [sys.executable, "-P", "-S", "-m", guard_process.__name__, *arguments]
        try:
            done = subprocess.run(
                argv, env=environment, cwd="/", capture_output=True, text=True, timeout=START_TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ContainerFailed(f"its lease guard did not start: {error}") from None
        if done.returncode not in (0, guard_process.NO_LEASE_EXIT_CODE):
            remedy = "run the agent as the same user and in the same PID namespace as Podman"
            raise ContainerFailed(f"its lease guard did not start ({done.stderr.strip()[-200:]}): {remedy}")
        return done.returncode == 0

    def replace_missing(self, observations: Iterable[ContainerObservation]) -> None:
        """Guard the leased containers that run without a guard. Does not block, and skips while it is still at it."""
        if self._pending_check is None or self._pending_check.done():
            running = [container for container in observations if container.running]
            self._pending_check = self._thread.submit(self._replace_missing, running)

    def close(self) -> None:
        """Release the thread. The guards stay."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _replace_missing(self, running: list[ContainerObservation]) -> None:
        leases = self._leases.all()
        for container in running:
            if container.task in leases and not self._has_guard(container):
                try:
                    self.start(container)
                except ContainerFailed as error:  # usually it has just exited
                    log.info("podman.lease_guard_not_replaced", task=container.task, reason=str(error))

    def _has_guard(self, container: ContainerObservation) -> bool:
        try:
            lock = os.open(guard_process.locate_lock(self._leases, container.task, container.pid), os.O_RDONLY)
        except OSError:
            return False
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(lock)
        return False

    def _locate_ticket(self, task: TaskId) -> Path:
        return self._leases.directory_for(task) / "ticket"
