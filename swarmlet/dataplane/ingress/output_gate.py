"""The output gate: the response to a write is held until the replicas of its stack's volumes have that write.

The idea is that of Cloudflare's Durable Objects. A response that cannot be confirmed becomes an error.

A short response is confirmed once, as a whole. A long one is confirmed before its head, and again before its end, since
a program such as Git begins its response first and reports the outcome last. The part in between is not held.
"""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from math import inf
from typing import Protocol
from weakref import WeakValueDictionary

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import wait_for_event
from swarmlet.dataplane.ingress.heads import Fields, ResponseHead
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.rules import GatedVolume
from swarmlet.dataplane.protocol import confirmations
from swarmlet.dataplane.protocol.messages import read_messages, write_message
from swarmlet.model.ids import NodeId

GATHER_S = 0.02
"""How long a head waits for the end of its response, so that the two need only one round."""
HELD_BYTES_MAX = 64 << 10
QUERIES_MAX = 16
"""The concurrent queries for one stack. Further responses share the next one."""
RECONNECT_S = 0.2
NOT_CONFIRMED = "the request may have been carried out, but is not safe yet, because {cause}: check before you retry"

Volumes = tuple[GatedVolume, ...]


class ResponseWriter(Protocol):
    """The part of a client's connection or stream that takes a response."""

    def respond(self, head: ResponseHead) -> None:
        """Send the status and the headers."""

    def write(self, data: bytes) -> None:
        """Write body data, which may be buffered."""

    def flush(self) -> None:
        """Send buffered data."""


class _Query:
    """A query that has not been sent yet, with the responses that share it."""

    def __init__(self) -> None:
        self.began_at = inf
        """When the oldest of their requests began."""
        self.refusal = "this server is stopping"
        self.is_done = asyncio.Event()


class _Lane:
    """The queries for one stack's volumes."""

    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(QUERIES_MAX)
        self.next_query: _Query | None = None


class OutputGate:
    """The client of the agent's confirmations."""

    def __init__(self, node: NodeId, scope: TaskScope) -> None:
        self._address = confirmations.name_socket(node)
        self._scope = scope
        self._lanes: WeakValueDictionary[Volumes, _Lane] = WeakValueDictionary()

    async def confirm(self, volumes: Volumes, began_at: float) -> None:
        """Wait until the writes of a request are confirmed. Raises `IngressGeneratedResponse`."""
        lane = self._lanes.setdefault(volumes, _Lane())
        if lane.next_query is None:
            lane.next_query = _Query()
            self._scope.spawn(self._send(volumes, lane, lane.next_query))
        query = lane.next_query
        query.began_at = min(query.began_at, began_at)
        await query.is_done.wait()
        if query.refusal:
            # Status 503 would invite clients to repeat the request.
            raise IngressGeneratedResponse(504, NOT_CONFIRMED.format(cause=query.refusal))

    async def _send(self, volumes: Volumes, lane: _Lane, query: _Query) -> None:
        try:
            async with lane.slots, asyncio.timeout(confirmations.TIMEOUT_S):
                lane.next_query = None
                query.refusal = await self._ask_agent(volumes, query.began_at)
        except TimeoutError:
            query.refusal = "this server's agent does not answer"
        finally:
            query.is_done.set()

    async def _ask_agent(self, volumes: Volumes, began_at: float) -> str:
        """Return the agent's answer. An agent that is restarting is asked again."""
        while True:
            with suppress(OSError):
                reader, writer = await confirmations.connect(self._address)
                with closing(writer):
                    if confirmations.read_peer_credentials(writer)[1] in (0, os.geteuid()):
                        write_message(writer, confirmations.QUERY, volumes, time.monotonic() - began_at)
                        async for _, (refusal, *_) in read_messages(reader):
                            return str(refusal)
            await asyncio.sleep(RECONNECT_S)


class HeldResponse:
    """A task's response on its way through the gate. `set_full` pauses or resumes the reading of the response."""

    def __init__(self, head: ResponseHead, client: ResponseWriter, set_full: Callable[[bool], None]) -> None:
        self._head = head
        self._client = client
        self._set_full = set_full
        self._body = bytearray()
        self._unreceived_bytes = head.body_bytes
        """Negative for a response of unknown length."""
        self._trailers: Fields = []
        self._is_gathered = asyncio.Event()
        self._has_ended = asyncio.Event()
        self._is_client_full = False
        self.has_sent_head = False

    @property
    def size_bytes(self) -> int:
        """The size of the body that is held."""
        return len(self._body)

    @property
    def has_ended(self) -> bool:
        """Whether the task has sent all of it."""
        return self._has_ended.is_set()

    def write(self, data: bytes) -> None:
        """Take a part of the body."""
        self._unreceived_bytes -= len(data)
        self._body += data
        if self.has_sent_head:
            self._pass_body()
        elif len(self._body) >= HELD_BYTES_MAX:
            self._is_gathered.set()
            self._set_full(True)

    def end(self, trailers: Fields) -> None:
        """Take the end of the response."""
        self._trailers = trailers
        self._is_gathered.set()
        self._has_ended.set()

    def set_client_full(self, is_full: bool) -> None:
        """Note whether the client's buffer is full."""
        self._is_client_full = is_full
        self._set_full(is_full or len(self._body) >= HELD_BYTES_MAX)

    async def release(self, gate: OutputGate, volumes: Volumes, began_at: float) -> Fields:
        """Send the response without its end, and return its trailers. Raises `IngressGeneratedResponse`."""
        if not self.has_ended:
            await wait_for_event(self._is_gathered, GATHER_S)
        is_end_covered = self.has_ended
        await gate.confirm(volumes, began_at)
        if not self.has_ended:
            self._send_head()
            self._set_full(self._is_client_full)
            self._pass_body()
            self._client.flush()
            await self._has_ended.wait()
            self._client.flush()
        if not is_end_covered:
            await gate.confirm(volumes, began_at)
        self._send_head()
        if self._body:
            self._client.write(bytes(self._body))
        return self._trailers

    def _send_head(self) -> None:
        if not self.has_sent_head:
            self.has_sent_head = True
            self._client.respond(self._head)

    def _pass_body(self) -> None:
        """Send the body so far. A client that knows the length takes the last byte for the end, so that is held."""
        size_bytes = len(self._body) - (self._unreceived_bytes == 0)
        if size_bytes > 0:
            self._client.write(bytes(self._body[:size_bytes]))
            del self._body[:size_bytes]
