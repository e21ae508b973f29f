import asyncio
import subprocess
import sys
import threading

from swarmlet._util.diagnostic_threads import THREADS, run_in_diagnostic_thread


async def test_diagnostic_work_does_not_block_the_default_executor() -> None:
    released = threading.Event()
    waiting = [run_in_diagnostic_thread(released.wait, 10) for _ in range(40)]

    *in_time, _ = await asyncio.gather(*waiting, asyncio.to_thread(released.set))

    assert all(in_time)


def test_all_diagnostic_threads_are_started_up_front() -> None:
    program = "from swarmlet._util.diagnostic_threads import *\n"
    program += "start_diagnostic_threads(); print(threading.active_count())"

    assert int(subprocess.check_output([sys.executable, "-c", program], timeout=60)) == 1 + THREADS
