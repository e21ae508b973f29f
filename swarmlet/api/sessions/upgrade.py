"""Makes a channel of a client's HTTP connection (RFC 9110, section 7.8). Decision record 0196.

Rules:
- The answer is 101 only once the task's node has accepted. Until then a failure is a problem document, then a frame.
- The client closes the connection, after the last frame. Closing it here could reset it under output that is unread.
- The handler is cancelled when the connection is lost, as that of any request.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from aiohttp import web

from swarmlet._util.channel import Channel, alongside
from swarmlet.api.contracts import PAYLOAD, SESSION
from swarmlet.cluster.transport.sockets import is_lost
from swarmlet.errors import SwarmletError
from swarmlet.node.exec.frames import (
    LENGTH,
    PAYLOAD_BYTES_MAX,
    PING_EVERY_S,
    UPGRADE,
    FrameType,
    SessionFailed,
    length_of,
    with_length,
)

SWITCHING = f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {UPGRADE}\r\n\r\n".encode()
FRAMES_A_TURN = 64
"""A flood of small frames must not keep the event loop to itself."""
Conversation = Callable[[Channel], Coroutine[Any, Any, None]]


def wants_session(request: web.Request) -> bool:
    return request.headers.get("Upgrade") == UPGRADE


def check_upgrade(request: web.Request) -> None:
    if not wants_session(request) and request.get_extra_info("channel") is None:
        raise web.HTTPUpgradeRequired(
            text=f"this opens a session: send 'Connection: Upgrade' and 'Upgrade: {UPGRADE}', through proxies too"
        )


async def upgraded(request: web.Request, converse: Conversation) -> web.Response:
    """Returns when the session is over. Only a worker reads the response."""
    if (of_worker := request.get_extra_info("channel")) is not None:
        await converse(of_worker)
    elif request.transport is None:
        raise ConnectionResetError
    else:
        await UpgradedConnection(request.transport).run(converse)
    response = web.Response()
    response[PAYLOAD] = SESSION
    return response


class UpgradedConnection(asyncio.Protocol):
    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport, self._http = transport, transport.get_protocol()
        self._reader = asyncio.StreamReader(PAYLOAD_BYTES_MAX)
        self._is_writable, self._is_lost = asyncio.Event(), asyncio.Event()
        self._is_accepted = self._is_over = False
        self._received = 0

    async def run(self, converse: Conversation) -> None:
        try:
            await alongside(self._run(converse), self._keep_pinging())
        finally:
            if self._is_accepted:
                self._transport.abort()

    async def _run(self, converse: Conversation) -> None:
        try:
            await converse(self)
            if not self._is_accepted:
                raise SessionFailed("the task's node gave no answer")
        except SwarmletError as error:
            if not self._is_accepted:
                raise
            self._write(FrameType.FAILED.frame(str(error).encode(errors="replace")))
        self._is_over = True
        self._transport.resume_reading()
        await self._is_lost.wait()

    async def _keep_pinging(self) -> None:
        connected = self._transport.get_extra_info("socket")
        while True:
            await asyncio.sleep(PING_EVERY_S)
            if self._transport.is_closing():
                return
            if connected.family != socket.AF_UNIX and is_lost(connected):
                self._transport.abort()
            elif self._is_writable.is_set():
                self._write(FrameType.PING.frame())

    def _write(self, frame: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(with_length(frame))

    # The channel

    async def accept(self) -> None:
        if self._transport.is_closing():
            raise ConnectionResetError
        self._is_accepted = True
        self._is_writable.set()
        self._reader.set_transport(self._transport)
        self._transport.set_protocol(self)
        self._transport.write(SWITCHING)

    async def send(self, message: bytes) -> None:
        self._write(message)
        await self._is_writable.wait()

    async def receive(self) -> bytes:
        self._received += 1
        if not self._received % FRAMES_A_TURN:
            await asyncio.sleep(0)
        return await self._reader.readexactly(length_of(await self._reader.readexactly(LENGTH.size)))

    # What the transport calls

    def data_received(self, data: bytes) -> None:
        if not self._is_over:
            self._reader.feed_data(data)

    def pause_writing(self) -> None:
        self._is_writable.clear()

    def resume_writing(self) -> None:
        self._is_writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost.set()
        self._http.connection_lost(exc)
