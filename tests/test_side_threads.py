import asyncio
import threading

from swarmlet.side_threads import to_side_thread


async def test_any_amount_of_side_work_leaves_the_default_threads_free() -> None:
    released = threading.Event()
    waiting = [to_side_thread(released.wait, 10) for _ in range(40)]

    *in_time, _ = await asyncio.gather(*waiting, asyncio.to_thread(released.set))

    assert all(in_time)
