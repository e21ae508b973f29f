"""Child processes, on the event loop that the agent uses."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest
import uvloop

from swarmlet._util.child_process import run_child, start_child


def test_a_child_starts_without_forking_the_interpreter():
    forks = []
    os.register_at_fork(before=lambda: forks.append(1))
    assert uvloop.run(run_child(("sh", "-c", "echo out; echo err >&2; exit 3"), 60, STDOUT)) == (3, "out\nerr\n")
    assert not forks


def test_input_larger_than_the_buffers_arrives_whole():
    async def count() -> int:
        async with start_child(("wc", "-c"), stdin=PIPE, stdout=PIPE) as child:
            child.stdin.write(bytes(5_000_000))
            child.stdin.close()
            return int(await child.stdout.read())

    assert uvloop.run(count()) == 5_000_000


def test_an_abandoned_child_is_killed_before_its_input_ends(tmp_path):
    async def abandon() -> int:
        script = "echo started; read line; echo >complete"
        async with start_child(("sh", "-c", script), cwd=tmp_path, stdin=PIPE, stdout=PIPE) as child:
            await child.stdout.readline()
        return await child.wait()

    assert uvloop.run(abandon()) == -9
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("argv", [("true",), ("sleep", "60"), ("/no/such/program",)])
def test_no_descriptor_outlives_a_child(argv):
    def list_descriptors() -> set[Path]:
        return set(Path("/proc/self/fd").iterdir())

    async def run_once() -> set[Path]:
        with suppress(FileNotFoundError, TimeoutError):
            await run_child(argv, timeout_s=0.05)
        await asyncio.sleep(0)  # transports close in the next iteration
        return list_descriptors()

    async def count_leaks() -> int:
        first, _, last = [await run_once() for _ in range(3)]
        return len(last) - len(first)

    assert uvloop.run(count_leaks()) <= 0


async def test_child_is_reaped_if_the_wait_for_its_end_is_cancelled() -> None:
    pids = []

    async def run() -> None:
        async with start_child(["sleep", "60"]) as child:
            pids.append(child.pid)
            task.cancel()  # takes effect at the next wait, which is that for the killed child

    task = asyncio.create_task(run())
    await asyncio.wait([task])

    async with asyncio.timeout(10):
        while Path(f"/proc/{pids[0]}").exists():  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)
