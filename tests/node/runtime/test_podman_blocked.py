"""Tests that a task that makes Podman hang on its container does not affect the node's other containers."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from swarmlet.node.runtime.interface import ContainerState
from swarmlet.node.runtime.podman import client_pool, listing, runtime
from swarmlet.node.runtime.processes import is_container_process
from tests.node.runtime.podman_service import PodmanService
from tests.node.runtime.runtime_builders import RuntimeHarness, a_spec, create_and_start, eventually, inspect_container

PIPES = "for f in passwd group; do busybox rm -f /etc/$f; busybox mkfifo /etc/$f; done; exec sleep 600"


async def test_containers_that_block_podman_are_named_and_others_still_restart(
    podman: RuntimeHarness, podman_engine: PodmanService, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module, name in ((client_pool, "SLOW_S"), (listing, "LIST_TIMEOUT_S"), (runtime, "BLOCKED_S")):
        monkeypatch.setattr(module, name, 0.5)
    victim = await create_and_start(podman, a_spec(podman, "exec sleep 600"))
    await podman.runtime.list()
    hostile = [await create_and_start(podman, a_spec(podman, PIPES)) for _ in range(client_pool.READERS_MAX)]
    with podman_engine.client() as client:
        pids = [client.containers.get(container).attrs["State"]["Pid"] for container in hostile]
    pipes = [Path(f"/proc/{pid}/root/etc/{name}") for pid in pids for name in ("passwd", "group")]

    async def has_pipes() -> bool:
        return all(map(Path.is_fifo, pipes))

    async def are_named() -> bool:
        return {container.id for container in await podman.runtime.list() if container.blocks_engine} == {*hostile}

    async def is_killed() -> bool:
        return not is_container_process(hostile[0], pids[0])

    await eventually(has_pipes)
    held = [os.open(pipe, os.O_RDWR) for pipe in pipes]  # Podman reads until these are closed
    folders = [os.open(pipe.parent, os.O_RDONLY) for pipe in pipes]
    calls: list[asyncio.Future[Any]] = [
        asyncio.ensure_future(podman.runtime.execute(container, ("true",), 60)) for container in hostile
    ]
    try:
        await eventually(are_named)

        await podman.runtime.stop(victim, 0)
        await podman.runtime.start(victim)
        assert (await inspect_container(podman.runtime, victim)).state is ContainerState.RUNNING

        await eventually(are_named)
        calls.append(asyncio.ensure_future(podman.runtime.stop(hostile[0], 60)))
        await eventually(is_killed)
    finally:
        for pipe, folder, descriptor in zip(pipes, folders, held, strict=True):
            with suppress(OSError):
                os.unlink(pipe.name, dir_fd=folder)
            os.close(folder)
            os.close(descriptor)
        await asyncio.gather(*calls, return_exceptions=True)

    async def has_recovered() -> bool:
        return not any(container.blocks_engine for container in await podman.runtime.list())

    await eventually(has_recovered)
