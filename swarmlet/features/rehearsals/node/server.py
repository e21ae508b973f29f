"""The handlers of the RPCs that measure volumes.

They serve only clones, since reading everything loads a database. The exception is the search for copies, which opens
no database, and reads only files of certain sizes.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from typing import Any

from msgspec import json
from msgspec.structs import replace

from swarmlet._util.task_scope import TaskScope
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.rehearsals.calls import (
    CopiesRequest,
    LockReport,
    MeasurementFailed,
    ProfileRequest,
    WatchRequest,
)
from swarmlet.features.rehearsals.core.profiles import VolumeProfile
from swarmlet.features.rehearsals.node.access import VolumeAccess
from swarmlet.features.rehearsals.node.profiling import ProfileRun
from swarmlet.features.rehearsals.node.watching import VolumeWatch
from swarmlet.features.sessions.node_sessions import NodeSessions
from swarmlet.features.volumes.interfaces import VolumeFiles
from swarmlet.model.volumes import Volume
from swarmlet.node.local_tasks import LocalTaskTable

CATCH_UP_TIMEOUT_S = 10.0
REPORT_INTERVAL_S = 0.25
CHUNK_BYTES = 256 << 10
QUEUED_CHUNKS_MAX = 4

_Send = Callable[[VolumeProfile], Awaitable[None]]


class MeasurementServer:
    """Serves the measurements of this node's volumes. Each ends when its caller leaves."""

    def __init__(self, agent: AgentContext) -> None:
        self._consensus = agent.consensus
        self._access = VolumeAccess(agent.get(VolumeFiles), agent.get(LocalTaskTable), agent.get(NodeSessions))

    async def profile(self, request: ProfileRequest) -> AsyncGenerator[bytes, None]:
        """Serve `PROFILE`."""
        await self._catch_up(request.revision)
        volumes = [self._require_volume(plan.volume) for plan in request.plans]

        async def profile(send: _Send) -> None:
            await ProfileRun(self._access, send).run(volumes, request.plans)

        async with aclosing(_stream_parts(profile)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def find_copies(self, request: CopiesRequest) -> AsyncGenerator[bytes, None]:
        """Serve `FIND_COPIES`."""
        await self._catch_up(request.revision)
        volume = self._require_local_volume(request.volume)

        async def find(send: _Send) -> None:
            async with aclosing(self._access.inspect(volume, request.query, VolumeProfile)) as parts:
                async for part in parts:
                    await send(replace(part, volume=volume.name))

        async with aclosing(_stream_parts(find)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def watch_locks(self, request: WatchRequest) -> AsyncGenerator[LockReport, None]:
        """Serve `WATCH_LOCKS`."""
        await self._catch_up(request.revision)
        volume = self._require_volume(request.volume)
        watch = VolumeWatch(self._access, volume, request)
        async with _running(watch.run()) as task:
            while not task.done():
                if self._require_volume(volume.name).ref != volume.ref:
                    raise MeasurementFailed("the volume was replaced")
                yield watch.report()
                await asyncio.sleep(REPORT_INTERVAL_S)
            task.result()

    async def _catch_up(self, revision: int) -> None:
        if self._consensus.replica.state.revision < revision:
            await self._consensus.read_barrier(CATCH_UP_TIMEOUT_S)

    def _require_volume(self, name: str) -> Volume:
        state = self._consensus.replica.state
        stored = state.volumes.get(name)
        if stored is None or not state.is_copy(stored.value.stack):
            raise MeasurementFailed(f"{name} is not a volume of a clone")
        return self._require_local_volume(name)

    def _require_local_volume(self, name: str) -> Volume:
        stored = self._consensus.replica.state.volumes.get(name)
        if stored is None or stored.value.node != self._consensus.node_id:
            raise MeasurementFailed(f"{name} has moved to another node")
        return stored.value


async def _stream_parts(produce: Callable[[_Send], Coroutine[Any, Any, None]]) -> AsyncGenerator[bytes, None]:
    """Yield the parts that a function sends, as lines of JSON in chunks, and empty chunks while it is silent."""
    chunks = asyncio.Queue[bytes](QUEUED_CHUNKS_MAX)

    async def send(part: VolumeProfile) -> None:
        line = json.encode(part) + b"\n"
        for start in range(0, len(line), CHUNK_BYTES):
            await chunks.put(line[start : start + CHUNK_BYTES])

    async with _running(produce(send)) as task:
        while not (task.done() and chunks.empty()):
            try:
                async with asyncio.timeout(REPORT_INTERVAL_S):
                    chunk = await chunks.get()
            except TimeoutError:
                chunk = b""
            yield chunk
        task.result()


@asynccontextmanager
async def _running(work: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run work during a block. A `TaskGroup` around a `yield` would cancel the generator's consumer instead."""
    scope = TaskScope("measurement")
    try:
        yield scope.spawn(work, is_error_handled=True)
    finally:
        await scope.close()
