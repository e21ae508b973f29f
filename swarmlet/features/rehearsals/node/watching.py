"""The observation of the locks in the databases on one of this node's volumes."""

import asyncio
from collections.abc import Iterable
from contextlib import aclosing

from typing_extensions import override

from swarmlet._util.channel import run_all
from swarmlet.features.databases.locks import HeldLock
from swarmlet.features.databases.sql import ProfileFailed
from swarmlet.features.rehearsals.calls import STALL_TIMEOUT_S, LockReport, MeasurementFailed, WatchRequest
from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.core.profiles import TableLock
from swarmlet.features.rehearsals.disk.messages import DataDirectory, WatchSqlite
from swarmlet.features.rehearsals.node.access import VolumeAccess
from swarmlet.features.rehearsals.servers.measuring import watch_locks
from swarmlet.features.rehearsals.servers.session import ServerNotRunning
from swarmlet.model.volumes import Volume

RECONNECT_S = 0.5
LOCKS_REPORTED_MAX = 200


class _ServerTracker(LockTracker):
    """The locks of the servers that follow each other on one data directory."""

    is_connected = False
    error = ""

    @override
    def observe(self, now_s: float, locks: Iterable[HeldLock]) -> None:
        self.is_connected = True
        super().observe(now_s, locks)


class VolumeWatch:
    """Watches a volume's SQLite files and servers."""

    def __init__(self, access: VolumeAccess, volume: Volume, request: WatchRequest) -> None:
        self._access = access
        self._volume = volume
        self._request = request
        self._trackers: list[_ServerTracker] = []
        self._sqlite_locks: list[TableLock] | None = None if request.sqlite_paths else []
        """None until the first observation."""

    async def run(self) -> None:
        """Watch until cancelled. Raises `SwarmletError`."""
        await run_all(self._watch_sqlite(), self._watch_servers())

    def report(self) -> LockReport:
        """Return the longest locks so far."""
        lacks_servers = self._request.has_servers and not self._trackers
        is_watching = self._sqlite_locks is not None and not lacks_servers
        locks = list(self._sqlite_locks or ())
        for tracker in self._trackers:
            is_watching &= tracker.is_connected
            locks += tracker.list_locks()
        locks.sort(key=lambda lock: -lock.duration_s)
        errors = tuple(tracker.error for tracker in self._trackers if tracker.error)
        return LockReport(is_watching, tuple(locks[:LOCKS_REPORTED_MAX]), errors)

    async def _watch_sqlite(self) -> None:
        if not self._request.sqlite_paths:
            return
        request = WatchSqlite(self._request.sqlite_paths)
        async with aclosing(self._access.inspect(self._volume, request, list[TableLock])) as answers:
            try:
                while True:
                    async with asyncio.timeout(STALL_TIMEOUT_S):
                        self._sqlite_locks = await anext(answers)
            except (TimeoutError, StopAsyncIteration):
                raise MeasurementFailed("the program that watches SQLite has stopped") from None

    async def _watch_servers(self) -> None:
        if self._request.has_servers:
            directories = await self._access.find_data_directories(self._volume)
            served = [directory for directory in directories if directory.path not in self._request.idle_databases]
            await run_all(*map(self._watch_server, served))

    async def _watch_server(self, directory: DataDirectory) -> None:
        """Follow the server on a data directory from one container to the next."""
        tracker = _ServerTracker()
        self._trackers.append(tracker)
        while True:
            for _, execute, path in await self._access.list_candidates(self._volume, directory):
                try:
                    await watch_locks(execute, directory.engine, path, tracker)
                except ServerNotRunning:
                    pass
                except ProfileFailed as error:
                    tracker.error = f"Locks on volume {self._volume.name} may have been missed. {error}"
                tracker.is_connected = False
            await asyncio.sleep(RECONNECT_S)
