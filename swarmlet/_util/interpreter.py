"""How this agent's process is set: one that lives long, answers in milliseconds and has many connections.

The figures were found by measuring the store under load (`scripts/bench store`); see decision 28.
"""

import asyncio
import ctypes
import faulthandler
import gc
import os
import resource
import sys

from swarmlet._util.connection_budget import DESCRIPTORS_USED_MAX

SWITCH_INTERVAL_S = 0.0005
"""How long a thread holds the interpreter while others want it. The one that syncs the log needs it for microseconds
between its calls of SQLite; with Python's own 5 ms a busy event loop delays every write by several times that."""
COLLECT_AFTER = 10_000
"""Allocations between two collections of the youngest garbage, instead of 700: most of what a busy agent allocates
either dies by its reference count or stays (log, store, history), and looking at it often finds nothing."""
TRIM_EVERY_S = 10.0
STANDARD_ERROR = 2
PR_SET_DUMPABLE = 4


def tune() -> None:
    """At the start, before threads are made and before an event loop runs.

    What was loaded lives as long as the agent, and no collection need look at it: that would take 0.05 s, and find a
    hundred objects.
    """
    faulthandler.enable(STANDARD_ERROR)  # a library of C that ends the process does not say who called it
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(COLLECT_AFTER, *gc.get_threshold()[1:])
    gc.freeze()


def forbid_core_dumps() -> None:
    """Keys are in this memory. The limit holds for children, too; but a kernel that pipes dumps to a program ignores it
    (core(5)). The flag holds there as well, and keeps debuggers of the same user out."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    prctl(PR_SET_DUMPABLE, 0)


def prctl(option: int, first: int, second: int = 0) -> None:
    """prctl(2). Raises `OSError`."""
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (first, second, 0, 0))):
        raise OSError(ctypes.get_errno(), f"prctl {option}: {os.strerror(ctypes.get_errno())}")


def raise_descriptor_limit() -> int:
    """As far as the system allows and there is use for; how many this process may have open now.

    The limit that a process is started with is low for the sake of programs that use select(2), which nothing here does
    (https://0pointer.net/blog/file-descriptor-limits.html). Plain processes of tasks inherit it, and some programs try
    to close as many as they may have: so it is not raised to a billion where that is allowed.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = DESCRIPTORS_USED_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_USED_MAX)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def settle() -> None:
    """Once the agent is made and its state is read: that stays, too. Looks at nothing, so it holds nothing up."""
    gc.freeze()


def unsettle() -> None:
    """Before another agent is made in this process: the last one, with all its state, is garbage now."""
    gc.unfreeze()
    gc.collect()


async def give_memory_back() -> None:
    """All along. glibc keeps what was freed between blocks in use, so a process would stay as large as after its
    largest deploy or snapshot (malloc_trim(3)). Returns at once with another library of C."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while trim is not None:
        await asyncio.to_thread(trim, 0)
        await asyncio.sleep(TRIM_EVERY_S)
