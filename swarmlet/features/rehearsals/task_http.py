"""Send HTTP/1.1 requests to the tasks of a clone, through their nodes' port forwarding.

A fault of a task is a result. A fault of its node, or of the way there, is an exception.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from swarmlet._util.channel import run_all, run_with_background
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.transport import PeerNetwork, RemoteError
from swarmlet.dataplane.ingress.heads import RequestHead
from swarmlet.dataplane.ingress.http1.upstream import HEAD_BYTES_MAX, HEAD_END, repair_response_head
from swarmlet.errors import SwarmletError
from swarmlet.features.rehearsals.activity import measure_delay_share
from swarmlet.features.sessions.node_sessions import SESSION_RPC
from swarmlet.model.ids import NO_NODE, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness
from swarmlet.node.contention import DelayMeter, timeout_in_own_time
from swarmlet.node.exec.authorized import AuthorizedSessionRequest
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.requests import ForwardRequest

NODE_TIMEOUT_S = 15.0
LISTEN_WAIT_S = 60.0
"""How long a service may take to listen. Without a health check, its task is ready as soon as it has started."""
OTHER_PORTS_WAIT_S = 5.0
"""How much longer it may take once it listens on one port, since it may never use the others."""
LISTEN_POLL_S = 0.5
BODY_WAIT_S = 3.0
RESPONSE_BYTES_MAX = 2 * HEAD_BYTES_MAX


class CloneUnreachable(SwarmletError):
    """A node of a clone does not respond, or no node runs one of its services."""


class TaskResponse:
    """The start of a response, parsed as leniently as the ingress does. The `on_` methods are the parser's."""

    def __init__(self) -> None:
        self.status = 0
        """0 without a valid response."""
        self.headers: dict[str, list[str]] = {}
        self.body = bytearray()
        self.is_complete = False
        self.started_at = 0.0
        """The monotonic time at which the final response's head was complete."""
        self._parser = HttpResponseParser(self)
        self._unparsed = b""

    def get(self, name: str) -> str:
        """Return the first value of a header by its lowercase name, or an empty string."""
        return self.headers.get(name, [""])[0]

    @property
    def is_html(self) -> bool:
        """Whether the body is a page."""
        return "html" in self.get("content-type").lower() and self.body.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<")

    def feed(self, data: bytes) -> None:
        """Parse received bytes. Raises `HttpParserError` and `HttpParserUpgrade`."""
        self._unparsed += data
        while not self.status:
            if not b"HTTP/".startswith(self._unparsed.lstrip()[:5]):
                raise HttpParserError("another protocol")
            head, *rest = HEAD_END.split(self._unparsed, 1)
            if not rest:
                return
            self.headers = {}
            self._parser.feed_data(repair_response_head(head.lstrip()))
            self._unparsed = rest[0]
        self._parser.feed_data(self._unparsed)
        self._unparsed = b""

    def end(self) -> None:
        """Complete a response that has no declared length, and invalidate one that was cut short."""
        if not self.is_complete and (self.get("content-length") or self.get("transfer-encoding")):
            self.status = 0
        self.is_complete = True

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header."""
        self.headers.setdefault(name.decode("latin-1").lower(), []).append(value.decode(errors="replace"))

    def on_headers_complete(self) -> None:
        """Record the status, unless the response is an interim one."""
        if not self.status and self._parser.get_status_code() >= 200:
            self.status = self._parser.get_status_code()
            self.started_at = time.monotonic()

    def on_body(self, data: bytes) -> None:
        """Collect a part of the body."""
        self.body += data

    def on_message_complete(self) -> None:
        """Record the end of the final response."""
        self.is_complete = bool(self.status)


class CloneClient:
    """The connections of one replay to a clone's services."""

    def __init__(self, take_snapshot: Callable[[], ClusterSnapshot], network: PeerNetwork, clone: StackName) -> None:
        self._take_snapshot = take_snapshot
        self._network = network
        self._clone = clone
        self._listen_deadlines: dict[str, float] = {}
        self._postponed_at: dict[str, float] = {}

    def has_service(self, service: str) -> bool:
        """Return whether the clone is meant to run a service. Raises `CloneUnreachable` if the clone is gone."""
        state = self._take_snapshot().state
        if self._clone not in state.stacks:
            raise CloneUnreachable("the clone has been removed")
        stored = state.services.get(service_id(self._clone, service))
        return stored is not None and not stored.value.is_stopped and stored.value.spec.replicas != 0

    async def send(self, service: str, port: int, request: bytes, timeout_s: float) -> TaskResponse:
        """Send a request once the service listens. Raises `SwarmletError` if its node cannot be reached.

        The timeouts count the clone's own time.
        """
        deadlines = self._listen_deadlines
        deadlines.setdefault(service, time.monotonic() + LISTEN_WAIT_S)
        while True:
            began_at = time.monotonic()
            channel = _RequestChannel(request)
            if (task := self._find_ready_task(service)) is not None:
                waiting = channel.wait_for_response(timeout_s, self.measure_delay)
                await run_with_background(waiting, self._forward(task, port, channel))
            if channel.is_connected:
                deadlines[service] = min(deadlines[service], time.monotonic() + OTHER_PORTS_WAIT_S)
            if channel.is_connected or time.monotonic() >= deadlines[service]:
                return channel.response
            delay_share, _ = await run_all(self.measure_delay(), asyncio.sleep(LISTEN_POLL_S))
            # Concurrent requests wait through the same delay, which must postpone the deadline only once.
            now = time.monotonic()
            delay_s = delay_share * (now - max(began_at, self._postponed_at.get(service, 0.0)))
            deadlines[service] += delay_s
            self._postponed_at[service] = now

    async def measure_delay(self) -> float:
        """Return the share of the next moment for which the clone waits for its turn."""
        return await measure_delay_share(self._take_snapshot().state, self._network, self._clone)

    def _find_ready_task(self, service: str) -> Task | None:
        snapshot = self._take_snapshot()
        tasks = [stored.value for stored in snapshot.state.tasks_of(service_id(self._clone, service))]
        for task in tasks:
            status = snapshot.task_status(task)
            # The node may be suspected. The connection shows whether it is there.
            if task.desired is DesiredTaskState.RUN and status is not None and status.ready:
                return task
        nodes = {task.node for task in tasks} - {NO_NODE}
        if not nodes:
            raise CloneUnreachable(f"no node runs the clone of {service}")
        for node in nodes:
            if snapshot.observed.liveness(node) is not Liveness.ALIVE:
                raise CloneUnreachable(f"the clone's node {snapshot.node_name(node)} is unreachable")
        return None

    async def _forward(self, task: Task, port: int, channel: "_RequestChannel") -> None:
        request = AuthorizedSessionRequest(task=task.id, forward=ForwardRequest(port=port), skips_loopback=True)
        try:
            await self._network.duplex(task.node, SESSION_RPC, request, channel)
        except RemoteError as error:
            # With this code, the node reports that the task has refused or reset the connection.
            if error.code != SessionFailed.__name__:
                raise
        channel.close()


