"""The Podman engine's HTTP API, over its Unix socket.

Rules:
- `call` is for what the engine answers at once, `open` for answers that last: events, logs, commands in containers,
  pulls. A reader that is cancelled is gone at once, and one that doesn't read holds up the engine and not this
  process's memory.
- A call goes on when its caller is cancelled: the engine drops what it is doing, half way, for a client that is gone.
- Questions have turns of their own. Behind the starts of a hundred containers, the first one that runs would be known
  to run only after the last one was started.
- Every call has a deadline; too many waiting ones are an error, never a growing queue.
"""

import asyncio
import json
import socket
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, Literal

import aiohttp
from msgspec import Struct

from swarmlet.node.runtime.interface import (
    LOG_LINE_CHARS_MAX,
    ContainerFailed,
    ContainerId,
    LogLine,
    NoSuchContainer,
    RuntimeUnavailable,
    Stream,
)
from swarmlet.node.runtime.podman.answers import AnswerT, read, read_all, wall_time

API = "http://podman/v4.0.0/libpod"
"""The oldest version of the engine's API that has all we use."""
CALL_TIMEOUT_S = 60.0
"""Starting a container on a crowded disk takes seconds, not a minute."""
CALLS_WAITING_MAX = 2_000
ASKING_MAX = 2
"""So that one question may wait for a container that is being started, which the engine has locked."""
CONNECTIONS_MAX = 512
"""Open at once: followed logs and probes of a full node, with room to spare."""
CONNECT_TIMEOUT_S = 10.0
LINE_BYTES_MAX = 1024 * 1024
FRAME_BYTES_MAX = 1024 * 1024

RUNTIME_NAME = "podman"

Params = Mapping[str, str | int | bool]
Method = Literal["GET", "POST", "DELETE"]

_STREAM_NAMES: dict[int, Stream] = {1: "stdout", 2: "stderr"}


