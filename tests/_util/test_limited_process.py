"""Calls in a child process with limits."""

import asyncio
import os
import re
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from swarmlet._util.limited_process import ChildFailed, LimitedProcess, LimitExceeded, ProcessLimits

LIMITS = ProcessLimits(cpu_s=0.3, memory_bytes=128 << 20, result_bytes=1 << 20, timeout_s=120.0, idle_s=5.0)
PROCESS = LimitedProcess(LIMITS)


async def wait_until_gone(pid: int) -> None:
    async with asyncio.timeout(60):
        while await asyncio.to_thread(Path(f"/proc/{pid}").exists):  # noqa: ASYNC110 - no event reports this
            await asyncio.sleep(0.02)


async def test_one_child_serves_consecutive_calls() -> None:
    assert await PROCESS.call("a", os.getpid) == await PROCESS.call("b", os.getpid) != os.getpid()


@pytest.mark.parametrize(
    ("function", "limit"),
    [
        (partial(re.fullmatch, "(a+)+", "a" * 100 + "b"), "0.3 s of CPU time"),
        (partial(bytearray, 256 << 20), "128 MiB of memory"),
        (partial(bytes, 2 << 20), "1 MiB for the result"),
    ],
)
async def test_a_violation_fails_its_own_call_only(function: Callable[[], object], limit: str) -> None:
    bad, good = await asyncio.gather(
        PROCESS.call("a", function), PROCESS.call("b", partial(abs, -1)), return_exceptions=True
    )

    assert isinstance(bad, LimitExceeded) and str(bad) == limit
    assert good == 1


async def test_a_caller_with_many_calls_takes_turns_with_the_others(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    os.mkfifo(gate)

    # The first call lasts until all the others have been made.
    _, second, third, other, _ = await asyncio.gather(
        PROCESS.call("a", gate.read_bytes),
        *(PROCESS.call(caller, time.monotonic_ns) for caller in "aab"),
        asyncio.to_thread(gate.write_bytes, b""),
    )

    assert other < second < third


async def test_an_exception_is_not_blamed_on_the_input() -> None:
    with pytest.raises(ChildFailed, match="status 1"):
        await PROCESS.call("a", partial(int, "x"))


async def test_a_stopped_child_is_replaced_and_an_idle_child_exits() -> None:
    with pytest.raises(ChildFailed):
        await LimitedProcess(LIMITS._replace(timeout_s=0.1)).call("a", partial(signal.raise_signal, signal.SIGSTOP))

    await wait_until_gone(await LimitedProcess(LIMITS._replace(idle_s=0.05)).call("a", os.getpid))
