"""A connection to this agent's own HTTP server that needs no socket, for one request that a worker has passed on.

The request so meets the same parser, limits, checks and audit as one from the network. The server waits while the
worker does not take the answer, and its handler is cancelled when the worker gives up.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator

import msgspec
from httptools import HttpResponseParser

from swarmlet._util.channel import Channel
from swarmlet.api.access.callers import ApiCaller
from swarmlet.errors import SwarmletError

PART_BYTES = 256 * 1024
OF_THE_CONNECTION = frozenset({b"connection", b"content-length", b"date", b"server", b"transfer-encoding"})


class AnswerCutShort(SwarmletError):
    def __init__(self) -> None:
        super().__init__("the voter's answer broke off")


class MemoryConnection(asyncio.Transport):
    def __init__(self, server: asyncio.Protocol, caller: ApiCaller, channel: Channel | None = None) -> None:
        """`channel`: to the client, where the request opens a session."""
        super().__init__({"caller": caller, "channel": channel})
        self._server, self._parser = server, HttpResponseParser(self)
        self._headers: dict[str, str] = {}
        self._parts: deque[bytes] = deque()
        self._changed = asyncio.Event()
        self._is_closed = self._is_complete = self._is_paused = self._is_head = False

    async def exchange(self, request: bytes) -> AsyncGenerator[bytes, None]:
        """Status and headers in msgpack, then the body in parts. Raises `AnswerCutShort`."""
        self._is_head = request.startswith(b"HEAD ")
        self._server.connection_made(self)
        try:
            self._server.data_received(request)
            while True:
                while self._parts:
                    yield self._parts.popleft()
                if self._is_complete:
                    return
                if self._is_closed:
                    raise AnswerCutShort
                self._changed.clear()
                if self._is_paused:
                    self._is_paused = False
                    self._server.resume_writing()
                await self._changed.wait()
        finally:
            self.close()

    # What the server calls

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closed or self._is_complete:
            return
        self._parser.feed_data(data)
        self._changed.set()
        if not self._is_paused:
            self._is_paused = True
            self._server.pause_writing()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._changed.set()
            asyncio.get_running_loop().call_soon(self._server.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._is_closed

    def pause_reading(self) -> None:
        """The whole request is there already."""

    def resume_reading(self) -> None:
        """Nothing follows it."""

    # What the parser calls

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() not in OF_THE_CONNECTION:
            self._headers[name.decode()] = value.decode()

    def on_headers_complete(self) -> None:
        self._parts.append(msgspec.msgpack.encode((self._parser.get_status_code(), self._headers)))
        self._is_complete = self._is_head

    def on_body(self, body: bytes) -> None:
        if not self._is_head:
            self._parts.extend(body[start : start + PART_BYTES] for start in range(0, len(body), PART_BYTES))

    def on_message_complete(self) -> None:
        self._is_complete = True
