"""Builders for runtime tests, and the `RuntimeHarness` adapter that lets one test run on all three runtimes."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import PublishedPort, TaskTemplate
from swarmlet.node.runtime.interface import (
    Container,
    ContainerEvent,
    ContainerId,
    ContainerSpec,
    EventKind,
    LogLine,
    Runtime,
)
from tests.node.runtime.no_images import NO_IMAGES

DEADLINE_S = 60.0
_numbers = itertools.count(1)


@dataclass(slots=True)
class RuntimeHarness:
    """A runtime, with hooks for controlling its containers."""

    kind: str
    runtime: Runtime
    image: str
    another: Callable[[], Runtime]
    """A second runtime of the same node, as after an agent's restart."""
    stranger: Callable[[], Runtime]
    """A runtime of another cluster on the same machine."""
    says: Callable[[TaskId, str], None]
    """Make a fake container print a line. Real containers print through their command."""
    ends: Callable[[TaskId, int], None]
    ignores_sigterm: Callable[[TaskId], None]
    loses_power: Callable[[ContainerId], None]
    """Simulate a reboot of the host, so that this container's exit goes unrecorded."""


def shell(script: str) -> tuple[str, ...]:
    return ("sh", "-c", script)


def a_spec(
    world: RuntimeHarness, script: str = "exec sleep 600", ports: tuple[int, ...] = (), **template: Any
) -> ContainerSpec:
    number = next(_numbers)
    published = tuple(PublishedPort(target=port, published=port) for port in ports)
    expected = {"image": world.image, "command": shell(script), "ports": published, **template}
    task = TaskId(f"task{number:04d}")
    return ContainerSpec(task, ServiceId("demo.web"), f"swarmlet-demo.web-{task}", TaskTemplate(**expected))


async def create_and_start(world: RuntimeHarness, spec: ContainerSpec) -> ContainerId:
    await world.runtime.ensure_image(NO_IMAGES, spec.template.image)
    container_id = await world.runtime.create(spec)
    await world.runtime.start(container_id)
    return container_id


async def inspect_container(runtime: Runtime, container_id: ContainerId) -> Container:
    return next(container for container in await runtime.list() if container.id == container_id)


async def eventually(condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait for a condition; `TimeoutError` when it doesn't come true in time."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if await condition():
                return
            await asyncio.sleep(0.02)


async def next_event(
    events: AsyncGenerator[ContainerEvent, None], kind: EventKind, container_id: ContainerId
) -> ContainerEvent:
    async with asyncio.timeout(DEADLINE_S):
        async for event in events:
            if event.kind is kind and event.container_id == container_id:
                return event
    raise AssertionError("the events ended")


async def all_lines(runtime: Runtime, container_id: ContainerId, tail: int | None = None) -> list[LogLine]:
    async with asyncio.timeout(DEADLINE_S), aclosing(runtime.logs(container_id, tail, follow=False)) as lines:
        return [line async for line in lines]


def texts(lines: list[LogLine]) -> list[str]:
    return [line.text for line in lines]


def all_command_lines() -> list[str]:
    """Return the command lines of all processes on this machine."""
    return [command for _, command in processes()]


def processes() -> list[tuple[int, str]]:
    found = []
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            with contextlib.suppress(OSError):
                found.append((int(process.name), (process / "cmdline").read_text().replace("\0", " ")))
    return found


WithFiles = Callable[[ContainerSpec, dict[FileMount, bytes]], ContainerSpec]
"""The type of the `with_files` fixture."""


def a_file(target: str, **options: Any) -> FileMount:
    return FileMount(target=target, content_base64="", source="file", value=target, **options)