class EngineRefused(ContainerFailed):
    """The engine answered with an error, in its own words."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Reply(Struct, frozen=True):
    status: int
    body: bytes

    def read(self, shape: type[AnswerT]) -> AnswerT:
        """Raises `UnclearAnswer`."""
        return read(shape, self.body)

    def read_all(self, shape: type[AnswerT]) -> list[AnswerT]:
        """Raises `UnclearAnswer` for what is no list."""
        return read_all(shape, self.body)


def refusal(path: str, status: int, body: bytes) -> EngineRefused | NoSuchContainer:
    """The error of a reply: one line."""
    if status == 404 and path.startswith("/containers/") and path not in ("/containers/create", "/containers/json"):
        return NoSuchContainer(ContainerId(path.split("/")[2]))
    try:
        message = str(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        message = body.decode(errors="replace")
    return EngineRefused(status, " ".join(message.split()) or f"status {status}")


class Engine:
    def __init__(self, socket_url: str, workers: int) -> None:
        """`workers`: how many containers are made, started and removed at the same time."""
        self.socket_path = socket_url.removeprefix("http+").removeprefix("unix://")
        self._acting = asyncio.Semaphore(workers)
        self._asking = asyncio.Semaphore(ASKING_MAX)
        self._calls: set[asyncio.Task[Reply]] = set()
        self._open: set[aiohttp.ClientResponse] = set()
        self._session: aiohttp.ClientSession | None = None
        self._closed = False

    async def call(
        self,
        method: Method,
        path: str,
        params: Params | None = None,
        body: Any = None,
        accept: tuple[int, ...] = (),
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> Reply:
        """Raises `EngineRefused` for an error that is not in `accept`, `RuntimeUnavailable` without an answer.

        A call about a container that is not there raises `NoSuchContainer`.
        """
        if len(self._calls) >= CALLS_WAITING_MAX:
            raise RuntimeUnavailable(RUNTIME_NAME, f"{CALLS_WAITING_MAX} calls wait for it already")
        call = asyncio.create_task(self._call(method, path, params, body, timeout_s))
        self._calls.add(call)
        call.add_done_callback(self._ended)
        reply = await asyncio.shield(call)
        if reply.status >= 400 and reply.status not in accept:
            raise refusal(path, reply.status, reply.body)
        return reply

    @property
    def is_closed(self) -> bool:
        return self._closed

    async def has(self, path: str) -> bool:
        return (await self.call("GET", f"{path}/exists", accept=(404,))).status != 404

    @asynccontextmanager
    async def open(
        self, method: Method, path: str, params: Params | None = None, body: Any = None
    ) -> AsyncIterator[aiohttp.StreamReader]:
        """The body of a reply as it comes. Raises `EngineRefused`, or `RuntimeUnavailable` also while reading."""
        try:
            async with self._request(method, path, params, body, None) as response:
                if response.status >= 400:
                    raise refusal(path, response.status, await response.read())
                self._open.add(response)
                try:
                    yield response.content
                finally:
                    self._open.discard(response)
        except (aiohttp.ClientError, OSError) as error:
            raise self._unavailable(error) from None

    def counts_processes_as_we_do(self) -> bool:
        """Whether the pids that it tells are those of /proc here: not for an engine in a container or a machine."""
        try:
            with socket.socket(socket.AF_UNIX) as asking:
                asking.settimeout(CALL_TIMEOUT_S)
                asking.connect(self.socket_path)
                pid, _, _ = struct.unpack("3i", asking.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            return pid > 0 and Path(f"/proc/{pid}/ns/pid").samefile("/proc/self/ns/pid")
        except OSError:
            return False

    async def close(self) -> None:
        """Ends readers at once, and calls under way when they are answered or run into their deadline."""
        self._closed = True
        for response in list(self._open):
            response.close()  # whoever reads it is told; the session alone would let them wait
        if self._calls:
            await asyncio.wait(self._calls)
        if self._session is not None:
            await self._session.close()

    async def _call(self, method: Method, path: str, params: Params | None, body: Any, timeout_s: float) -> Reply:
        async with self._asking if method == "GET" else self._acting:
            if self._closed:
                raise RuntimeUnavailable(RUNTIME_NAME, "this agent is stopping")
            try:
                async with self._request(method, path, params, body, timeout_s) as response:
                    return Reply(response.status, await response.read())
            except TimeoutError:
                raise RuntimeUnavailable(RUNTIME_NAME, f"no answer within {timeout_s:g} s to {method} {path}") from None
            except (aiohttp.ClientError, OSError) as error:
                raise self._unavailable(error) from None

    def _ended(self, call: asyncio.Task[Reply]) -> None:
        self._calls.discard(call)
        if not call.cancelled():
            call.exception()  # a caller that was cancelled does not look at it

    def _request(
        self, method: Method, path: str, params: Params | None, body: Any, timeout_s: float | None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.UnixConnector(self.socket_path, limit=CONNECTIONS_MAX, force_close=True),
                read_bufsize=LINE_BYTES_MAX,
            )
        return self._session.request(
            method,
            API + path,
            params={name: _word(value) for name, value in (params or {}).items()},
            json=body,
            timeout=aiohttp.ClientTimeout(total=timeout_s, sock_connect=CONNECT_TIMEOUT_S),
        )

    def _unavailable(self, error: BaseException) -> RuntimeUnavailable:
        cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
        return RuntimeUnavailable(
            RUNTIME_NAME, f"{self.socket_path}: {' '.join(str(cause).split()) or type(cause).__name__}"
        )


def _word(value: str | int | bool) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


async def lines(reader: aiohttp.StreamReader) -> AsyncGenerator[bytes, None]:
    """Each a JSON object."""
    while line := await reader.readline():
        if line.strip():
            yield line


async def frames(reader: aiohttp.StreamReader) -> AsyncGenerator[tuple[Stream, bytes], None]:
    """Standard output and error as the engine interleaves them: a kind, a length (4 bytes each), the content."""
    while True:
        try:
            header = await reader.readexactly(8)
            size = int.from_bytes(header[4:8], "big")
            if size > FRAME_BYTES_MAX:
                raise RuntimeUnavailable(RUNTIME_NAME, f"it sent a frame of {size} bytes")
            content = await reader.readexactly(size)
        except asyncio.IncompleteReadError:
            return
        # Podman tells its own failure (a command that can't be run) as kind 3.
        yield _STREAM_NAMES.get(header[0], "stderr"), content


async def log_lines(reader: aiohttp.StreamReader) -> AsyncGenerator[LogLine, None]:
    """A container's. Each frame is a timestamp, a space and (a part of) a line."""
    parts: dict[Stream, tuple[float, str]] = {}
    async for stream, content in frames(reader):
        stamp, _, text = content.decode(errors="replace").partition(" ")
        at, begun = parts.pop(stream, (wall_time(stamp) or 0.0, ""))
        text = begun + text
        if text.endswith("\n") or len(text) > LOG_LINE_CHARS_MAX:
            yield LogLine(at, stream, text.removesuffix("\n"))
        else:
            parts[stream] = (at, text)
    for stream, (at, text) in parts.items():
        yield LogLine(at, stream, text)
