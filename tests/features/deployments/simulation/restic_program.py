"""A model of the restic program and its locks on an S3 server, below the real `Restic` class.

restic takes a lock for as long as it writes, and removes it when it ends or gets SIGINT. After any other end, the lock
stays. `Restic` runs on an event loop that turns only inside `ResticProgram.step`.
"""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import patch

from swarmlet.features.backups import restic
from swarmlet.model.backups import RepositoryAccess
from swarmlet.model.ids import NodeId

if TYPE_CHECKING:
    from tests.features.deployments.simulation.cluster import ReleaseSimulation

URL = "s3:https://storage.example/backups"
LOOP_TURNS = 8
"""Enough for every task to reach a restic that takes time."""
EXCLUSIVE_COMMANDS = ("forget", "prune")


class Lock(NamedTuple):
    repository: str
    node: NodeId
    is_exclusive: bool


class _Process:
    """One run of restic, in place of a `ChildProcess`."""

    def __init__(self, node: NodeId, release_lock: Callable[["_Process"], object]) -> None:
        self.node = node
        self.stdout = asyncio.StreamReader()
        self.stderr = asyncio.StreamReader()
        self.ends_at = 0.0
        self._release_lock = release_lock
        self._status = asyncio.get_running_loop().create_future()

    def exit(self, status: int = 0, output: str = "") -> None:
        if not self._status.done():
            self._release_lock(self)
            self.stdout.feed_data(output.encode())
            self.stdout.feed_eof()
            self.stderr.feed_eof()
            self._status.set_result(status)

    async def interrupt(self) -> None:
        self.exit(130)

    async def wait(self) -> int:
        return int(self._status.result() if self._status.done() else await asyncio.shield(self._status))


class ResticProgram:
    def __init__(self, simulation: "ReleaseSimulation") -> None:
        self._sim = simulation
        self._loop = asyncio.new_event_loop()
        self.locks: dict[str, Lock] = {}
        self.orphaned_ids: set[str] = set()
        """The locks whose agent has died while it held them, so that nothing could remove them."""
        self._lock_ids: dict[_Process, str] = {}
        """The locks of the running processes."""

    def open(self, node: NodeId, repository: str) -> restic.Restic:
        # The access key tells the model which host runs a command.
        access = RepositoryAccess(url=f"{URL}/{repository}", password="-", access_key=node, secret_key="-")
        return restic.Restic(access, Path(), None, "")

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        return self._loop.create_task(work)

    def kill_processes(self, node: NodeId) -> None:
        for process in [process for process in self._lock_ids if process.node == node]:
            self.orphaned_ids.add(self._lock_ids.pop(process))

    def step(self) -> None:
        for process in [process for process in self._lock_ids if process.ends_at <= self._sim.now]:
            process.exit()
        if asyncio.all_tasks(self._loop):
            with patch.object(restic, "start_child", self._start), patch("shutil.which", str):
                self._loop.run_until_complete(self._turn())

    def close(self) -> None:
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        self.step()
        self._loop.close()

    async def _turn(self) -> None:
        for _ in range(LOOP_TURNS):
            await asyncio.sleep(0)

    @asynccontextmanager
    async def _start(self, argv: Sequence[str], *, env: Mapping[str, str], **_pipes: int) -> AsyncIterator[_Process]:
        process = _Process(NodeId(env["AWS_ACCESS_KEY_ID"]), self._release_lock)
        self._execute(process, env["RESTIC_REPOSITORY"], argv[argv.index("--no-cache") + 1 :])
        try:
            yield process
        finally:
            self._lock_ids.pop(process, None)  # SIGKILL

    def _release_lock(self, process: _Process) -> None:
        self.locks.pop(self._lock_ids.pop(process, ""), None)

    def _execute(self, process: _Process, repository: str, arguments: Sequence[str]) -> None:
        locks = {id_: lock for id_, lock in self.locks.items() if lock.repository == repository}
        match arguments:
            case ["list", "locks", *_]:
                process.exit(output="\n".join(locks))
            case ["cat", "lock", *_, id_]:
                host = socket.gethostname() if locks[id_].node == process.node else f"host-{locks[id_].node}"
                process.exit(output=json.dumps({"hostname": host, "exclusive": locks[id_].is_exclusive}))
            case ["unlock", *options]:
                # No schedule lasts for the 30 minutes after which a plain `unlock` removes a lock.
                for id_ in locks if "--remove-all" in options else ():
                    del self.locks[id_]
                process.exit()
            case [command, *_]:
                self._work_with_lock(process, Lock(repository, process.node, command in EXCLUSIVE_COMMANDS), locks)

    def _work_with_lock(self, process: _Process, lock: Lock, present_locks: Mapping[str, Lock]) -> None:
        if any(lock.is_exclusive or other.is_exclusive for other in present_locks.values()):
            process.stderr.feed_data(b"unable to create lock in backend: repository is already locked")
            process.exit(1)
            return
        id_ = f"lock{self._sim.next_id()}"
        self.locks[id_] = lock
        self._lock_ids[process] = id_
        process.ends_at = self._sim.now + self._sim.draw_upload_s()
