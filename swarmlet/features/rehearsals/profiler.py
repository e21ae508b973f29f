"""A voter's measurement of a clone's data, on whichever nodes its volumes are.

A failed measurement is never raised. It becomes one of the result's errors, and the rest may then be incomplete.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field

from msgspec import DecodeError, json

from swarmlet._util.channel import run_all
from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import ChangeSignal, wait_until
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.images.catalog.health import is_bundle_lost
from swarmlet.features.images.services import ImageServices
from swarmlet.features.rehearsals import calls
from swarmlet.features.rehearsals.calls import LockReport, MeasurementFailed, WatchRequest, describe_failure
from swarmlet.features.rehearsals.core.parts import join_parts
from swarmlet.features.rehearsals.core.profiles import Engine, FileProfile, TableLock, VolumeProfile
from swarmlet.features.rehearsals.disk.messages import FindCopies, VolumePlan, plan_volume
from swarmlet.model.bundles import DIRECTORY, BundleIndex
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.secrets import SECRET_VALUES
from swarmlet.model.volumes import MANAGED_CLASSES, Volume
from swarmlet.workloads.seeds import is_adopted

WATCH_START_TIMEOUT_S = 120.0
WATCH_END_TIMEOUT_S = 15.0


@dataclass
class LockWatch:
    """The result of `Profiler.watch_locks`, which is filled in when its block ends."""

    locks: list[TableLock] = field(default_factory=list)
    """The longest first."""
    errors: list[str] = field(default_factory=list)
    watches: Sequence["_RemoteWatch"] = ()

    def sum_durations_s(self) -> float:
        """Return the sum of each table's longest lock so far, which grows while a long lock is held."""
        total_s = 0.0
        for watch in self.watches:
            total_s += sum(lock.duration_s for lock in watch.report.locks)
        return total_s


class Profiler:
    """Profiles the data of clones, and watches their locks."""

    def __init__(self, agent: AgentContext) -> None:
        self._consensus = agent.consensus
        self._network = agent.get(ClusterComponent).network
        self._vault = agent.vault
        self._bundles = agent.get(ImageServices).bundles

    async def profile(self, stack: StackName, earlier: Sequence[VolumeProfile] = ()) -> list[VolumeProfile]:
        """Profile a clone's provisioned volumes, sorted by name, in the same way as the `earlier` profiles."""
        profiles = []
        volumes_by_node = defaultdict[NodeId, list[Volume]](list)
        for volume in self._consensus.replica.state.volumes_of_stack(stack):
            if volume.volume_class not in MANAGED_CLASSES:
                error = f"Volume {volume.name} is a host path or a share, which is not read. Use a named volume."
                profiles.append(VolumeProfile(volume.name, errors=(error,)))
            elif volume.is_provisioned:
                volumes_by_node[volume.node].append(volume)
        requests = [self._profile_node(node, volumes, earlier) for node, volumes in volumes_by_node.items()]
        for node_profiles in await run_all(*requests):
            profiles += node_profiles
        return sorted(profiles, key=lambda profile: profile.volume)

    async def find_copies(self, volume: Volume, query: FindCopies) -> list[FileProfile]:
        """Return the files of any volume that have certain contents.

        Like a profile, a search of the whole volume leaves out the files that a deploy has delivered.

        Raises:
            SwarmletError: If they cannot all be listed, as on a node that lacks the RPC.
            TimeoutError: If that takes too long.
        """
        request = calls.CopiesRequest(self._consensus.replica.state.revision, volume.name, query)
        async with asyncio.timeout(calls.PROFILE_TIMEOUT_S):
            delivered = await self._list_delivered_files(volume) if query.paths is None else {}
            stream = self._network.stream(volume.node, calls.FIND_COPIES, request)
            (profile,) = await _receive_profiles(stream, [volume.name])
        if profile.file_divisor > 1:
            raise MeasurementFailed("too many of its files are copies")
        return [file for file in profile.files if file.path not in delivered]

    @asynccontextmanager
    async def watch_locks(self, stack: StackName, profiles: Sequence[VolumeProfile]) -> AsyncIterator[LockWatch]:
        """Watch the locks in the databases of a clone's profiles during a block."""
        state = self._consensus.replica.state
        nodes = {volume.name: volume.node for volume in state.volumes_of_stack(stack)}
        watches = []
        for profile in profiles:
            paths = tuple(database.name for database in profile.databases if database.engine is Engine.SQLITE)
            if paths or profile.servers:
                has_servers = bool(profile.servers)
                request = WatchRequest(state.revision, profile.volume, paths, has_servers, profile.idle_databases)
                watches.append(_RemoteWatch(self._network, nodes.get(profile.volume), request))

        result = LockWatch(watches=watches)
        scope = TaskScope("lock watch")
        try:
            for watch in watches:
                scope.spawn(watch.run())
            await run_all(*(watch.confirm(WATCH_START_TIMEOUT_S) for watch in watches))
            yield result
            await run_all(*(watch.confirm(WATCH_END_TIMEOUT_S) for watch in watches))
        finally:
            await scope.close()
            for watch in watches:
                result.locks += watch.report.locks
                result.errors += filter(None, (*watch.report.errors, watch.error))
            result.locks.sort(key=lambda lock: -lock.duration_s)

    async def _profile_node(
        self, node: NodeId, volumes: Sequence[Volume], earlier: Sequence[VolumeProfile]
    ) -> list[VolumeProfile]:
        earlier_by_name = {profile.volume: profile for profile in earlier}
        try:
            async with asyncio.timeout(calls.PROFILE_TIMEOUT_S):
                plans = []
                for volume in volumes:
                    earlier_profile = earlier_by_name.get(volume.name, VolumeProfile(volume.name))
                    delivered = await self._list_delivered_files(volume)
                    plans.append(await asyncio.to_thread(plan_volume, earlier_profile, delivered))
                return await self._fetch_profiles(node, plans)
        except (SwarmletError, OSError, DecodeError) as error:  # which includes the timeout
            profiles = []
            for volume in volumes:
                message = describe_failure(f"Volume {volume.name} could not be read", error)
                profiles.append(VolumeProfile(volume.name, errors=(message,)))
            return profiles

    async def _fetch_profiles(self, node: NodeId, plans: Sequence[VolumePlan]) -> list[VolumeProfile]:
        request = calls.ProfileRequest(self._consensus.replica.state.revision, tuple(plans))
        return await _receive_profiles(
            self._network.stream(node, calls.PROFILE, request), [plan.volume for plan in plans]
        )

    async def _list_delivered_files(self, volume: Volume) -> dict[str, str]:
        """Return the signatures of the files in the last version of a project's directory that a volume received."""
        state = self._consensus.replica.state
        seed = state.tables[SECRET_VALUES].objects.get(volume.delivery.value) if volume.delivery else None
        if seed is None or seed.value.bundle is None or is_bundle_lost(state, seed.value.bundle):
            return {}  # so every file counts as data
        index = BundleIndex.model_validate_json(self._vault.load_envelope(state, seed.value).decrypt())
        belongs_to_services = is_adopted(state, volume)
        signatures = {}
        for entry in (await self._bundles.read_listing(index)).entries:
            # A database is delivered only once, and is data from then on. So are the files of an adopted volume.
            is_data = entry.is_database or (belongs_to_services and not entry.is_tracked)
            if entry.signature != DIRECTORY and not is_data:
                signatures[entry.path] = entry.signature
        return signatures


