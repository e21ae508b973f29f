"""The tasks of one owner: whoever starts them waits for their end.

`asyncio.TaskGroup` ends all tasks when one fails; connections must not do that to each other. A `TaskScope`
logs a task's unexpected failure instead, and `close` cancels what still runs and waits for it.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

import structlog

log = structlog.get_logger()
T = TypeVar("T")


class TaskScope:
    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, T], *, is_heard: bool = False) -> asyncio.Task[T]:
        """After `close` the task is cancelled before it begins: bytes may still arrive while connections end.

        `is_heard`: the caller looks how it ended, so a failure is not logged here.
        """
        if self._loop is None:
            self._loop = asyncio.get_running_loop()  # asking for it each time costs a system call
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard if is_heard else self._ended)
        if self._closed:
            task.cancel()
        return task

    async def close(self) -> None:
        self._closed = True
        # Cancelling may make a task start its clean-up only; each is waited for, whatever it raises.
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(set(self._tasks))

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("task_failed", scope=self._name, exc_info=error)
