"""An in-memory connection to this agent's HTTP server, for one request of a worker or of the dashboard's WebSocket.

The request passes through the same parser, limits, checks and audit as one from the network. The server is paused while
the worker is not reading, and the handler is cancelled if the worker gives up.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator

from httptools import HttpResponseParser

from swarmlet._util.channel import Channel
from swarmlet.api.access.callers import ApiCaller
from swarmlet.api.access.response_head import ResponseHead
from swarmlet.cluster.transport import encode_message
from swarmlet.errors import SwarmletError

CHUNK_BYTES = 256 * 1024
CONNECTION_HEADERS = frozenset({b"connection", b"date", b"server", b"transfer-encoding"})


class ResponseTruncated(SwarmletError):
    """The voter's response ended before it was complete."""

    def __init__(self) -> None:
        super().__init__("the voter's response was interrupted")


class MemoryConnection(asyncio.Transport):
    """An in-memory asyncio transport that carries one HTTP request and its response."""

    def __init__(self, server: asyncio.Protocol, caller: ApiCaller, channel: Channel | None) -> None:
        """Create the transport. `channel` leads to the client if the request opens a session."""
        super().__init__({"caller": caller, "channel": channel})
        self._server = server
        self._parser = HttpResponseParser(self)
        self._headers: dict[str, str] = {}
        self._response_parts: deque[bytes] = deque()
        self._changed = asyncio.Event()
        self._wants_input = asyncio.Event()
        self._wants_input.set()
        self._is_closed = False
        self._is_response_complete = False
        self._is_server_paused = False
        self._is_head_request = False

    async def exchange(self, request: bytes) -> AsyncGenerator[bytes, None]:
        """Send a request; yield the encoded `ResponseHead`, then body chunks. Raises `ResponseTruncated`."""
        self._is_head_request = request.startswith(b"HEAD ")
        self._server.connection_made(self)
        try:
            self._server.data_received(request)
            while True:
                while self._response_parts:
                    yield self._response_parts.popleft()
                if self._is_response_complete:
                    return
                if self._is_closed:
                    raise ResponseTruncated
                # Everything written so far has been consumed, so let the server write more.
                self._changed.clear()
                if self._is_server_paused:
                    self._is_server_paused = False
                    self._server.resume_writing()
                await self._changed.wait()
        finally:
            self.close()

    async def feed_body(self, source: Channel) -> None:
        """Deliver a chunked request body during `exchange`, as fast as the server reads. An empty message ends it."""
        # The body is sent in HTTP's chunked encoding: each chunk follows its length in hex, and a length of 0 ends it.
        while True:
            await self._wants_input.wait()
            chunk = await source.receive()
            if not chunk or self._is_closed:
                break
            self._server.data_received(b"%x\r\n%b\r\n" % (len(chunk), chunk))
        if not self._is_closed:
            self._server.data_received(b"0\r\n\r\n")

    # Transport interface, called by the server

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Parse response bytes, and pause the server until they are consumed."""
        if self._is_closed or self._is_response_complete:
            return
        self._parser.feed_data(data)
        self._changed.set()
        if not self._is_server_paused:
            self._is_server_paused = True
            self._server.pause_writing()

    def close(self) -> None:
        """Close the transport and notify the server."""
        if not self._is_closed:
            self._is_closed = True
            self._changed.set()
            asyncio.get_running_loop().call_soon(self._server.connection_lost, None)

    def abort(self) -> None:
        """Close the transport."""
        self.close()

    def is_closing(self) -> bool:
        """Return True once the transport is closed."""
        return self._is_closed

    def pause_reading(self) -> None:
        """Pause `feed_body`."""
        self._wants_input.clear()

    def resume_reading(self) -> None:
        """Resume `feed_body`."""
        self._wants_input.set()

    # Callbacks of the response parser

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a response header unless it is specific to this connection."""
        if name.lower() not in CONNECTION_HEADERS:
            self._headers[name.decode()] = value.decode()

    def on_headers_complete(self) -> None:
        """Queue the response's status and headers."""
        self._response_parts.append(
            encode_message(ResponseHead, ResponseHead(self._parser.get_status_code(), self._headers))
        )
        # The response to a HEAD request has no body, whatever its Content-Length says.
        self._is_response_complete = self._is_head_request

    def on_body(self, body: bytes) -> None:
        """Queue response body data in chunks."""
        if not self._is_head_request:
            self._response_parts.extend(body[start : start + CHUNK_BYTES] for start in range(0, len(body), CHUNK_BYTES))

    def on_message_complete(self) -> None:
        """Mark the response as complete."""
        self._is_response_complete = True
