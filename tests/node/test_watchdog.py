"""Tests that the watchdog reports a blocked event loop with its stack, but not an idle or CPU-starved loop."""

import asyncio
import linecache
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import pytest
import uvloop
from structlog.testing import capture_logs

from swarmlet.node.watchdog import EventLoopWatchdog, LoopPing, run_queue_delay_s

DEADLINE_S = 60.0


def block_the_loop_by_sleeping(duration_s: float) -> None:
    time.sleep(duration_s)


def block_the_loop_by_computing(duration_s: float) -> None:
    end = time.thread_time() + duration_s
    while time.thread_time() < end:
        pass


async def beats(count: int, beat_s: float) -> None:
    """Keep the loop idle for an observation period of `count` beats."""
    for _ in range(count):
        await asyncio.sleep(beat_s)


def naming(culprit: str, reported: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the stalls whose stack names `culprit`. A busy machine can add other stalls or hide one."""
    return [record for record in reported if culprit in record.get("stack", "")]


@pytest.fixture
def on_one_cpu() -> Iterator[None]:
    """Pin to one CPU. A hypervisor could pause the loop's CPU but not the watchdog's, which looks like a stall."""
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    yield
    os.sched_setaffinity(0, allowed)


@pytest.mark.parametrize("block", [block_the_loop_by_sleeping, block_the_loop_by_computing])
async def test_blocked_loop_is_reported_with_the_blocking_stack(block: Callable[[float], None]) -> None:
    culprit = block.__name__  # type: ignore[attr-defined]
    with capture_logs() as logs, EventLoopWatchdog(beat_s=0.02, is_urgent=lambda: True) as watchdog:
        async with asyncio.timeout(DEADLINE_S):
            while not naming(culprit, logs):  # under CPU contention, a stall may end before a ping is sent
                block(0.3)
                await asyncio.sleep(0.05)

    stall = naming(culprit, logs)[0]
    assert stall["event"] == "event_loop_stalled" and stall["duration_s"] >= 0.1  # the duration is rounded
    assert not linecache.cache, "the sources that a stack is told with are not kept"
    assert watchdog.stalls >= 1


def test_idle_uvloop_is_not_pinged_and_a_blocked_one_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This runs on uvloop, like the agent."""
    requests: list[LoopPing] = []
    monkeypatch.setattr(
        LoopPing, "acknowledge", lambda beat, answer=LoopPing.acknowledge: (requests.append(beat), answer(beat))
    )

    async def watched() -> int:
        with EventLoopWatchdog(beat_s=0.01, is_urgent=lambda: True):
            await asyncio.sleep(0.5)
            asked_at_rest = len(requests)
            async with asyncio.timeout(DEADLINE_S):
                while not naming(block_the_loop_by_sleeping.__name__, logs):
                    block_the_loop_by_sleeping(0.3)
                    await asyncio.sleep(0.05)
        return asked_at_rest

    with capture_logs() as logs, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        asked_at_rest = runner.run(watched())

    assert asked_at_rest <= 2  # out of about 50 beats, since the loop was busy at the start
    assert naming(block_the_loop_by_sleeping.__name__, logs)[0]["event"] == "event_loop_stalled"


@pytest.mark.usefixtures("on_one_cpu", "frozen_heap")
async def test_idle_loop_is_not_reported() -> None:
    with EventLoopWatchdog(beat_s=0.01, is_urgent=lambda: True) as watchdog:
        await beats(20, 0.01)

    assert watchdog.stalls == 0


def _judged(watchdog: EventLoopWatchdog, delay_s: float, late_s: float, queued_s: float, cpu_s: float) -> int:
    """Return how many stalls the watchdog reports for a late ping with these clock readings."""
    before = watchdog.stalls
    beat = LoopPing(cpu_s=time.process_time() - cpu_s, queued_s=-queued_s)
    watchdog._report_if_stalled(beat, delay_s, late_s, "the stack")
    return watchdog.stalls - before


async def test_time_spent_waiting_for_a_cpu_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmlet.node.watchdog.run_queue_delay_s", lambda _: 0.0)
    watchdog = EventLoopWatchdog(is_urgent=lambda: True)

    assert _judged(watchdog, delay_s=0.5, late_s=0.0, queued_s=0.0, cpu_s=0.0) == 1
    assert _judged(watchdog, delay_s=0.5, late_s=0.0, queued_s=0.45, cpu_s=0.0) == 0


async def test_stopped_process_is_not_a_stall_but_holding_the_gil_is(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarmlet.node.watchdog.run_queue_delay_s", lambda _: 0.0)
    watchdog = EventLoopWatchdog(is_urgent=lambda: True)

    assert _judged(watchdog, delay_s=5.0, late_s=4.95, queued_s=0.0, cpu_s=0.0) == 0
    assert _judged(watchdog, delay_s=5.0, late_s=4.95, queued_s=0.0, cpu_s=4.9) == 1


FROZEN_WHILE_ASKED = """
import asyncio, os, signal, threading, time
from swarmlet.node.watchdog import EventLoopWatchdog

async def main():
    loop, asked = asyncio.get_running_loop(), threading.Event()
    ask = loop.call_soon_threadsafe
    loop.call_soon_threadsafe = lambda *what: (ask(*what), asked.set())
    with EventLoopWatchdog(is_urgent=lambda: True) as watchdog:
        asked.wait()
        time.sleep(0.005)
        os.kill(os.getpid(), signal.SIGSTOP)
        end = time.thread_time() + 0.02
        while time.thread_time() < end:
            pass
        await asyncio.sleep(0.2)
    return watchdog.stalls

raise SystemExit(asyncio.run(main()))
"""


@pytest.mark.usefixtures("on_one_cpu")
def test_process_frozen_during_a_ping_is_not_reported() -> None:
    with subprocess.Popen([sys.executable, "-c", FROZEN_WHILE_ASKED]) as process:
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        time.sleep(0.5)  # the duration of the freeze
        process.send_signal(signal.SIGCONT)

        assert process.wait(DEADLINE_S) == 0


def test_run_queue_delay_is_read_from_the_kernel_and_0_where_there_is_none() -> None:
    assert run_queue_delay_s(threading.get_native_id()) >= 0.0
    assert run_queue_delay_s(2**22 + os.getpid()) == 0.0


def test_watchdog_exits_when_its_loop_is_closed() -> None:
    async def entered() -> EventLoopWatchdog:
        return EventLoopWatchdog(beat_s=0.01, is_urgent=lambda: True).__enter__()

    watchdog = asyncio.run(entered())

    watchdog._thread.join(DEADLINE_S)
    assert not watchdog._thread.is_alive()


def test_watchdog_exits_when_its_loop_is_closed_with_a_ping_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.new_event_loop()
    requested, ask = threading.Event(), loop.call_soon_threadsafe
    monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *what: (ask(*what), requested.set()))

    async def made() -> EventLoopWatchdog:
        return EventLoopWatchdog(beat_s=0.01, is_urgent=lambda: True)

    watchdog = loop.run_until_complete(made())
    watchdog.__enter__()
    assert requested.wait(DEADLINE_S)  # the loop has stopped, so the ping stays queued forever
    loop.close()

    watchdog._thread.join(DEADLINE_S)
    assert not watchdog._thread.is_alive()


async def test_loop_of_a_non_urgent_node_is_checked_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmlet.node.watchdog.NON_URGENT_PAUSE_S", 3_600.0)

    with EventLoopWatchdog(beat_s=0.01, is_urgent=lambda: False) as watchdog:
        block_the_loop_by_sleeping(0.3)
        await asyncio.sleep(0.05)

    assert watchdog.stalls == 0, "and its pause does not hold up its end"


def test_sampling_a_frame_survives_a_garbage_collection() -> None:
    program = """
import gc, threading
from swarmlet.node.watchdog import find_frame
for threshold in range(1, 50):
    gc.set_threshold(threshold)
    for _ in range(100):
        cycle = [threading.local()]
        cycle.append(cycle)
        del cycle
        assert find_frame(threading.get_ident())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_sampling_a_stack_survives_a_garbage_collection_that_lets_the_thread_run_on() -> None:
    program = """
import gc, threading, time
from swarmlet.node.watchdog import format_stack_of

def release_interpreter_lock(phase, _info):  # as a finalizer that closes a socket does
    if phase == "start" and threading.current_thread() is sampler:
        time.sleep(0.001)

def sample():
    for _ in range(300):
        format_stack_of(threading.main_thread().ident)

def work(depth):
    return work(depth - 1) if depth else time.sleep(0.0005)

sampler = threading.Thread(target=sample)
gc.callbacks.append(release_interpreter_lock)
gc.set_threshold(5)
sampler.start()
while sampler.is_alive():
    work(600)
    time.sleep(0.001)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
