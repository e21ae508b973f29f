"""The agent's side of freezing containers: see `helper/freezer.py`."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from urllib.parse import unquote

from swarmlet._util.channel import run_with_background
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.helper import FROZEN_NAME
from swarmlet.features.volumes.storage.jobs import STOP_TIMEOUT_S, HelperClient, Job

EXTENSION_S = 5.0
"""How far each renewal moves the deadline of a freeze. If the agent hangs, containers thaw after this time."""
EXTEND_EVERY_S = 0.5

Work = Callable[[], Awaitable[object]]


Freeze = Callable[[Work, float], Awaitable[None]]
"""Runs work while nothing writes to a group of volumes, for at most the given seconds. Raises `StorageError`."""


async def run_unfrozen(work: Work, _limit_s: float) -> None:
    """Run work without freezing anything. This is the `Freeze` for data to which no container writes."""
    await work()


class Freezer:
    """Freezes containers through the helper."""

    def __init__(self, directory: Path, helper: HelperClient) -> None:
        self._records = directory / FROZEN_NAME
        self._helper = helper

    async def run_frozen(self, cgroups: Sequence[str], work: Work, latest_end: Callable[[], float]) -> None:
        """Run work while cgroups are frozen. Raises `StorageError` if they were thawed before it had finished.

        `latest_end` returns the monotonic time by which the cgroups must be thawed. That time may move later.
        """

        def find_deadline() -> float:
            return min(time.monotonic() + EXTENSION_S, latest_end())

        async def extend(job: Job) -> None:
            while True:
                await asyncio.sleep(EXTEND_EVERY_S)
                is_helper_reading = await job.write(f"{find_deadline()}\n".encode())
                if not is_helper_reading:
                    return await job.wait()  # raises the reason why the freeze has ended

        try:
            async with self._helper.start("freeze", cgroups=list(cgroups), deadline=find_deadline()) as job:
                try:
                    # The helper prints one line as soon as all cgroups are frozen, and thaws them when its input ends.
                    is_frozen = bool(await asyncio.wait_for(job.read(), STOP_TIMEOUT_S))
                    if is_frozen:
                        await run_with_background(_call(work), extend(job))
                finally:
                    job.close_input()
                await asyncio.wait_for(job.wait(), STOP_TIMEOUT_S)
                if not is_frozen:
                    raise StorageError("the containers were not frozen")
        except (StorageError, TimeoutError) as error:
            await self._helper.run("thaw", cgroups=list(cgroups))  # in case the job was killed
            raise error if isinstance(error, StorageError) else StorageError("the helper did not respond") from None

    async def thaw_leftovers(self) -> None:
        """Thaw the containers whose freeze was killed together with the previous agent."""
        if cgroups := await asyncio.to_thread(lambda: [unquote(file.name) for file in self._records.glob("*")]):
            await self._helper.run("thaw", cgroups=cgroups)


async def _call(work: Work) -> None:
    """Wrap work in a coroutine, which `run_with_background` requires."""
    await work()
