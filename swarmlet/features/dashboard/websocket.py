"""A tab's WebSocket, which carries its watches, line streams and terminals as numbered channels.

docs/internals/design/dashboard.md describes the protocol. `access_middleware` aborts the connection when its session
ends or its roles change.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Literal

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web
from msgspec import Meta, Struct
from msgspec.structs import replace

from swarmlet._util.channel import run_with_background
from swarmlet._util.task_scope import TaskScope
from swarmlet.api.access.browser_sessions import read_csrf_token
from swarmlet.api.access.callers import CALLER, ApiCaller
from swarmlet.api.agent_context import AGENT, AgentContext
from swarmlet.api.authorization import principal_of, requires
from swarmlet.api.endpoint import in_any_stack
from swarmlet.api.schema import JSON_LINES
from swarmlet.features.dashboard.subrequests import SessionClient, SubrequestFailed
from swarmlet.features.dashboard.watches import Message, Watches
from swarmlet.features.nodes.schema.cluster import EVENTS_TYPE
from swarmlet.model.access import Permission

HEARTBEAT_S = 5.0
"""The interval of heartbeat messages, by which a tab detects a dead connection. Its script cannot see pings."""
PING_S = 40.0
"""The interval of WebSocket pings, by which the agent detects a dead tab."""
CHANNELS_MAX = 1024
"""The limit for one principal, over all its tabs."""
MESSAGE_BYTES_MAX = 32 * 1024
INPUT_BYTES_MAX = 1024 * 1024
OUTPUT_BYTES_PER_S = 1024 * 1024
"""The limit on a tab's logs, and separately on its terminals. Browsers buffer messages without backpressure."""
COMMAND_INTERVAL_S = 0.002
ID_BYTES = 4
"""A binary message is a channel id of this length, followed by one frame of a terminal session."""
routes = web.RouteTableDef()


class Command(Struct, frozen=True):
    """A tab's request to open or close a channel. The path's pattern prevents request smuggling."""

    id: Annotated[int, Meta(ge=1, lt=2**32)]
    type: Literal["watch", "stream", "terminal", "close"]
    path: Annotated[str, Meta(pattern=r"\A/v1/[!-~]*\Z", max_length=4096)] = "/v1/"
    body: str = ""


class SocketHub:
    """The state that all WebSockets share."""

    def __init__(self, agent: AgentContext) -> None:
        self.watches = Watches(agent)
        self.channel_counts = Counter[str]()
        self.transports: set[asyncio.Transport] = set()

    async def disconnect(self, _app: web.Application) -> None:
        """Drop all WebSockets, so that open tabs do not delay the agent's shutdown."""
        for transport in list(self.transports):
            transport.abort()


SOCKET_HUB = web.AppKey("socket hub", SocketHub)


@routes.get("/ui/socket", allow_head=False)
@requires(in_any_stack(Permission.READ))
async def serve_socket(request: web.Request) -> web.WebSocketResponse:
    """Serve a tab's channels until it disconnects."""
    csrf_token = read_csrf_token(request.headers)
    transport = request.transport  # None if the client has already disconnected
    if csrf_token is None or transport is None:
        raise web.HTTPForbidden(text="this WebSocket needs a dashboard session: use the routes under /v1/ instead")
    hub = request.app[SOCKET_HUB]
    server = request.app[AGENT].get(web.Server)
    client = SessionClient(server, ApiCaller(request[CALLER].source), csrf_token, request.headers["Cookie"])
    socket = web.WebSocketResponse(protocols=["swarmlet"], heartbeat=PING_S, max_msg_size=MESSAGE_BYTES_MAX)
    await socket.prepare(request)
    hub.transports.add(transport)
    try:
        await _Tab(hub, socket, client, principal_of(request).name).run()
    finally:
        hub.transports.discard(transport)
    return socket


class _Pacer:
    """Limits output to `OUTPUT_BYTES_PER_S`, after a burst of one second's worth."""

    _next_send_at = 0.0

    async def wait(self, size_bytes: int) -> None:
        """Account for bytes that were just sent, and sleep until the rate limit allows more."""
        # Idle time earns credit for a burst, but only the last second of it.
        one_second_ago = time.monotonic() - 1
        self._next_send_at = max(self._next_send_at, one_second_ago) + size_bytes / OUTPUT_BYTES_PER_S
        await asyncio.sleep(max(self._next_send_at - time.monotonic(), 0))


