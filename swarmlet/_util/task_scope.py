"""A group of asyncio tasks that fail independently.

`asyncio.TaskGroup` cancels all tasks when one fails, which is wrong for unrelated connections. A `TaskScope` logs the
failure instead.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

import structlog

log = structlog.get_logger()
T = TypeVar("T")


class TaskScope:
    """An owner of asyncio tasks that logs their failures and cancels them on close."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, T], *, is_error_handled: bool = False) -> asyncio.Task[T]:
        """Start a task in this scope.

        After `close` the task is cancelled before it starts, since data may still arrive during shutdown. Set
        `is_error_handled` if the caller checks the result, so that a failure is not logged here.
        """
        if self._loop is None:
            self._loop = asyncio.get_running_loop()  # cached, because each lookup costs a system call
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard if is_error_handled else self._on_task_done)
        if self._closed:
            task.cancel()
        return task

    async def close(self) -> None:
        """Cancel all tasks and wait for them to finish."""
        self._closed = True
        # A cancelled task may still run cleanup code, so wait for each one regardless of its exception.
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(set(self._tasks))

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("task_failed", scope=self._name, exc_info=error)
