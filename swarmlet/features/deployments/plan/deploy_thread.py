"""The thread for the steps of a plan whose cost grows with the stack. They must work on a copy of the state."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
_THREAD = ThreadPoolExecutor(1, "deploy")
"""All deploys share one thread, so that no number of them can occupy the threads that the leader needs."""


async def run_in_deploy_thread(step: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in the thread that all deploys share, and return its result."""
    return await asyncio.wrap_future(_THREAD.submit(step, *args, **kwargs))
