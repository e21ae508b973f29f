"""A container's log: from conmon's file where the agent can read that, else from the engine.

The engine's own stream does not say when a rotation has cost it lines. Reading the file also takes no lock of the
engine, so it does not delay a restart.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path

from swarmlet.node.runtime.interface import ContainerId, ContainerState, LogLine
from swarmlet.node.runtime.log_files import read_lines
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.observer import Observer
from swarmlet.node.runtime.podman.streams import log_lines


async def container_log(
    engine: Engine, observer: Observer, container_id: ContainerId, tail: int | None, follow: bool
) -> AsyncGenerator[LogLine, None]:
    def running() -> bool:
        last = observer.ledger.last(container_id)
        return last is not None and last.running and not engine.is_closed

    seen = observer.ledger.last(container_id)
    if seen is None or not await asyncio.to_thread(os.access, seen.log_path, os.R_OK):
        seen = await observer.refresh(container_id)
    if seen.state is ContainerState.CREATED:
        return
    if await asyncio.to_thread(os.access, seen.log_path, os.R_OK):
        async with aclosing(read_lines(Path(seen.log_path), tail, follow, running)) as lines:
            async for line in lines:
                yield line
        return
    async with engine.streams.logs(container_id, tail, follow and seen.running) as reader:
        async for line in log_lines(reader):
            yield line
