"""Upgrades a client's HTTP connection to a session channel (RFC 9110, section 7.8).

- The 101 response is sent only once the task's node has accepted. Earlier failures are problem documents, later ones
  frames.
- The client closes the connection after the last frame. Closing it here could reset it and discard unread output.
- As for any request, the handler is cancelled if the connection is lost.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from aiohttp import web

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.cluster.transport.sockets import is_connection_lost
from swarmlet.errors import SwarmletError
from swarmlet.node.exec.frames import (
    LENGTH,
    PAYLOAD_BYTES_MAX,
    PING_INTERVAL_S,
    UPGRADE,
    FrameType,
    SessionFailed,
    add_length_prefix,
    parse_frame_length,
)

SWITCHING_PROTOCOLS_RESPONSE = (
    f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {UPGRADE}\r\n\r\n".encode()
)
FRAMES_PER_YIELD = 64
"""Frames received before yielding, so that a flood of small frames cannot starve the event loop."""
SessionHandler = Callable[[Channel], Coroutine[Any, Any, None]]


def is_session_upgrade(request: web.Request) -> bool:
    """Return True if the request asks for a session upgrade."""
    return request.headers.get("Upgrade") == UPGRADE


def check_upgrade(request: web.Request) -> None:
    """Raise `HTTPUpgradeRequired` unless the request asks for a session, directly or through a worker."""
    if not is_session_upgrade(request) and request.get_extra_info("channel") is None:
        raise web.HTTPUpgradeRequired(
            text=f"this opens a session: send 'Connection: Upgrade' and 'Upgrade: {UPGRADE}', through proxies too"
        )


async def run_upgraded_session(request: web.Request, handle_session: SessionHandler) -> web.Response:
    """Upgrade the HTTP connection to an interactive session, and run `handle_session` on it until it ends.

    A request that a worker has forwarded already has a channel to the client, so nothing is upgraded. Only such a
    worker reads the returned response.
    """
    if (worker_channel := request.get_extra_info("channel")) is not None:
        await handle_session(worker_channel)
    elif request.transport is None:
        raise ConnectionResetError
    else:
        await UpgradedConnection(request.transport).run(handle_session)
    return web.Response()


class UpgradedConnection(asyncio.Protocol):
    """A client's HTTP connection, taken over as a framed session channel."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._http_protocol = transport.get_protocol()
        self._reader = asyncio.StreamReader(PAYLOAD_BYTES_MAX)
        self._is_writable = asyncio.Event()
        self._is_lost = asyncio.Event()
        self._is_accepted = False
        """Whether the 101 response was sent. Until then, an error can still be returned as an HTTP response."""
        self._has_session_ended = False
        self._received_frame_count = 0

    async def run(self, handle_session: SessionHandler) -> None:
        """Run the session handler while pinging the client, then close the connection."""
        try:
            await run_with_background(self._run_handler(handle_session), self._keep_pinging())
        finally:
            if self._is_accepted:
                self._transport.abort()

    async def _run_handler(self, handle_session: SessionHandler) -> None:
        """Run the session handler, report its failure to the client, and wait for the client to disconnect."""
        try:
            await handle_session(self)  # the handler calls `accept`, which sends the 101 and sets `_is_accepted`
            if not self._is_accepted:
                raise SessionFailed("the task's node did not respond")
        except SwarmletError as error:
            if not self._is_accepted:
                raise  # the connection still speaks HTTP, so the error becomes an ordinary error response
            self._write(FrameType.FAILED.frame(str(error).encode(errors="replace")))
        # Closing the connection here could reset it and discard output that the client has not read. So further input
        # is read and discarded until the client closes.
        self._has_session_ended = True
        self._transport.resume_reading()
        await self._is_lost.wait()

    async def _keep_pinging(self) -> None:
        """Ping the client so that its read timeout does not expire, and abort the connection if the client is gone."""
        connected = self._transport.get_extra_info("socket")
        while True:
            await asyncio.sleep(PING_INTERVAL_S)
            if self._transport.is_closing():
                return
            if connected.family != socket.AF_UNIX and is_connection_lost(connected):
                self._transport.abort()
            elif self._is_writable.is_set():
                self._write(FrameType.PING.frame())

    def _write(self, frame: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(add_length_prefix(frame))

    # Channel interface

    async def accept(self) -> None:
        """Send the 101 response and take over the transport."""
        if self._transport.is_closing():
            raise ConnectionResetError
        self._is_accepted = True
        self._is_writable.set()
        self._reader.set_transport(self._transport)
        self._transport.set_protocol(self)
        self._transport.write(SWITCHING_PROTOCOLS_RESPONSE)

    async def send(self, message: bytes) -> None:
        """Send a frame, waiting while the transport's buffer is full."""
        self._write(message)
        await self._is_writable.wait()

    async def receive(self) -> bytes:
        """Return the client's next frame."""
        self._received_frame_count += 1
        if self._received_frame_count % FRAMES_PER_YIELD == 0:
            await asyncio.sleep(0)
        prefix = await self._reader.readexactly(LENGTH.size)
        return await self._reader.readexactly(parse_frame_length(prefix))

    # Protocol callbacks

    def data_received(self, data: bytes) -> None:
        """Buffer the client's data, or discard it once the session has ended."""
        if not self._has_session_ended:
            self._reader.feed_data(data)

    def pause_writing(self) -> None:
        """Block senders until the transport drains."""
        self._is_writable.clear()

    def resume_writing(self) -> None:
        """Unblock senders."""
        self._is_writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Record the disconnect and pass it on to the HTTP protocol."""
        self._is_lost.set()
        self._http_protocol.connection_lost(exc)
