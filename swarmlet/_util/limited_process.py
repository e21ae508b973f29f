"""Runs pure functions on untrusted input in a child process with CPU and memory limits.

A thread would not protect the agent: `re` and other C code hold the GIL, and threads share one heap.

- The child starts at the first call and serves one call at a time. It is replaced after a violation, and exits when it
  is idle or its parent dies.
- Each caller has at most one call waiting, so a caller with slow input cannot crowd out the others.
- The kernel enforces the limits (setitimer(2), setrlimit(2)), so they hold inside C code.
- This limits resources, not privileges: the child runs the agent's code as the agent's user, and its replies are
  trusted.
"""

import asyncio
import gc
import os
import pickle  # nosec B403  # exchanged only with the child, over a private socket pair
import queue
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from swarmlet._util.interpreter import GC_THRESHOLD, forbid_core_dumps
from swarmlet.errors import SwarmletError

T = TypeVar("T")
OUT_OF_MEMORY_STATUS = 3
RESULT_TOO_LARGE_STATUS = 4
ALLOCATION_FAILURES = (OUT_OF_MEMORY_STATUS, -signal.SIGABRT, -signal.SIGSEGV)
"""Exit statuses after a failed allocation. Rust code aborts, and C code may crash."""


class ProcessLimits(NamedTuple):
    """The resources that one call may use."""

    cpu_s: float
    memory_bytes: int
    result_bytes: int
    timeout_s: float
    """Wall time, which only a stopped or starved child reaches before `cpu_s`."""
    idle_s: float
    """How long an idle child is kept for another call before it is stopped."""


class LimitExceeded(SwarmletError):
    """The input is too expensive. The message names the limit, such as '20 s of CPU time'."""


class ChildFailed(SwarmletError):
    """The child process failed for a reason other than its limits."""


class LimitedProcess:
    """A lazily started child process that runs functions within limits. It is not tied to an event loop."""

    def __init__(self, limits: ProcessLimits) -> None:
        self._limits = limits
        self._calls: queue.SimpleQueue[Future[Any]] = queue.SimpleQueue()
        self._functions: dict[Future[Any], Callable[[], Any]] = {}
        """The function of each queued call. It is not in the queue, so that a cancelled call frees its input at once.
        """
        self._caller_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per caller, which limits each caller to one queued call."""
        self._thread = threading.Thread(target=self._dispatch, name="limited process", daemon=True)
        self._child: tuple[subprocess.Popen[bytes], Connection] | None = None

    async def call(self, caller: str, function: Callable[[], T]) -> T:
        """Return the result of a function, such as a `partial` of a module's function. Both must be picklable.

        Raises:
            LimitExceeded: If the call exceeds a limit.
            ChildFailed: If the function raises an exception, or the child cannot run.
        """
        async with self._caller_locks.setdefault(caller, asyncio.Lock()):
            if self._thread.ident is None:  # not started yet
                self._thread.start()
            result: Future[T] = Future()
            self._functions[result] = function
            self._calls.put(result)
            try:
                return await asyncio.wrap_future(result)
            finally:
                del self._functions[result]

    def _dispatch(self) -> None:
        """Run the queued calls one after another, and stop the child when it is idle. Runs in the thread."""
        while True:
            try:
                # Without a child there is nothing to stop, so the wait for the next call has no limit.
                idle_timeout_s = self._limits.idle_s if self._child else None
                self._complete(self._calls.get(timeout=idle_timeout_s))
            except queue.Empty:
                self._stop_child()

    def _complete(self, result: Future[Any]) -> None:
        """Run a call and set its future's result, unless the caller has cancelled it."""
        function = self._functions.get(result)  # None if the caller has stopped waiting
        if function and result.set_running_or_notify_cancel():
            try:
                result.set_result(self._run(function))
            except Exception as error:  # noqa: BLE001 - the caller gets it
                result.set_exception(error)

    def _run(self, function: Callable[[], T]) -> T:
        """Send a function to the child and return its result. Raises `LimitExceeded` or `ChildFailed`."""
        if self._child is not None:
            previous_child, _ = self._child
            has_exited = previous_child.poll() is not None
            if has_exited:
                self._stop_child()
        self._child = self._child or _start_child()
        child, connection = self._child

        limits = self._limits
        # A result is returned at once. A timeout or a broken connection continues after this block.
        with suppress(EOFError, OSError, subprocess.TimeoutExpired):
            try:
                connection.send((limits, function))
                if connection.poll(limits.timeout_s):
                    result: T = connection.recv()
                    return result
            except (EOFError, ConnectionError):
                # The child is exiting. Let it finish, so that killing it does not replace its exit status.
                child.wait(limits.timeout_s)

        # No result has arrived. The child's exit status tells which limit it has exceeded.
        status = self._stop_child()
        if status == -signal.SIGPROF:
            raise LimitExceeded(f"{limits.cpu_s:g} s of CPU time")
        if status in ALLOCATION_FAILURES:
            raise LimitExceeded(f"{limits.memory_bytes >> 20} MiB of memory")
        if status == RESULT_TOO_LARGE_STATUS:
            raise LimitExceeded(f"{limits.result_bytes >> 20} MiB for the result")
        raise ChildFailed(f"a helper process ended with status {status}: try again, and see the agent's log")

    def _stop_child(self) -> int:
        """Kill the child if it still runs, and return its exit status."""
        assert self._child is not None
        child, connection = self._child
        self._child = None
        connection.close()
        child.kill()
        return child.wait()


def _start_child() -> tuple[subprocess.Popen[bytes], Connection]:
    """Start a Python child that runs `serve_parent`, and return it with the connection to it."""
    parent_end, child_end = Pipe()
    command = (sys.executable, "-P", "-c", f"from {__name__} import serve_parent; serve_parent()")
    try:
        with child_end:
            child = subprocess.Popen(command, stdin=child_end.fileno(), stdout=subprocess.DEVNULL, process_group=0)
            return child, parent_end
    except OSError as error:
        parent_end.close()
        raise ChildFailed(f"can't start a helper process ({error}): check the node with 'swarmlet doctor'") from error


def serve_parent() -> None:
    """Run the calls that arrive on standard input, until the parent closes it. This is the child's entry point."""
    forbid_core_dumps()  # the input may hold secrets
    gc.set_threshold(GC_THRESHOLD)
    # The CPU timer sends SIGPROF, whose default action kills the process, even inside C code.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    connection = Connection(0)  # standard input, which is a two-way socket to the parent
    try:
        while True:
            connection.send_bytes(_run_within_limits(*connection.recv()))
    except (EOFError, ConnectionError):
        os._exit(0)
    except MemoryError:
        os._exit(OUT_OF_MEMORY_STATUS)


def _run_within_limits(limits: ProcessLimits, function: Callable[[], object]) -> bytes:
    """Run a function under the memory and CPU limits, and return its pickled result. Runs in the child."""
    resource.setrlimit(resource.RLIMIT_DATA, (limits.memory_bytes, limits.memory_bytes))
    signal.setitimer(signal.ITIMER_PROF, limits.cpu_s)
    result = pickle.dumps(function())
    signal.setitimer(signal.ITIMER_PROF, 0)
    if len(result) > limits.result_bytes:
        os._exit(RESULT_TOO_LARGE_STATUS)
    return result
