"""Podman's long-lived responses: events, logs, pulls, command output, archives and waits.

These use aiohttp rather than podman-py, because a thread that is blocked in a read cannot be cancelled. Here a
cancelled reader disconnects at once, and a slow reader holds up Podman instead of filling this process's memory.
"""

import asyncio
import base64
import json
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import aiohttp

from swarmlet.node.runtime.interface import LOG_LINE_CHARS_MAX, LogLine, RuntimeUnavailable, Stream
from swarmlet.node.runtime.podman.client import API_VERSION
from swarmlet.node.runtime.podman.errors import RUNTIME_NAME, error_from_response, unreachable_error
from swarmlet.node.runtime.podman.responses import parse_podman_time

API_PATH = f"/v{API_VERSION}/libpod"
CONNECTIONS_MAX = 512
"""Enough for the followed logs and probes of a full node."""
CONNECT_TIMEOUT_S = 10.0
LINE_BYTES_MAX = 1024 * 1024
FRAME_BYTES_MAX = 1024 * 1024

ResponseBody = AbstractAsyncContextManager[aiohttp.StreamReader]

_STREAM_NAMES: dict[int, Stream] = {1: "stdout", 2: "stderr"}


class EngineStreams:
    """Podman's streaming API calls. They raise `EngineRefused`, `NoSuchContainer` and `RuntimeUnavailable`."""

    def __init__(self, socket_path: str) -> None:
        self._socket_path = socket_path
        self._responses: set[aiohttp.ClientResponse] = set()
        self._session: aiohttp.ClientSession | None = None
        self._is_closed = False

    def container_events(self, labels: Sequence[str]) -> ResponseBody:
        """Follow the events of containers with these `key=value` labels. Read them with `read_json_lines`."""
        filters = json.dumps({"type": ["container"], "label": labels})
        return self._open("GET", "/events", {"stream": "true", "filters": filters})

    def logs(self, container: str, tail: int | None, follow: bool = False) -> ResponseBody:
        """Open a container's log. Read it with `log_lines`."""
        params = {"stdout": "true", "stderr": "true", "timestamps": "true", "follow": str(follow).lower()}
        if tail is not None:
            params["tail"] = str(tail)
        return self._open("GET", f"/containers/{container}/logs", params, container=container)

    def pull(self, image: str, agent_password: str) -> ResponseBody:
        """Pull an image from the agent's endpoint, which has no TLS. Read the progress with `read_json_lines`."""
        params = {"reference": image, "policy": "always", "tlsVerify": "false"}
        login = base64.urlsafe_b64encode(json.dumps({"username": "podman", "password": agent_password}).encode())
        headers = {"X-Registry-Auth": login.decode()}
        return self._open("POST", "/images/pull", params, headers=headers)

    def build(self, query: Mapping[str, str], context: AsyncIterator[bytes]) -> ResponseBody:
        """Build a context, given as a tar archive. Read the output with `read_json_lines`."""
        body = aiohttp.AsyncIterablePayload(context, content_type="application/x-tar")
        return self._open("POST", "/build", query, body=body)

    def export_image(self, image: str) -> ResponseBody:
        """Read an image as a Docker archive."""
        return self._open("GET", f"/images/{image}/get", {"format": "docker-archive"})

    def list_all_images(self) -> ResponseBody:
        """Read the JSON list of the images, including those of build steps."""
        return self._open("GET", "/images/json", {"all": "true"})

    def list_all_containers(self) -> ResponseBody:
        """Read the JSON list of the containers, including those of builds."""
        return self._open("GET", "/containers/json", {"all": "true", "external": "true"})

    def describe_host(self) -> ResponseBody:
        """Read the JSON that `podman info` prints."""
        return self._open("GET", "/info", {})

    def start_exec(self, exec_id: str) -> ResponseBody:
        """Start a command that takes no input. Read its output with `read_output_frames`."""
        return self._open("POST", f"/exec/{exec_id}/start", {}, body={"Detach": False, "Tty": False})

    def archive(self, container: str, path: str) -> ResponseBody:
        """Read a file or directory of a container as a tar archive."""
        return self._open("GET", f"/containers/{container}/archive", {"path": path}, container=container)

    async def wait(self, container: str) -> int:
        """Wait until a container exits, and return its exit code."""
        path = f"/containers/{container}/wait"
        async with self._open("POST", path, {"interval": "20ms"}, container=container) as body:
            return int(await body.read())

    async def close(self) -> None:
        """End all open streams at once."""
        self._is_closed = True
        for response in list(self._responses):
            response.close()  # closing only the session would leave the readers waiting
        if self._session is not None:
            await self._session.close()

    @asynccontextmanager
    async def _open(
        self,
        method: str,
        path: str,
        params: Mapping[str, str],
        body: object = None,
        container: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[aiohttp.StreamReader]:
        """Send a request and yield its response body as a stream. Errors are translated into the runtime's."""
        if self._is_closed:
            raise RuntimeUnavailable(RUNTIME_NAME, "this agent is stopping")
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.UnixConnector(self._socket_path, limit=CONNECTIONS_MAX, force_close=True),
                read_bufsize=LINE_BYTES_MAX,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S),
            )

        # aiohttp takes a streamed body as `data`, and any other body as `json`.
        content: dict[str, Any] = {"data" if isinstance(body, aiohttp.Payload) else "json": body}
        url = f"http://podman{API_PATH}{path}"
        try:
            async with self._session.request(method, url, params=params, **content, headers=headers) as response:
                if response.status >= 400:
                    raise error_from_response(response.status, await response.read(), container)
                self._responses.add(response)
                try:
                    yield response.content
                finally:
                    self._responses.discard(response)
        except (aiohttp.ClientError, OSError) as error:
            cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
            raise unreachable_error(self._socket_path, cause) from None


