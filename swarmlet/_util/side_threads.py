"""Threads for records of deaths and diagnoses, whose cost depends on what tasks print.

Healing waits for the loop's default threads, so this work must not fill them.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
THREADS = 3
_POOL = ThreadPoolExecutor(THREADS, "side")


def start_side_threads() -> None:
    """Before the event loop runs: whoever starts a thread waits until it gets a processor and the interpreter."""
    all_started = threading.Event()
    try:
        for _ in range(THREADS):
            _POOL.submit(all_started.wait)
    finally:
        all_started.set()


async def to_side_thread(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """As `asyncio.to_thread`."""
    return await asyncio.get_running_loop().run_in_executor(_POOL, partial(work, *args, **kwargs))
