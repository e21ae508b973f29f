"""Tests that concurrent callers share a call, but never one that began before they asked."""

import asyncio
from itertools import count

from swarmlet._util.shared_call import SharedCall


async def test_callers_that_arrive_during_a_call_share_the_next_one() -> None:
    shared, numbers = SharedCall[int](), count(1)

    async def call() -> int:
        await asyncio.sleep(0)
        return next(numbers)

    assert await asyncio.gather(*(shared.run(call) for _ in range(4))) == [1, 2, 2, 2]
    assert await shared.run(call) == 3


async def test_failed_call_is_repeated_for_the_next_caller() -> None:
    shared, numbers = SharedCall[int](), count(1)
    failure = OSError()

    async def call() -> int:
        await asyncio.sleep(0)
        number = next(numbers)
        if number == 2:
            raise failure
        return number

    results = await asyncio.gather(*(shared.run(call) for _ in range(4)), return_exceptions=True)
    assert results == [1, failure, 3, 3]
