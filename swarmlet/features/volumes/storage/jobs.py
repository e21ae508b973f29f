"""The agent's client of the privileged helper.

The helper listens on a socket in the volumes directory. If nothing listens there, because the host has no helper unit,
the agent starts the same code as its child.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from swarmlet._util.child_process import ChildProcess
from swarmlet.errors import escape_unprintable
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.helper import INTERRUPT_MESSAGE, MESSAGE_BYTES_MAX, SOCKET_NAME

CHUNK_BYTES = 256 * 1024
STOP_TIMEOUT_S = 10.0
JOB_TIMEOUT_S = 6 * 3600.0
"""For jobs that report no progress and take time in proportion to the volume, such as deleting or hashing it."""
QUICK_JOB_TIMEOUT_S = 300.0
IDLE_CONNECTIONS_MAX = 6
IDLE_S = 10.0
"""How long a connection is kept for the next job, which then saves the helper a fork. Each holds a process."""


class Job:
    """A running operation of the helper, with its standard input and output."""

    def __init__(self, operation: str, control: socket.socket, stdin: socket.socket, stdout: socket.socket) -> None:
        self._operation = operation
        self._control = control
        self._stdin = stdin
        self._stdout = stdout
        self._loop = asyncio.get_running_loop()
        self._reply = b""
        self._is_interrupted = False

    @property
    def is_reusable(self) -> bool:
        """Whether the job has exited by itself, so that nothing else is under way on its connection."""
        return bool(self._reply) and not self._is_interrupted

    async def read(self) -> bytes:
        """Return the next chunk of output, or nothing at its end."""
        await asyncio.sleep(0)  # a socket that always has data would otherwise starve the event loop
        return await self._loop.sock_recv(self._stdout, CHUNK_BYTES)

    async def write(self, chunk: bytes | memoryview) -> bool:
        """Write to the job's input, and return whether the job still reads it. If not, `wait` raises the reason."""
        try:
            await self._loop.sock_sendall(self._stdin, chunk)
        except ConnectionError:
            return False
        return True

    def close_input(self) -> None:
        """Signal the end of the input."""
        self._stdin.shutdown(socket.SHUT_WR)

    async def wait(self, accepted: Sequence[int] = (0,)) -> None:
        """Wait for the job to exit. Raises `StorageError` unless its exit status is accepted."""
        status, errors = await self.wait_for_status()
        if status not in accepted:
            cause = escape_unprintable("; ".join(errors.strip().splitlines())) or f"exit status {status}"
            raise StorageError(f"{self._operation} failed: {cause}")

    async def wait_for_status(self) -> tuple[int, str]:
        """Wait for the job to exit, and return its exit status and the start of its standard error."""
        if not self._reply:
            with suppress(ConnectionError):
                self._reply = await self._loop.sock_recv(self._control, MESSAGE_BYTES_MAX)
        reply = self._reply
        status, errors = json.loads(reply) if reply else (-1, "the volume helper stopped: see 'swarmlet doctor'")
        return status, errors

    async def interrupt(self) -> None:
        """Send SIGINT to the job if it still runs, and wait for its exit."""
        self._is_interrupted = True
        with suppress(OSError):
            await self._loop.sock_sendall(self._control, INTERRUPT_MESSAGE)
            await self.wait_for_status()

    async def stop(self) -> None:
        """Kill the job if it still runs, and wait until it can no longer write."""
        with suppress(OSError):
            # The helper kills a job whose control socket is closed, and replies once the job has ended.
            self._control.shutdown(socket.SHUT_WR)
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._loop.sock_recv(self._control, MESSAGE_BYTES_MAX)