async def read_json_lines(reader: aiohttp.StreamReader) -> AsyncGenerator[bytes, None]:
    """Yield the non-empty lines of a JSON lines stream."""
    while line := await reader.readline():
        if line.strip():
            yield line


async def read_output_frames(reader: aiohttp.StreamReader) -> AsyncGenerator[tuple[Stream, bytes], None]:
    """Yield (stream, data) from multiplexed output. A frame is a type byte, 3 zeros, a 4-byte length and the data."""
    while True:
        try:
            header = await reader.readexactly(8)
            size = int.from_bytes(header[4:8], "big")
            if size > FRAME_BYTES_MAX:
                raise RuntimeUnavailable(RUNTIME_NAME, f"it sent a frame of {size} bytes")
            content = await reader.readexactly(size)
        except asyncio.IncompleteReadError:
            return
        # Podman reports its own errors, such as a command that cannot run, as type 3.
        yield _STREAM_NAMES.get(header[0], "stderr"), content


async def log_lines(reader: aiohttp.StreamReader) -> AsyncGenerator[LogLine, None]:
    """Yield a container's log lines. Each frame is a timestamp, a space and a full or partial line."""
    partial_lines: dict[Stream, tuple[float, bytes]] = {}
    async for stream, content in read_output_frames(reader):
        timestamp, _, data = content.partition(b" ")
        written_at = parse_podman_time(timestamp.decode(errors="replace")) or 0.0
        # A line that spans several frames has the time of the first.
        at, partial_data = partial_lines.pop(stream, (written_at, b""))
        data = partial_data + data
        has_newline = data.endswith(b"\n")
        if has_newline or len(data) > LOG_LINE_CHARS_MAX:
            yield LogLine.from_bytes(at, stream, data.removesuffix(b"\n"), has_newline=has_newline)
        else:
            partial_lines[stream] = (at, data)
    for stream, (at, data) in partial_lines.items():
        yield LogLine.from_bytes(at, stream, data, has_newline=False)
