"""One profile of a clone's volumes on this node."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from swarmlet.errors import SwarmletError
from swarmlet.features.rehearsals.calls import describe_failure
from swarmlet.features.rehearsals.core.parts import split_profile
from swarmlet.features.rehearsals.core.profiles import Engine, VolumeProfile
from swarmlet.features.rehearsals.disk.messages import DataDirectory, ReadVolume, VolumePlan
from swarmlet.features.rehearsals.node.access import VolumeAccess
from swarmlet.features.rehearsals.servers.measuring import profile_server
from swarmlet.features.rehearsals.servers.session import ProfileFailed, ServerNotRunning
from swarmlet.model.volumes import Volume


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
        for directory in await self._access.find_data_directories(volume):
            profile = await self._profile_server(volume, plan, directory)
            if not profile.idle_databases:
                self._directories_by_volume[volume.name].append(directory.path)
            for part in split_profile(profile):
                await self._send(part)

    async def _profile_server(self, volume: Volume, plan: VolumePlan, directory: DataDirectory) -> VolumeProfile:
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
        return VolumeProfile(volume.name, idle_databases=(directory.path,))

    async def _profile_files(self, volume: Volume, plan: VolumePlan) -> None:
        directories = tuple(self._directories_by_volume[volume.name])
        request = ReadVolume(plan, directories, frozenset(self._engines_by_volume[volume.name]))
        async with aclosing(self._access.inspect(volume, request, VolumeProfile)) as parts:
            async for part in parts:
                await self._send(replace(part, volume=volume.name))  # the jail speaks only for its own volume