class HelperClient:
    """Runs jobs in the helper of one volumes directory."""

    def __init__(self, directory: Path, launcher: Sequence[str] = ()) -> None:
        self._directory = directory
        self._launcher = launcher
        """A command that is put before the helper's own, such as `podman unshare`."""
        self._child: ChildProcess | None = None
        self._lifeline = ExitStack()
        """Holds this end of a socket pair to a child helper, which exits when the socket is closed."""
        self._connecting = asyncio.Lock()
        self._is_closed = False
        self._idle: dict[socket.socket, asyncio.TimerHandle] = {}
        """The connections without a job, oldest first, each with the timer that closes it."""

    @asynccontextmanager
    async def start(self, operation: str, **arguments: Any) -> AsyncIterator[Job]:
        """Start a job, and kill it when the block ends."""
        with ExitStack() as sockets:
            try:
                control = sockets.enter_context(self._take_idle() or await self._connect())
                # The job gets one end of each socket pair, which is sent with the request and then closed here.
                stdin, job_stdin = map(sockets.enter_context, socket.socketpair())
                stdout, job_stdout = map(sockets.enter_context, socket.socketpair())
                request = json.dumps({"operation": operation, "arguments": arguments}).encode()
                with job_stdin, job_stdout:
                    job_stdout.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHUNK_BYTES)
                    socket.send_fds(control, [request], [job_stdin.fileno(), job_stdout.fileno()])
            except OSError as error:
                raise StorageError(f"cannot reach the volume helper: {error}: see 'swarmlet doctor'") from error
            stdin.setblocking(False)
            stdout.setblocking(False)
            job = Job(operation, control, stdin, stdout)
            try:
                yield job
            finally:
                if job.is_reusable:
                    self._keep_idle(control.dup())
                else:
                    await job.stop()

    async def run(self, operation: str, *, timeout_s: float = QUICK_JOB_TIMEOUT_S, **arguments: Any) -> str:
        """Run a job that takes no input, and return the start of its output."""
        try:
            async with asyncio.timeout(timeout_s), self.start(operation, **arguments) as job:
                job.close_input()
                output = b""
                while chunk := await job.read():
                    output = (output + chunk)[:MESSAGE_BYTES_MAX]
                await job.wait()
        except TimeoutError:
            raise StorageError(f"{operation} did not finish in {timeout_s:g} s: check the disk") from None
        return output.decode(errors="replace").strip()

    async def close(self) -> None:
        """Stop the helper if it is this process's child. A request that still arrives does not start it again."""
        async with self._connecting:
            self._is_closed = True
            for control in list(self._idle):
                self._close_idle(control)
            await self._stop_child()

    def _keep_idle(self, control: socket.socket) -> None:
        self._idle[control] = asyncio.get_running_loop().call_later(IDLE_S, self._close_idle, control)
        if self._is_closed or len(self._idle) > IDLE_CONNECTIONS_MAX:
            self._close_idle(control)

    def _take_idle(self) -> socket.socket | None:
        """Return the newest idle connection whose helper is still there."""
        while self._idle:
            control, timer = self._idle.popitem()
            timer.cancel()
            try:
                control.recv(1)  # returns only if the helper has closed the connection
            except BlockingIOError:
                return control
            except ConnectionError:
                pass
            control.close()
        return None

    def _close_idle(self, control: socket.socket) -> None:
        self._idle.pop(control).cancel()
        control.close()

    async def _stop_child(self) -> None:
        """Tell a child helper to exit by closing its socket, and wait for a limited time until it has."""
        self._lifeline.close()  # the helper exits when this end of their socket pair closes
        if child := self._child:
            self._child = None
            with suppress(TimeoutError):
                await asyncio.wait_for(child.wait(), STOP_TIMEOUT_S)

    async def _connect(self) -> socket.socket:
        """Return a new connection to the helper. If nothing listens, start the helper as a child first."""
        async with self._connecting:
            with ExitStack() as cleanup:
                directory = os.open(self._directory, os.O_PATH)
                cleanup.callback(os.close, directory)
                address = f"/proc/self/fd/{directory}/{SOCKET_NAME}"  # the real path may exceed the limit of 107 bytes
                control = cleanup.enter_context(_new_socket())
                try:
                    control.connect(address)
                except (FileNotFoundError, ConnectionRefusedError):
                    await self._start_child(address)
                    control.connect(address)
                # The duplicate stays open when `cleanup` closes the original.
                return control.dup()

    async def _start_child(self, address: str) -> None:
        """Start the helper as a child process, which gets a new listening socket as its standard input."""
        if self._is_closed:
            raise StorageError("the agent is stopping")
        await self._stop_child()
        await asyncio.to_thread(Path(address).unlink, missing_ok=True)
        lifeline, child_lifeline = socket.socketpair()
        self._lifeline.enter_context(lifeline)
        with _new_socket() as listener, child_lifeline:
            listener.bind(address)
            listener.listen(socket.SOMAXCONN)
            helper_command = (
                sys.executable,
                "-P",
                "-m",
                "swarmlet.features.volumes.storage.helper",
                str(self._directory),
                "--child",
            )
            # The shared `start_child` function is not used, because the helper must never be killed. It exits by itself
            # when the agent closes the lifeline, a socket that the helper gets as its standard output.
            process = subprocess.Popen(  # noqa: ASYNC220
                (*self._launcher, *helper_command),
                stdin=listener.fileno(),
                stdout=child_lifeline.fileno(),
                start_new_session=True,
            )
            self._child = ChildProcess(process, streams={})


def _new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
