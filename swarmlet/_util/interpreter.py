"""Interpreter and process tuning for a long-lived, low-latency agent with many connections.

The values come from measuring the store under load.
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
"""The GIL switch interval.

The log sync thread needs the GIL briefly between SQLite calls. With the default of 5 ms, a busy event loop delays every
write by several intervals.
"""
GC_THRESHOLD = 10_000
"""Generation 0 garbage collection threshold, raised from 700.

Most allocations are either freed by reference counting or long-lived, so frequent collections find nothing.
"""
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
MALLOC_OPTIONS = {M_TRIM_THRESHOLD: 16 << 20, M_MMAP_THRESHOLD: 4 << 20, M_ARENA_MAX: 1}
"""The parameters of mallopt(3).

By default, glibc returns a freed buffer of a few hundred KiB to the kernel at once. Faulting its pages in again took
half of the CPU time of a large response. One arena keeps that reserve from being multiplied by the number of threads,
which rarely allocate at the same time because of the GIL.
"""
TRIM_INTERVAL_S = 10.0
STANDARD_ERROR = 2
PR_SET_DUMPABLE = 4


def tune_interpreter() -> None:
    """Tune the GIL, malloc and the garbage collector. Call this at startup, before any threads or event loop.

    Objects loaded so far are frozen: they live as long as the agent, and scanning them would take 0.05 s.
    """
    faulthandler.enable(STANDARD_ERROR)  # show a Python traceback if a C library crashes the process
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):  # other C libraries lack it
        for option, value in MALLOC_OPTIONS.items():
            mallopt(option, value)
    _, *older_generation_thresholds = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD, *older_generation_thresholds)
    gc.freeze()


def hide_rich() -> None:
    """Make rich look uninstalled in this process. Call this before importing any module that logs.

    structlog and podman-py import rich whenever they find it, for terminal output that only the CLI has. With pygments
    and attrs, that takes 4 MB and 40 ms.
    """
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # importing a name that maps to None fails


def forbid_core_dumps() -> None:
    """Disable core dumps, because the process memory contains keys.

    Child processes inherit the rlimit, but the kernel ignores it when it pipes dumps to a program (core(5)). The
    dumpable flag covers that case and also blocks debuggers of the same user.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard_limit))
    prctl(PR_SET_DUMPABLE, 0)


def prctl(option: int, first: int, second: int = 0) -> None:
    """Call prctl(2). Raises `OSError`."""
    libc = ctypes.CDLL(None, use_errno=True)
    arguments = map(ctypes.c_ulong, (first, second, 0, 0))  # prctl takes four, and unused ones must be 0
    if libc.prctl(option, *arguments) != 0:
        raise OSError(ctypes.get_errno(), f"prctl {option}: {os.strerror(ctypes.get_errno())}")


def raise_descriptor_limit() -> int:
    """Raise the soft limit on open files, and return the usable number of descriptors.

    The default is low for the sake of select(2), which the agent does not use
    (https://0pointer.net/blog/file-descriptor-limits.html). The new limit is capped because process tasks inherit it,
    and some programs try to close every possible descriptor.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = DESCRIPTORS_USED_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_USED_MAX)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def freeze_gc() -> None:
    """Exclude all existing objects from garbage collection. Call this once the state is loaded."""
    gc.freeze()


def unfreeze_gc() -> None:
    """Unfreeze and collect the previous agent's objects before starting another agent in this process."""
    gc.unfreeze()
    gc.collect()


async def trim_heap_periodically() -> None:
    """Periodically return freed heap memory to the OS with malloc_trim(3).

    Otherwise glibc keeps the process at its peak size. Returns immediately with other C libraries.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while trim is not None:
        await asyncio.to_thread(trim, 0)
        await asyncio.sleep(TRIM_INTERVAL_S)
