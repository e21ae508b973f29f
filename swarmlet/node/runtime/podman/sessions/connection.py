"""A raw socket to Podman for bidirectional requests: terminals and uploads.

podman-py does not implement `attach`. An asyncio transport is unsuitable too: it closes when a write fails, which would
drop the last output of a program that exits without reading all its input.
"""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from urllib.parse import urlencode

from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX
from swarmlet.node.runtime.interface import RuntimeUnavailable
from swarmlet.node.runtime.podman.engine import CALL_TIMEOUT_S, PodmanEngine
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, error_from_response
from swarmlet.node.runtime.podman.streams import API_PATH

HEAD_BYTES_MAX = 64 << 10
HEAD_END = b"\r\n\r\n"
FRAME_HEADER_BYTES = 8
"""A frame's header has the file descriptor in its first byte, and the payload's length in its last four."""
STDOUT_DESCRIPTOR = 1
PEEK_BYTES = 1024


class EngineConnection:
    """A dedicated connection to Podman for one streaming request."""

    def __init__(self, engine: PodmanEngine) -> None:
        self._engine = engine
        self._loop = asyncio.get_running_loop()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._buffer = bytearray()
        self._path = ""
        self._container = ""

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    async def start_exec(self, exec_id: str, tty: bool, rows: int, columns: int) -> None:
        """Start an exec session. The socket then carries the command's input and output."""
        await self._upgrade_to_raw_stream(
            f"/exec/{exec_id}/start", {}, {"Detach": False, "Tty": tty, "h": rows, "w": columns}
        )

    async def attach(self, container: str, stdin: bool, with_log: bool = False) -> None:
        """Attach to a container. The socket then carries its log if requested, and its input and output."""
        self._container = container
        params = {"stream": "true", "stdout": "true", "stderr": "true", "stdin": str(stdin).lower(), "detachKeys": ""}
        await self._upgrade_to_raw_stream(f"/containers/{container}/attach", {**params, "logs": str(with_log).lower()})

    async def begin_upload(self, container: str, directory: str) -> None:
        """Wait until Podman is ready to extract an archive.

        Then `write` it in HTTP chunks and await `read_response`.
        """
        self._container = container
        params = {"path": directory, "noOverwriteDirNonDir": "true"}
        headers = {"Transfer-Encoding": "chunked", "Expect": "100-continue"}
        await self._send("PUT", f"/containers/{container}/archive", params, headers)
        await self.read_response()

    async def _send(
        self, method: str, path: str, params: Mapping[str, str], headers: Mapping[str, str], body: bytes = b""
    ) -> None:
        """Connect and send a request. Raises `RuntimeUnavailable`."""
        self._path = path
        fields = "".join(f"{name}: {value}\r\n" for name, value in {"Connection": "close", **headers}.items())
        head = f"{method} {API_PATH}{path}?{urlencode(params)} HTTP/1.1\r\nHost: podman\r\n{fields}\r\n"
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await self._loop.sock_connect(self._socket, self._engine.socket_path)
                await self._loop.sock_sendall(self._socket, head.encode() + body)
        except OSError as error:
            raise RuntimeUnavailable(RUNTIME_NAME, str(error) or "it does not accept requests") from None

    async def read_response(self, timeout_s: float | None = CALL_TIMEOUT_S) -> None:
        """Read the head of the next response. Raises the same errors as `PodmanEngine`."""
        try:
            async with asyncio.timeout(timeout_s):
                # Read until the blank line that ends the status line and headers.
                while (head_end := self._buffer.find(HEAD_END)) < 0:
                    if len(self._buffer) > HEAD_BYTES_MAX or not await self._fill_buffer(len(self._buffer) + 1):
                        raise RuntimeUnavailable(RUNTIME_NAME, f"no response to {self._path}")

                head = self._take_from_buffer(head_end + len(HEAD_END))
                status_line, *header_lines = head.decode("latin-1").split("\r\n")
                headers = {}
                for line in header_lines:
                    name, _, value = line.partition(": ")
                    headers[name.lower()] = value

                status = int(status_line.split()[1])
                if status >= 400:
                    await self._fill_buffer(min(int(headers.get("content-length", 0)), HEAD_BYTES_MAX))
                    raise error_from_response(status, bytes(self._buffer), self._container)
        except TimeoutError:
            raise RuntimeUnavailable(RUNTIME_NAME, f"no response within {timeout_s} s to {self._path}") from None

    async def _upgrade_to_raw_stream(self, path: str, params: Mapping[str, str], body: object = None) -> None:
        """Send a request after whose response the socket carries a program's input and output instead of HTTP."""
        content = b"" if body is None else json.dumps(body).encode()
        headers = {"Connection": "Upgrade", "Upgrade": "tcp", "Content-Length": str(len(content))}
        await self._send("POST", path, params, headers, content)
        await self.read_response()

    async def write(self, data: bytes) -> None:
        """Send data, ignoring a closed connection; the engine's response gives the reason."""
        with suppress(ConnectionError):
            await self._loop.sock_sendall(self._socket, data)

    def write_eof(self) -> None:
        """Close the sending direction."""
        self._socket.shutdown(socket.SHUT_WR)

    async def peek_output(self) -> str:
        """Return the start of the output of a program that has ended, with any frame headers, without consuming it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await self._fill_buffer(PEEK_BYTES)
        return self._buffer[:PEEK_BYTES].decode(errors="replace")

    async def read_output(self, tty: bool) -> AsyncIterator[tuple[int, bytes]]:
        """Yield the program's output as (file descriptor, data). The stream is framed only without a TTY."""
        while await self._fill_buffer(1 if tty else FRAME_HEADER_BYTES):
            if tty:
                yield STDOUT_DESCRIPTOR, self._take_from_buffer(PAYLOAD_BYTES_MAX)
                continue
            # A frame's header has the file descriptor in its first byte, and the payload's size in its last four.
            header = self._take_from_buffer(FRAME_HEADER_BYTES)
            size_bytes = int.from_bytes(header[4:], "big")
            if size_bytes > PAYLOAD_BYTES_MAX or not await self._fill_buffer(size_bytes):
                raise RuntimeUnavailable(RUNTIME_NAME, "a frame of the program's output is damaged")
            yield header[0], self._take_from_buffer(size_bytes)

    async def _fill_buffer(self, size_bytes: int) -> bool:
        """Read until the buffer holds `size_bytes`. Return False on EOF."""
        while len(self._buffer) < size_bytes:
            try:
                data = await self._loop.sock_recv(self._socket, PAYLOAD_BYTES_MAX)
            except ConnectionResetError:  # the engine closed with input unread; all its output has been read
                return False
            if not data:
                return False
            self._buffer += data
        return True

    def _take_from_buffer(self, size_bytes: int) -> bytes:
        """Remove and return up to `size_bytes` from the start of the buffer."""
        data = bytes(self._buffer[:size_bytes])
        del self._buffer[:size_bytes]
        return data
