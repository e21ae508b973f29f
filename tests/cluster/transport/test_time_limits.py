import asyncio

import pytest

from swarmlet.cluster.transport import time_limits
from swarmlet.cluster.transport.time_limits import CoarseTimeouts
from tests.cluster.transport.transport_builders import until


@pytest.fixture(autouse=True)
def a_fine_grain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_limits, "RESOLUTION_S", 0.005)


async def test_a_timeout_cancels_only_the_expired_operation() -> None:
    limits, ended = CoarseTimeouts(), list[str]()

    async def work(name: str, done: asyncio.Event) -> str:
        try:
            await done.wait()
            return name
        finally:
            ended.append(name)

    done = asyncio.Event()
    patient = asyncio.create_task(limits.wait_for(60, work("patient", done)))
    with pytest.raises(TimeoutError):
        await limits.wait_for(0.01, work("hasty", asyncio.Event()))
    assert ended == ["hasty"]
    done.set()
    assert await patient == "patient"


async def test_errors_and_cancellation_propagate_unchanged() -> None:
    limits = CoarseTimeouts()

    async def fail() -> None:
        raise ConnectionRefusedError

    with pytest.raises(ConnectionRefusedError):
        await limits.wait_for(1, fail())
    waiting = asyncio.create_task(limits.wait_for(60, asyncio.Event().wait()))
    await until(lambda: bool(limits._deadlines))
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_an_operation_with_slow_cleanup_is_cancelled_only_once() -> None:
    limits, cancelled = CoarseTimeouts(), 0

    async def stubborn() -> None:
        nonlocal cancelled
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled += 1
            await asyncio.sleep(0.05)
            raise

    with pytest.raises(TimeoutError):
        await limits.wait_for(0.01, stubborn())
    assert cancelled == 1


async def test_the_timer_stops_when_no_timeouts_are_pending() -> None:
    limits = CoarseTimeouts()
    assert await limits.wait_for(1, asyncio.sleep(0, "done")) == "done"

    await until(lambda: limits._timer is None)
