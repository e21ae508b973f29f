"""Hedged attempts: try alternatives in order, without giving up on a slow one (RFC 8305, section 5)."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, TypeVar

OptionT = TypeVar("OptionT")
ResultT = TypeVar("ResultT")


async def find_first_result(
    options: Iterable[OptionT], attempt: Callable[[OptionT], Coroutine[Any, Any, ResultT | None]], delay_s: float
) -> ResultT | None:
    """Return the first result other than None, and cancel the remaining attempts.

    The next attempt starts when one returns None, or after `delay_s`. Each attempt must set its own timeout.
    """
    untried = list(options)
    untried.reverse()  # so that `pop` takes the first
    running = set[asyncio.Task[ResultT | None]]()
    try:
        while untried or running:
            if untried:
                running.add(asyncio.create_task(attempt(untried.pop())))
            done, running = await asyncio.wait(
                running, timeout=delay_s if untried else None, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                if (result := task.result()) is not None:
                    return result
        return None
    finally:
        for task in running:
            task.cancel()
        if running:
            await asyncio.wait(running)
