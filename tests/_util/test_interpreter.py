"""Interpreter tuning: garbage collector freezing, imports, memory release and the open file limit.

The garbage collector is tuned only in child processes. In a test worker, other tests' threads would change its counts,
and unfreezing would undo the freeze of `tests/tiers.py`, so that full collections would stall all later tests.
"""

import resource
import subprocess
import sys

from swarmlet._util import interpreter


def test_objects_that_exist_at_startup_are_frozen_out_of_garbage_collection() -> None:
    program = """
import gc
from swarmlet._util import interpreter
loaded = [[] for _ in range(10_000)]
interpreter.tune_interpreter()
assert gc.get_freeze_count() > len(loaded)
assert len(gc.get_objects()) < 1_000
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_buffers_of_a_stream_are_reused_without_page_faults() -> None:
    program = """
import resource
from swarmlet._util import interpreter
interpreter.tune_interpreter()

def count_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    buffers = [b"x" * (256 << 10) for _ in range(16)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

first, *later = [count_faults() for _ in range(5)]
assert max(later) < first / 10, (first, later)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_freeze_gc_freezes_new_objects_without_a_collection() -> None:
    program = """
import gc
from swarmlet._util import interpreter
interpreter.tune_interpreter()
collections = [stat["collections"] for stat in gc.get_stats()]
created = [[] for _ in range(2_000)]
interpreter.freeze_gc()
assert [stat["collections"] for stat in gc.get_stats()] == collections
assert gc.get_freeze_count() > len(created)
assert len(gc.get_objects()) < 1_000
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_the_agent_does_not_import_unneeded_libraries() -> None:
    program = """
import sys
import swarmlet.main.agent_process
swarmlet.main.agent_process.load_features()
unneeded = {"prometheus_client", "typer", "yaml", "dnslib", "h2", "podman", "swarmlet.compose"}
assert not unneeded & sys.modules.keys(), unneeded & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_fragmented_free_memory_is_returned_to_the_os() -> None:
    program = """
import asyncio
from swarmlet._util import interpreter
def pages():
    return int(open("/proc/self/statm").read().split()[1])
async def main():
    before = pages()
    blocks = [b"x" * 50_000 for _ in range(2_000)]
    kept, taken = blocks[19::20], pages() - before
    del blocks
    assert pages() - before > taken / 2
    giving = asyncio.create_task(interpreter.trim_heap_periodically())
    while pages() - before > taken / 4:
        await asyncio.sleep(0.01)
asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_the_open_file_limit_is_raised_up_to_its_cap() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
    try:
        allowed = interpreter.raise_descriptor_limit()

        assert allowed == (65_536 if hard == resource.RLIM_INFINITY else min(hard, 65_536))
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (allowed, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