async def _receive_profiles(stream: AsyncGenerator[bytes, None], volumes: Sequence[str]) -> list[VolumeProfile]:
    """Join the parts that a node sends into one profile for each volume."""
    parts = defaultdict[str, list[VolumeProfile]](list)
    buffer = calls.LineBuffer()
    size_bytes = 0
    async with aclosing(stream) as chunks:
        async for chunk in chunks:
            size_bytes += len(chunk)
            if size_bytes > calls.PROFILE_BYTES_MAX:
                raise MeasurementFailed("the profiles of its node's volumes are too large")
            for line in buffer.feed(chunk):
                part = json.decode(line, type=VolumeProfile)
                parts[part.volume].append(part)
                await asyncio.sleep(0)  # buffered chunks arrive without a pause for the event loop
    if parts.keys() != set(volumes):
        raise MeasurementFailed("its node gave an incomplete answer")
    return [await asyncio.to_thread(join_parts, volume, parts[volume]) for volume in volumes]


class _RemoteWatch:
    """The latest report on the locks of one volume."""

    def __init__(self, network: PeerNetwork, node: NodeId | None, request: WatchRequest) -> None:
        self._network = network
        self._node = node
        self._request = request
        self._changed = ChangeSignal()
        self._report_count = 0
        self.report = LockReport()
        self.error = ""

    async def run(self) -> None:
        try:
            if self._node is not None:
                async with aclosing(self._network.stream(self._node, calls.WATCH_LOCKS, self._request)) as reports:
                    async for report in reports:
                        self.report = report
                        self._report_count += 1
                        self._changed.notify()
        except SwarmletError as error:
            self._fail(error)
        else:
            self._fail(MeasurementFailed("its databases are gone"))

    async def confirm(self, timeout_s: float) -> None:
        """Wait for a fresh report that all databases are being watched, or else record an error."""
        fresh_count = self._report_count + 2  # the next report may be on its way already

        def is_decided() -> bool:
            is_fresh = self._report_count >= fresh_count
            return bool(self.error) or (is_fresh and (self.report.is_watching or bool(self.report.errors)))

        try:
            async with asyncio.timeout(timeout_s):
                await wait_until(is_decided, self._changed)
        except TimeoutError:
            self._fail(MeasurementFailed("a database or its node did not answer"))

    def _fail(self, error: SwarmletError) -> None:
        self.error = describe_failure(f"Locks on volume {self._request.volume} may have been missed", error)
        self._changed.notify()