class _Terminal:
    """The tab's end of an exec session, as a `Channel`."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        self._send = send
        self._input = asyncio.Queue[bytes]()
        self._input_bytes = 0

    def offer(self, frame: bytes) -> bool:
        """Queue a frame from the tab. Return False if too much is queued."""
        self._input.put_nowait(frame)
        self._input_bytes += len(frame)
        return self._input_bytes <= INPUT_BYTES_MAX

    async def accept(self) -> None:
        pass  # the tab's WebSocket is open already

    async def send(self, message: bytes) -> None:
        await self._send(message)

    async def receive(self) -> bytes:
        frame = await self._input.get()
        self._input_bytes -= len(frame)
        return frame


class _Tab:
    """One WebSocket and its open channels."""

    def __init__(
        self, hub: SocketHub, socket: web.WebSocketResponse, client: SessionClient, principal_name: str
    ) -> None:
        self._hub = hub
        self._socket = socket
        self._client = client
        self._principal_name = principal_name
        self._scope = TaskScope("dashboard tab")
        self._send_lock = asyncio.Lock()
        # Streams and terminals have separate rate limits, so that a flood of logs does not use up a terminal's share.
        self._stream_pacer = _Pacer()
        self._terminal_pacer = _Pacer()
        self._channels: dict[int, asyncio.Task[None]] = {}
        """The task that serves each open channel, by channel number."""
        self._terminals: dict[int, _Terminal] = {}
        """For the channels that are terminals: the object that takes the tab's input."""

    async def run(self) -> None:
        """Serve the tab's commands and send heartbeats until the WebSocket closes, then close all channels."""
        try:
            await run_with_background(self._read_commands(), self._send_heartbeats())
        except msgspec.DecodeError:
            await self._socket.close(code=WSCloseCode.POLICY_VIOLATION, message=b"malformed command")
        finally:
            await self._scope.close()

    async def _send_heartbeats(self) -> None:
        while True:
            await self._write(b"{}", WSMsgType.TEXT)
            await asyncio.sleep(HEARTBEAT_S)

    async def _read_commands(self) -> None:
        """Handle the tab's messages: a text message is a command, and a binary message is input for a terminal."""
        async for message in self._socket:
            if message.type is WSMsgType.TEXT:
                await self._execute(msgspec.json.decode(message.data, type=Command))
            elif message.type is WSMsgType.BINARY and (frame := message.data[ID_BYTES:]):
                channel = int.from_bytes(message.data[:ID_BYTES])
                # Queue the input. If too much of it is unread, end the terminal.
                if channel in self._terminals and not self._terminals[channel].offer(frame):
                    self._channels[channel].cancel()
                    await self._send_error(channel, SubrequestFailed(413, "the command does not read its input"))
            await asyncio.sleep(COMMAND_INTERVAL_S)  # a flood of messages must not starve the event loop

    async def _execute(self, command: Command) -> None:
        """Open or close a channel. Each open channel is served by its own task."""
        if command.type == "close":
            if command.id in self._channels:
                self._channels[command.id].cancel()
        elif command.id in self._channels:
            raise msgspec.DecodeError("the id is in use")  # closes the WebSocket, like any malformed command
        elif self._hub.channel_counts[self._principal_name] >= CHANNELS_MAX:
            await self._send_error(
                command.id, SubrequestFailed(429, "too many views and logs are open: close some tabs")
            )
        else:
            self._hub.channel_counts[self._principal_name] += 1
            self._channels[command.id] = self._scope.spawn(self._serve_channel(command))
            self._channels[command.id].add_done_callback(lambda _: self._release(command.id))

    def _release(self, channel: int) -> None:
        """Forget a channel whose task has ended, and stop counting it against the user's limit."""
        del self._channels[channel]
        self._terminals.pop(channel, None)
        self._hub.channel_counts -= Counter([self._principal_name])  # subtracts one, and removes the key at zero

    async def _serve_channel(self, command: Command) -> None:
        """Run a watch, line stream or terminal session, then tell the tab that it has ended or failed."""
        try:
            if command.type == "watch":
                # Watches limit their own request rate, so `is_paced` exempts them from the API's rate limit.
                watch_client = replace(self._client, caller=replace(self._client.caller, is_paced=True))
                await self._hub.watches.follow(watch_client, command.path, partial(self._send, command.id))
            elif command.type == "stream":
                await self._stream_lines(command)
            else:
                terminal = _Terminal(partial(self._send_frame, command.id))
                self._terminals[command.id] = terminal
                async with self._client.open(command.path, terminal=terminal, body=command.body.encode()):
                    pass  # the response arrives when the session has ended
        except SubrequestFailed as error:
            await self._send_error(command.id, error)
        else:
            await self._send(command.id, {"end": True})

    async def _stream_lines(self, command: Command) -> None:
        """Relay a streaming API response, such as logs, to the tab in whole lines."""
        async with self._client.open(command.path, [JSON_LINES, EVENTS_TYPE]) as chunks:
            incomplete = b""
            async for chunk in chunks:
                *lines, incomplete = (incomplete + chunk).split(b"\n")
                await self._send(command.id, {"lines": [line.decode() for line in lines]})
                await self._stream_pacer.wait(len(chunk))

    async def _send_error(self, channel: int, error: SubrequestFailed) -> None:
        await self._send(channel, {"error": error.problem, "end": True})

    async def _send(self, channel: int, message: Message) -> None:
        await self._write({"id": channel, **message}, WSMsgType.TEXT)

    async def _send_frame(self, channel: int, frame: bytes) -> None:
        await self._write(channel.to_bytes(ID_BYTES) + frame, WSMsgType.BINARY)
        await self._terminal_pacer.wait(len(frame))

    async def _write(self, message: bytes | Message, kind: WSMsgType) -> None:
        # Encode under the lock, so that a stalled tab holds one encoded message, not one per channel.
        async with self._send_lock:
            # `_read_commands` also notices a closed connection, and then all channels are closed.
            with suppress(ConnectionError):
                frame = message if isinstance(message, bytes) else msgspec.json.encode(message)
                await self._socket.send_frame(frame, kind)
