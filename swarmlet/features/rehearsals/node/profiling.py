"""One profile of a clone's volumes on this node.

A server that does not answer may be recovering, or its image may lack the tools to find it. Its tables would go
uncompared if it were taken for idle, so only its files and the earlier profile decide that.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from swarmlet.errors import SwarmletError
from swarmlet.features.databases.sql import ProfileFailed
from swarmlet.features.rehearsals.calls import describe_failure
from swarmlet.features.rehearsals.core.parts import split_profile
from swarmlet.features.rehearsals.core.profiles import Engine, VolumeProfile
from swarmlet.features.rehearsals.disk.messages import DataDirectory, ReadVolume, VolumePlan
from swarmlet.features.rehearsals.node.access import VolumeAccess
from swarmlet.features.rehearsals.servers.measuring import profile_server
from swarmlet.features.rehearsals.servers.session import ServerNotRunning
from swarmlet.model.volumes import Volume

START_TIMEOUT_S = 300.0
RETRY_S = 1.0


class ProfileRun:
    """Reads one volume at a time, to limit the load on the node, and sends the parts of their profiles."""

    def __init__(self, access: VolumeAccess, send: Callable[[VolumeProfile], Awaitable[None]]) -> None:
        self._access = access
        self._send = send
        self._directories_by_volume = defaultdict[str, list[str]](list)
        self._engines_by_volume = defaultdict[str, set[Engine]](set)

    async def run(self, volumes: Sequence[Volume], plans: Sequence[VolumePlan]) -> None:
        """Profile each volume by its plan. Failures are sent as the volume's errors."""
        failed_names = set[str]()
        # All servers come first, because a server may keep its logs on another volume.
        for step in (self._profile_servers, self._profile_files):
            for volume, plan in zip(volumes, plans, strict=True):
                if volume.name in failed_names:
                    continue
                try:
                    await step(volume, plan)
                except (SwarmletError, OSError) as error:
                    failed_names.add(volume.name)
                    message = describe_failure(f"Volume {volume.name} could not be read", error)
                    await self._send(VolumeProfile(volume.name, errors=(message,)))

    async def _profile_servers(self, volume: Volume, plan: VolumePlan) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            silent_directories = await self._profile_answering_servers(volume, plan)
            if not await self._expects_server(volume, plan, silent_directories):
                paths = tuple(directory.path for directory in silent_directories)
                await self._send(VolumeProfile(volume.name, idle_databases=paths))
                return
            if time.monotonic() >= deadline:
                error = _describe_silence(volume, silent_directories)
                await self._send(VolumeProfile(volume.name, errors=(error,)))
                return
            await asyncio.sleep(RETRY_S)

    async def _profile_answering_servers(self, volume: Volume, plan: VolumePlan) -> list[DataDirectory]:
        """Profile the servers that have not answered before, and return the directories on which none answers."""
        served_paths = self._directories_by_volume[volume.name]
        silent_directories = []
        for directory in await self._access.find_data_directories(volume):
            if directory.path in served_paths:
                continue
            profile = await self._profile_server(volume, plan, directory)
            if profile is None:
                silent_directories.append(directory)
                continue
            if directory.path in plan.idle_databases:
                error = (
                    f"The {directory.engine} server on volume {volume.name} started too late for its data to be "
                    "compared. Give its service a health check that waits for the server."
                )
                profile = VolumeProfile(volume.name, errors=(error,))
            served_paths.append(directory.path)
            for part in split_profile(profile):
                await self._send(part)
        return silent_directories

    async def _expects_server(self, volume: Volume, plan: VolumePlan, directories: Sequence[DataDirectory]) -> bool:
        """Return whether a server should answer on any of the directories."""
        # An upgrade may move the server to another directory. A release may also stop mounting the volume.
        has_lost_server = plan.had_servers and not self._directories_by_volume[volume.name]
        for directory in directories:
            if directory.is_in_use or (has_lost_server and await self._access.list_candidates(volume, directory)):
                return True
        return False

    async def _profile_server(self, volume: Volume, plan: VolumePlan, directory: DataDirectory) -> VolumeProfile | None:
        failure = None
        for task, execute, path in await self._access.list_candidates(volume, directory):
            try:
                databases = await profile_server(execute, directory.engine, path, plan.tables)
            except ServerNotRunning:
                continue
            except ProfileFailed as error:
                # This may be a sidecar, and a later container the server.
                failure = f"The {directory.engine} server on volume {volume.name} could not be read. {error}"
                continue
            for ref in task.volumes.values():
                self._engines_by_volume[ref.name].add(directory.engine)
            return VolumeProfile(volume.name, databases=tuple(databases), servers=(task.service,))
        if failure:
            return VolumeProfile(volume.name, errors=(failure,))
        return None

    async def _profile_files(self, volume: Volume, plan: VolumePlan) -> None:
        directories = tuple(self._directories_by_volume[volume.name])
        request = ReadVolume(plan, directories, frozenset(self._engines_by_volume[volume.name]))
        async with aclosing(self._access.inspect(volume, request, VolumeProfile)) as parts:
            async for part in parts:
                await self._send(replace(part, volume=volume.name))  # the jail speaks only for its own volume


def _describe_silence(volume: Volume, directories: Sequence[DataDirectory]) -> str:
    """Return the cause and the remedy for an expected server that has not answered."""
    if any(directory.is_in_use for directory in directories):
        return (
            f"A database server on volume {volume.name} did not answer. Check its log, and that its image has "
            "sh, grep and sed. If the volume has an old copy of a server's files, move that off the volume."
        )
    return (
        f"The database server no longer runs on volume {volume.name}, so it may have started WITHOUT ITS DATA. "
        "Check that the release keeps its data directory, which a new image may have moved."
    )