def encode_request(head: RequestHead) -> bytes:
    """Serialize a GET request."""
    lines = [b"GET %b%b HTTP/1.1" % (head.path, head.query), b"Host: " + head.authority]
    lines += [b"%b: %b" % field for field in head.fields]
    return b"\r\n".join([*lines, b"", b""])


class _RequestChannel:
    """The client's end of a forwarded connection (`Channel`), which sends one request."""

    def __init__(self, request: bytes) -> None:
        self._outgoing: asyncio.Queue[bytes] = asyncio.Queue(len(request) // PAYLOAD_BYTES_MAX + 1)
        for start in range(0, len(request), PAYLOAD_BYTES_MAX):
            self._outgoing.put_nowait(FrameType.INPUT.frame(request[start : start + PAYLOAD_BYTES_MAX]))
        self.response = TaskResponse()
        self.is_connected = False
        self._received_bytes = 0
        self._has_node_replied = asyncio.Event()
        self._has_head = asyncio.Event()
        self._is_done = asyncio.Event()

    async def wait_for_response(self, timeout_s: float, measure_delay: DelayMeter) -> None:
        """Wait for the response's head, and briefly for its body, which may never end."""
        try:
            await asyncio.wait_for(self._has_node_replied.wait(), NODE_TIMEOUT_S)
        except TimeoutError:
            raise CloneUnreachable("the clone's node does not respond") from None
        with suppress(TimeoutError):
            async with timeout_in_own_time(timeout_s, measure_delay):
                await self._has_head.wait()
            async with timeout_in_own_time(BODY_WAIT_S, measure_delay):
                await self._is_done.wait()

    def close(self) -> None:
        """Record the end of the connection."""
        if not self._is_done.is_set():
            self.response.end()
            self._finish()

    async def accept(self) -> None:
        """Record that the task has accepted the connection."""
        self.is_connected = True
        self._has_node_replied.set()

    async def send(self, message: bytes) -> None:
        """Take a frame from the task."""
        frame = SessionFrame.parse(message)
        if frame.type is FrameType.EOF:
            self.close()
        elif frame.type is FrameType.OUTPUT and not self._is_done.is_set():
            self._parse(frame.payload)
        await asyncio.sleep(0)  # a local task that writes without end must not occupy the event loop

    async def receive(self) -> bytes:
        """Return the request, and after that wait until the session is cancelled."""
        return await self._outgoing.get()

    def _parse(self, data: bytes) -> None:
        self._received_bytes += len(data)
        try:
            self.response.feed(data)
        except (HttpParserError, HttpParserUpgrade):
            self.close()
        if self.response.status:
            self._has_head.set()
        if self.response.is_complete or self._received_bytes >= RESPONSE_BYTES_MAX:
            self._finish()

    def _finish(self) -> None:
        for event in (self._has_node_replied, self._has_head, self._is_done):
            event.set()
