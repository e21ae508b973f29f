"""`DeadlineTimer` fires at the most recently set deadline, and not at earlier settings."""

import asyncio
import time

from swarmlet._util.waiting import TIMER_STEP_S, DeadlineTimer

DEADLINE_S = 30.0


async def rings_at(alarm: DeadlineTimer) -> float:
    async with asyncio.timeout(DEADLINE_S):
        await alarm.wait()
    return time.monotonic()


async def test_the_timer_fires_once_at_its_deadline() -> None:
    alarm = DeadlineTimer()
    for _ in range(2):
        moment = time.monotonic() + 0.05
        alarm.set(moment)

        assert await rings_at(alarm) >= moment - TIMER_STEP_S


async def test_a_postponed_deadline_does_not_fire_early() -> None:
    alarm = DeadlineTimer()
    waiting = asyncio.create_task(rings_at(alarm))
    await asyncio.sleep(0)
    began = time.monotonic()
    for step in range(1, 11):  # no await in between, during which a deadline could expire
        alarm.set(began + step * 0.05)

    assert await waiting >= began + 0.5 - TIMER_STEP_S


async def test_an_earlier_deadline_takes_effect_immediately() -> None:
    alarm = DeadlineTimer()
    alarm.set(time.monotonic() + 2 * DEADLINE_S)
    alarm.set(time.monotonic() + 0.01)

    await rings_at(alarm)


async def test_the_timer_can_be_fired_manually_before_waiting() -> None:
    alarm = DeadlineTimer()
    alarm.fire()

    await rings_at(alarm)
