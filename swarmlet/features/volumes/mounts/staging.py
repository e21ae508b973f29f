"""Bind-mount host paths at names that no task can replace with symbolic links, for the container engine to use.

`storage.helper.staging` explains this staging.
"""

import asyncio
import errno
import hashlib
import json
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.mounts.decisions import select_confined_paths
from swarmlet.features.volumes.storage.helper import STAGING_NAME
from swarmlet.features.volumes.storage.helper.staging import PathFailure, PathRequest
from swarmlet.features.volumes.storage.jobs import Job
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.spec import Mount
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import (
    ContainerFailed,
    ContainerRuntimeError,
    StagedPath,
    VolumeUnavailable,
    raise_if_resources_exhausted,
)
from swarmlet.node.runtime.podman.host_paths import describe_link, describe_missing_source

STAGING_TIMEOUT_S = 20.0


class HostPathStager:
    """Stages the confined host paths of containers on this node."""

    def __init__(self, state: Callable[[], ClusterState], store: VolumeStore, *, has_containers: bool) -> None:
        """Create the stager. If the runtime has no containers, there are no mounts, so nothing is staged."""
        self._state = state
        self._store = store
        self._has_containers = has_containers
        self._locks: WeakValueDictionary[TaskId, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def stage(
        self, owner: TaskId, service: ServiceId, mounts: Iterable[Mount]
    ) -> AsyncIterator[Mapping[str, StagedPath]]:
        """Stage a container's confined host paths for the block, and yield them by their targets.

        An owner's paths get the same staged names each time, so a container can be started again.

        Raises:
            VolumeUnavailable: If a path has a symbolic link, or its file system or the helper does not respond.
            ContainerFailed: If a path is missing.
        """
        mounts_by_target = {mount.target: mount for mount in mounts}
        paths = select_confined_paths(self._state(), service, mounts_by_target.values())
        if not paths or not self._has_containers:
            yield {}
            return

        requests = {}
        staged_paths = {}
        for target, path in paths.items():
            # Hashing the target gives each mount a plain file name that is the same at every start.
            name = hashlib.sha256(target.encode()).hexdigest()[:16]
            requests[target] = PathRequest(name, path, mounts_by_target[target].may_create_source_directory)
            staged_paths[target] = StagedPath(path, str(self._store.directory / STAGING_NAME / owner / name))

        # A cancelled operation may still be releasing the same names.
        async with self._locks.setdefault(owner, asyncio.Lock()), AsyncExitStack() as jobs:
            await self._start_holder(jobs, owner, requests)
            yield staged_paths

    async def _start_holder(self, jobs: AsyncExitStack, owner: TaskId, requests: Mapping[str, PathRequest]) -> None:
        """Start the helper job that keeps the paths mounted until `jobs` is closed, and wait until they are mounted."""
        paths = ", ".join(request.path for request in requests.values())
        try:
            async with asyncio.timeout(STAGING_TIMEOUT_S):
                await asyncio.to_thread(self._store.directory.mkdir, 0o700, parents=True, exist_ok=True)
                holder = self._store.helper.start("stage", owner=owner, paths=list(requests.values()))
                job = await jobs.enter_async_context(holder)
                jobs.callback(job.close_input)
                failure = await _read_reply(job)
        except TimeoutError:
            raise VolumeUnavailable(f"{paths} does not respond on this node: check its file system") from None
        except (StorageError, OSError) as error:
            raise VolumeUnavailable(f"{paths} cannot be mounted on this node: {error}") from None
        for target, request in requests.items():
            if failure is not None and failure.name == request.name:
                raise _to_error(failure, request.path, target)


async def _read_reply(job: Job) -> PathFailure | None:
    """Read the job's JSON line, and return the failure that it reports; None if all paths were staged."""
    line = b""
    while not line.endswith(b"\n"):
        chunk = await job.read()
        if not chunk:
            await job.wait()  # raises the job's own error, if it has failed
            raise StorageError("the volume helper did not reply")
        line += chunk
    fields = json.loads(line)
    return None if fields is None else PathFailure(*fields)


def _to_error(failure: PathFailure, path: str, target: str) -> ContainerRuntimeError:
    if failure.errno == errno.ELOOP:
        return VolumeUnavailable(describe_link(failure.link))
    if failure.errno == errno.ENOENT:
        return ContainerFailed(describe_missing_source(path, target))
    message = f"{path}, to be mounted on {target}, can't be opened on this node: {os.strerror(failure.errno)}"
    # If the message shows that the host is out of descriptors, memory or space, the container is not at fault.
    raise_if_resources_exhausted(message)
    return ContainerFailed(message)
