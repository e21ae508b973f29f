"""Restart background loops that fail, so that one bug or one tenant's input does not end the process."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import structlog

from swarmlet._util.backoff import Backoff

log = structlog.get_logger()

Loop = Callable[[], Coroutine[Any, Any, None]]
"""Starts a background loop. It must be safe to call again after the loop has raised an exception."""

RESTART_BACKOFF = Backoff(initial_s=0.2, max_s=30.0)
RECOVERED_AFTER_S = 60.0
"""A restarted loop counts as a problem until it has run for this long."""


class LoopSupervisor:
    """Runs loops, restarts each one with backoff when it raises an exception, and reports recent failures."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._failures: dict[str, tuple[float, str]] = {}
        """By loop name: when it is restarted, and the type of its error."""

    async def run(self, loop: Loop, name: str = "") -> None:
        """Run a loop until it returns or is cancelled. Problems name its function, unless it is given a `name`."""
        name = name or _name_of(loop)
        failures = 0
        while True:
            started_at = self._clock()
            try:
                return await loop()
            except Exception as error:
                had_recovered = self._clock() - started_at >= RECOVERED_AFTER_S
                failures = 1 if had_recovered else failures + 1
                delay_s = RESTART_BACKOFF.delay_s(failures)
                log.exception("loop_failed", loop=name, retry_s=delay_s)
                # Store only the error's type. Every user can see `problems()`, and the error's message may quote a
                # tenant's data.
                self._failures[name] = self._clock() + delay_s, type(error).__name__
            await asyncio.sleep(delay_s)

    def problems(self) -> list[str]:
        """Return one line for each loop that has failed recently."""
        return [
            f"internal error ({error}) in {name}, which is restarted: see the agent's log"
            for name, (restarted_at, error) in sorted(self._failures.items())
            if self._clock() < restarted_at + RECOVERED_AFTER_S
        ]


def _name_of(loop: Loop) -> str:
    return (loop.func if isinstance(loop, partial) else loop).__qualname__
