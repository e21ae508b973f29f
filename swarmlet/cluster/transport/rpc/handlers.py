"""What an agent answers: its methods by name, the same for peers and for itself."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from typing import Any, TypeVar

import structlog
from msgspec import Struct, field

from swarmlet._util.channel import Channel, alongside
from swarmlet.cluster.transport.errors import NOT_PERMITTED, REMOVED, RemoteError
from swarmlet.cluster.transport.mux import ProtocolViolation
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

NotifyHandler = Callable[[NodeId, bytes], None]
"""Called from the event loop; must not block."""
Answer = Coroutine[Any, Any, bytes] | asyncio.Future[bytes]
CallHandler = Callable[[NodeId, bytes], Answer]
"""A coroutine mostly. One that gives a future only begins the work, and must not block: for what is asked thousands of
times a second, where a task for each would cost more than the work."""
StreamHandler = Callable[[NodeId, bytes], AsyncIterator[bytes]]
DuplexHandler = Callable[[NodeId, bytes, Channel], Coroutine[Any, Any, None]]
RelayHandler = Callable[[NodeId, bytes], Awaitable[asyncio.Protocol]]
"""Gets a relay's header; returns the protocol for its bytes, or raises `SwarmletError` to refuse it. It does so in less
time than whoever asked waits."""

UNKNOWN_METHOD = "UnknownMethod"
INTERNAL_ERROR = "InternalError"
FAULTS_LOGGED_EVERY_S = 10.0
RECHECK_EVERY_S = 1.0

log = structlog.get_logger()


T = TypeVar("T")


class FaultLog:
    """A peer can cause a fault with each message. So each event is logged once in a while for each method."""

    def __init__(self) -> None:
        self._last: dict[tuple[str, str], tuple[float, int]] = {}
        """When, and how many were left out since. Only methods with a handler get here."""

    def tell(self, event: str, method: str, now: float, **fields: object) -> None:
        logged_at, left_out = self._last.get((event, method), (None, 0))
        if logged_at is not None and now < logged_at + FAULTS_LOGGED_EVERY_S:
            self._last[event, method] = logged_at, left_out + 1
            return
        self._last[event, method] = now, 0
        (log.error if "exc_info" in fields else log.warning)(event, method=method, left_out=left_out, **fields)


_faults = FaultLog()
"""One for the process, as its log is."""


class Handlers(Struct):
    may_ask: Callable[[NodeId, str], bool] = lambda _peer, _method: True
    notify: dict[str, NotifyHandler] = field(default_factory=dict)
    call: dict[str, CallHandler] = field(default_factory=dict)
    stream: dict[str, StreamHandler] = field(default_factory=dict)
    duplex: dict[str, DuplexHandler] = field(default_factory=dict)
    relay: RelayHandler | None = None
    notifies_failed: int = 0
    """Notifications that their handler did not take: malformed, or a fault of ours."""
    violations: int = 0
    """Connections that were closed since their peer broke the protocol."""

    def broke_protocol(self, sender: NodeId, error: ProtocolViolation) -> None:
        self.violations += 1
        _faults.tell("peer_protocol_violation", "", time.monotonic(), peer=sender, problem=str(error))

    def run_notify(self, sender: NodeId, method: str, body: bytes) -> None:
        """What nobody here takes is passed over."""
        handler = self.notify.get(method)
        if handler is None or not self.may_ask(sender, method):
            return
        try:
            handler(sender, body)
        except Exception as error:  # noqa: BLE001 - it is counted and logged
            # One bad notification must not take the connection, and every other message on it, along.
            self.notifies_failed += 1
            _faults.tell("notify_handler_failed", method, time.monotonic(), peer=sender, exc_info=error)

    def of_call(self, sender: NodeId, method: str) -> CallHandler:
        """Raises `RemoteError`. What the handler raises, and its answer, has to go through `as_remote_error`."""
        return self._found(self.call, sender, method)

    def _found(self, handlers: Mapping[str, T], sender: NodeId, method: str) -> T:
        handler = handlers.get(method)
        if handler is None:
            raise RemoteError(UNKNOWN_METHOD, f"this peer has no method {method!r}")
        if not self.may_ask(sender, method):
            raise RemoteError(
                NOT_PERMITTED,
                f"{method} is not for node {sender}: its role does not allow it, or this peer does not know it",
            )
        return handler

    async def run_stream(self, sender: NodeId, method: str, body: bytes) -> AsyncGenerator[bytes, None]:
        """Raises `RemoteError` only (and cancellation). Ending it early ends the handler's generator."""
        handler = self._found(self.stream, sender, method)
        items = handler(sender, body)
        try:
            async for item in items:
                yield item
        except Exception as error:
            raise as_remote_error(error, method, sender) from error
        finally:
            if isinstance(items, AsyncGenerator):
                await items.aclose()

    async def run_duplex(self, sender: NodeId, method: str, body: bytes, channel: Channel) -> None:
        """Raises `RemoteError` only (and cancellation). It ends when the asker loses the right to it."""

        async def keep_checking() -> None:
            while True:
                await asyncio.sleep(RECHECK_EVERY_S)
                self._found(self.duplex, sender, method)

        try:
            await alongside(self._found(self.duplex, sender, method)(sender, body, channel), keep_checking())
        except Exception as error:
            raise as_remote_error(error, method, sender) from error


class ForTheRemoved(Handlers):
    """Has no methods, and says why to whoever calls."""

    def of_call(self, sender: NodeId, method: str) -> CallHandler:
        raise RemoteError(REMOVED, f"node {sender} was removed from the cluster")


def as_remote_error(error: Exception, method: str, sender: NodeId) -> RemoteError:
    """What the asker gets to see. Errors that nobody foresaw are logged here and stay here."""
    if isinstance(error, RemoteError):
        return error
    if isinstance(error, SwarmletError):
        return RemoteError(type(error).__name__, str(error))
    _faults.tell("handler_failed", method, time.monotonic(), peer=sender, exc_info=error)
    return RemoteError(INTERNAL_ERROR, f"{type(error).__name__} in the peer's handler of {method}; see its log")
