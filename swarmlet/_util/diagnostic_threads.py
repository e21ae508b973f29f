"""A separate thread pool for crash records and diagnoses, whose cost depends on task output.

Self-healing uses the event loop's default executor, so this work must not exhaust it.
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


def start_diagnostic_threads() -> None:
    """Start the pool's threads before the event loop runs, because starting a thread blocks until it is scheduled."""
    # The pool starts a new thread only if none is idle, so keep each thread busy until all exist.
    all_started = threading.Event()
    try:
        for _ in range(THREADS):
            _POOL.submit(all_started.wait)
    finally:
        all_started.set()


async def run_in_diagnostic_thread(work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in the diagnostics thread pool, like `asyncio.to_thread`."""
    return await asyncio.get_running_loop().run_in_executor(_POOL, partial(work, *args, **kwargs))
