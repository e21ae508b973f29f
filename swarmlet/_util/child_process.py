"""Child processes that start without stalling the event loop.

uvloop implements `asyncio.create_subprocess_exec` with fork(2), which copies the agent's page tables and can take over
100 ms. `subprocess.Popen` uses vfork(2) instead, unless it has to change the user.
"""

import asyncio
import os
import signal
import socket
import subprocess
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from subprocess import DEVNULL, PIPE
from typing import Any

from swarmlet._util.syscalls import pidfd_open

KILL_TIMEOUT_S = 10.0
"""How long to wait for a killed child, which may be stuck in the kernel, as on a hung mount."""
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class ChildProcess:
    """A running child. Only the streams that were requested with `PIPE` exist."""

    def __init__(self, process: subprocess.Popen[bytes], streams: dict[str, Streams]) -> None:
        self._process = process
        self._streams = streams
        self.pid = process.pid

    @property
    def stdin(self) -> asyncio.StreamWriter:
        """The child's standard input."""
        _, writer = self._streams["stdin"]
        return writer

    @property
    def stdout(self) -> asyncio.StreamReader:
        """The child's standard output."""
        reader, _ = self._streams["stdout"]
        return reader

    @property
    def stderr(self) -> asyncio.StreamReader:
        """The child's standard error."""
        reader, _ = self._streams["stderr"]
        return reader

    async def interrupt(self) -> None:
        """Send SIGINT unless the child has exited, and wait for its exit."""
        self._process.send_signal(signal.SIGINT)
        await self.wait()

    async def wait(self) -> int:
        """Wait for the child to exit, and return its status, or the negated number of the signal that killed it."""
        if self._process.poll() is None:
            loop = asyncio.get_running_loop()
            exited = asyncio.Event()
            # A pidfd becomes readable when its process exits.
            pidfd = pidfd_open(self.pid)
            try:
                loop.add_reader(pidfd, exited.set)
                await exited.wait()
            finally:
                loop.remove_reader(pidfd)
                os.close(pidfd)
        return self._process.wait()


@asynccontextmanager
async def start_child(
    argv: Sequence[str | os.PathLike[str]], *, line_bytes_max: int = 1 << 16, **options: Any
) -> AsyncIterator[ChildProcess]:
    """Start a program, and kill it if it still runs when the block ends. Raises `OSError` if it cannot start.

    `options` are those of `subprocess.Popen`; standard input is empty by default. The child is killed before its input
    closes, so it never mistakes an aborted input for a complete one.
    """
    options.setdefault("stdin", DEVNULL)
    streams: dict[str, Streams] = {}
    # Each requested pipe is a socket pair. This process closes the child's ends as soon as the child has started.
    with ExitStack() as parent_ends:
        with ExitStack() as child_ends:
            for name in ("stdin", "stdout", "stderr"):
                if options.get(name) == PIPE:
                    parent_socket, child_socket = socket.socketpair()
                    options[name] = child_ends.enter_context(child_socket).fileno()
                    streams[name] = await asyncio.open_unix_connection(sock=parent_socket, limit=line_bytes_max)
                    _, writer = streams[name]
                    parent_ends.callback(writer.close)
            # Do not move this to a worker thread. A child that asks for a signal on its parent's death
            # (PR_SET_PDEATHSIG) would get it when that thread ends, even though this process lives on.
            process = subprocess.Popen(argv, **options)  # noqa: ASYNC220

        child = ChildProcess(process, streams)
        try:
            yield child
        finally:
            process.kill()
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(KILL_TIMEOUT_S):
                        await child.wait()
            finally:
                # The wait was cancelled or has timed out. The child must still be reaped, or it stays a zombie.
                if process.returncode is None:
                    threading.Thread(target=process.wait, name="reaper", daemon=True).start()


async def run_child(argv: Sequence[str | os.PathLike[str]], timeout_s: float, stderr: int = DEVNULL) -> tuple[int, str]:
    """Run a trusted program, and return its exit status and output. Raises `OSError`, including `TimeoutError`."""
    async with start_child(argv, stdout=PIPE, stderr=stderr) as child, asyncio.timeout(timeout_s):
        output = await child.stdout.read()
        return await child.wait(), output.decode(errors="replace")
