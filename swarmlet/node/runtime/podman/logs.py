"""Read container logs from conmon's file if the agent has access, otherwise through the engine.

The file is preferred because the engine's stream does not report lines lost to rotation, and because reading it takes
no engine lock that could delay a restart.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path

from swarmlet.node.runtime.interface import ContainerId, ContainerState, LogLine, Pause
from swarmlet.node.runtime.log_files import read_lines
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.observer import ContainerObserver
from swarmlet.node.runtime.podman.streams import log_lines


async def container_log(
    engine: PodmanEngine,
    observer: ContainerObserver,
    container_id: ContainerId,
    tail: int | None,
    follow: bool,
    pause: Pause = None,
) -> AsyncGenerator[LogLine, None]:
    """Yield the last `tail` log lines (None for all), then, with `follow`, new ones until the container exits."""

    def is_running() -> bool:
        last_observation = observer.state_cache.last_observation(container_id)
        return last_observation is not None and last_observation.running and not engine.is_closed

    observation = observer.state_cache.last_observation(container_id)
    # Lenient check: an unreadable file only causes a new inspection.
    if observation is None or not await asyncio.to_thread(os.access, observation.log_path, os.R_OK):
        observation = await observer.refresh(container_id)
    # A container that has never started has no log.
    if observation.state is ContainerState.CREATED:
        return
    # Lenient check: an unreadable log is read through Podman's API instead.
    if await asyncio.to_thread(os.access, observation.log_path, os.R_OK):
        async with aclosing(read_lines(Path(observation.log_path), tail, follow, is_running, pause)) as lines:
            async for line in lines:
                yield line
        return
    async with engine.streams.logs(container_id, tail, follow and observation.running) as reader:
        async for line in log_lines(reader):
            yield line
