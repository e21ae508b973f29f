"""The framing of a transfer on a `Channel`, and the client's end of such a channel.

A message is one byte for its kind, and a payload. Both sides send their errors, so that either node can report the
cause. Neither side trusts the other: control messages are validated, and data only ever reaches a confined program.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.errors import escape_unprintable
from swarmlet.features.volumes.errors import PeerFailed, StorageError, TransferFailed
from swarmlet.features.volumes.storage.jobs import Job

T = TypeVar("T")
M = TypeVar("M", bound=BaseModel)
DATA = b"D"
END = b"E"
CONTROL = b"C"
HEARTBEAT = b"H"
ERROR = b"X"
STALL_TIMEOUT_S = 60.0
CLOSE_TIMEOUT_S = 5.0
QUEUED_MESSAGES_MAX = 4
ERROR_BYTES_MAX = 2000


async def connect(bridge: Callable[[Channel], Awaitable[None]], work: Callable[[Channel], Awaitable[T]]) -> T:
    """Run the client's side of a transfer, and return its result.

    Example: `connect(partial(peers.duplex, node, rpc, request), lambda channel: store.send(ref, channel))`.

    Args:
        bridge: Connects the channel that it is given to the other side, until that side has finished.
        work: The local side.
    """
    # Two queues form an in-memory channel between `work` and `bridge`. They are named from the viewpoint of `work`.
    outbound = _Queue()
    inbound = _Queue()

    async def run_bridge() -> None:
        await bridge(_MemoryChannel(outbound, inbound))
        outbound.close()
        inbound.close()

    async def run_work() -> T:
        result = await work(_MemoryChannel(inbound, outbound))
        # Returning at once would cancel the bridge before the other side has read all messages.
        with suppress(TimeoutError):
            await asyncio.wait_for(inbound.closed.wait(), CLOSE_TIMEOUT_S)
        return result

    return await run_with_background(run_work(), run_bridge())


class Link:
    """One side of a transfer. Every wait for the other side ends after `stall_timeout_s` without progress."""

    def __init__(self, channel: Channel, stall_timeout_s: float) -> None:
        self._channel = channel
        self.stall_timeout_s = stall_timeout_s

    async def send(self, message: BaseModel) -> None:
        """Send a control message."""
        async with asyncio.timeout(self.stall_timeout_s):
            await self._channel.send(CONTROL + message.model_dump_json().encode())

    async def receive(self, expected: type[M]) -> M:
        """Wait for a control message."""
        kind = HEARTBEAT
        while kind == HEARTBEAT:
            async with asyncio.timeout(self.stall_timeout_s):
                kind, payload = await self._receive(CONTROL, HEARTBEAT)
        try:
            return expected.model_validate_json(bytes(payload), extra="ignore")  # a newer node may add fields
        except ValidationError:
            raise TransferFailed("the other node sent an invalid message") from None

    async def keep_alive(self, work: Coroutine[Any, Any, T]) -> T:
        """Run local work that has its own deadline, and send heartbeats so that the other side does not time out."""

        async def send_heartbeats() -> None:
            while True:
                await asyncio.sleep(self.stall_timeout_s / 4)
                await self._channel.send(HEARTBEAT)

        return await run_with_background(work, send_heartbeats())

    async def pump(
        self,
        job: Job,
        on_bytes: Callable[[int], None],
        accepted: Sequence[int] = (0,),
        before_end: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Relay data between a local helper job and the other side's job, until both have succeeded.

        `on_bytes` gets the size of each relayed chunk. `accepted` has the exit statuses that count as success. The
        other side cannot succeed before `before_end` has returned.
        """
        loop = asyncio.get_running_loop()

        # Data in either direction postpones `deadline`, the stall timeout that is entered below.
        def record_progress(size_bytes: int) -> None:
            if not deadline.expired():
                deadline.reschedule(loop.time() + self.stall_timeout_s)
            on_bytes(size_bytes)

        async def send_output() -> None:
            while chunk := await job.read():
                await self._channel.send(DATA + chunk)
                record_progress(len(chunk))
            await job.wait(accepted)
            if before_end:
                await before_end()
            await self._channel.send(END)

        async def receive_input() -> None:
            while True:
                kind, payload = await self._receive(DATA, END)
                if kind == END:
                    break
                if payload and await job.write(payload):
                    record_progress(len(payload))
            job.close_input()

        try:
            async with asyncio.timeout(self.stall_timeout_s) as deadline, asyncio.TaskGroup() as group:
                group.create_task(send_output())
                group.create_task(receive_input())
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _receive(self, *expected: bytes) -> tuple[bytes, memoryview]:
        """Return the kind and payload of the next message. Raises `TransferFailed` unless its kind is expected."""
        try:
            message = await self._channel.receive()
        except (StopAsyncIteration, EOFError):
            raise TransferFailed("the stream ended before the transfer was complete") from None
        if message[:1] == ERROR:
            cause = escape_unprintable(message[1:ERROR_BYTES_MAX].decode(errors="replace"))
            raise PeerFailed(f"on the other side of the transfer: {cause}")
        if message[:1] not in expected:
            raise TransferFailed("the other node sent an unexpected message")
        return message[:1], memoryview(message)[1:]


@asynccontextmanager
async def open_link(channel: Channel, stall_timeout_s: float) -> AsyncIterator[Link]:
    """Use an accepted channel for one transfer, and send a local failure to the other side."""
    try:
        yield Link(channel, stall_timeout_s)
    except TimeoutError:
        raise TransferFailed(f"the transfer made no progress for {stall_timeout_s:g} s") from None
    except PeerFailed:
        raise
    except StorageError as error:
        with suppress(Exception):  # the channel may be the cause
            await asyncio.wait_for(channel.send(ERROR + str(error).encode()[:ERROR_BYTES_MAX]), CLOSE_TIMEOUT_S)
        raise


class _Queue:
    """A bounded queue of messages that can be closed. Queued messages stay readable; later ones are dropped."""

    def __init__(self) -> None:
        self._messages: list[bytes] = []
        self._changed = asyncio.Event()
        self.closed = asyncio.Event()

    def close(self) -> None:
        self.closed.set()
        self._changed.set()

    async def put(self, message: bytes) -> None:
        await self._wait_until(lambda: len(self._messages) < QUEUED_MESSAGES_MAX)
        if not self.closed.is_set():
            self._messages.append(message)
            self._changed.set()

    async def get(self) -> bytes:
        await self._wait_until(lambda: bool(self._messages))
        if not self._messages:
            raise EOFError  # the queue is closed and empty
        self._changed.set()
        return self._messages.pop(0)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds or the queue is closed."""
        while not (condition() or self.closed.is_set()):
            self._changed.clear()
            await self._changed.wait()


class _MemoryChannel:
    """One end of a `Channel` between two coroutines of this process."""

    def __init__(self, inbound: _Queue, outbound: _Queue) -> None:
        self._inbound = inbound
        self._outbound = outbound

    async def accept(self) -> None:
        pass

    async def send(self, message: bytes) -> None:
        await self._outbound.put(message)

    async def receive(self) -> bytes:
        return await self._inbound.get()
