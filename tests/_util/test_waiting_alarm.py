"""An alarm rings when the moment that was set last has come, and not at those that were set before."""

import asyncio
import time

from swarmlet._util.waiting import TIMER_STEP_S, DeadlineTimer

DEADLINE_S = 30.0


async def rings_at(alarm: DeadlineTimer) -> float:
    async with asyncio.timeout(DEADLINE_S):
        await alarm.wait()
    return time.monotonic()


async def test_it_rings_at_its_moment_and_once() -> None:
    alarm = DeadlineTimer()
    for _ in range(2):
        moment = time.monotonic() + 0.05
        alarm.set(moment)

        assert await rings_at(alarm) >= moment - TIMER_STEP_S


async def test_a_moment_that_moves_on_wakes_nobody() -> None:
    alarm = DeadlineTimer()
    waiting = asyncio.create_task(rings_at(alarm))
    await asyncio.sleep(0)
    began = time.monotonic()
    for step in range(1, 11):  # without a wait in between, in which a moment could really come
        alarm.set(began + step * 0.05)

    assert await waiting >= began + 0.5 - TIMER_STEP_S


async def test_a_moment_that_comes_nearer_counts_at_once() -> None:
    alarm = DeadlineTimer()
    alarm.set(time.monotonic() + 2 * DEADLINE_S)
    alarm.set(time.monotonic() + 0.01)

    await rings_at(alarm)


async def test_it_can_be_rung_by_hand_before_anybody_waits() -> None:
    alarm = DeadlineTimer()
    alarm.fire()

    await rings_at(alarm)
