"""The registry of an agent's RPC handlers, used for both remote and local callers."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

import structlog
from msgspec import Struct, field

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.cluster.transport.errors import NOT_PERMITTED, REMOVED, MalformedMessage, RemoteError
from swarmlet.cluster.transport.mux import ProtocolViolation
from swarmlet.cluster.transport.rpc.declarations import (
    Declaration,
    DuplexRpc,
    Notification,
    RequestT,
    ResponseT,
    Rpc,
    StreamRpc,
    decode_message,
)
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

NotifyHandler = Callable[[NodeId, RequestT], None]
"""Called from the event loop; must not block."""
CallHandler = Callable[[NodeId, RequestT], Coroutine[Any, Any, ResponseT] | asyncio.Future[ResponseT]]
"""Usually a coroutine function. A high-rate handler may instead return a future, without blocking, to save a task."""
StreamHandler = Callable[[NodeId, RequestT], AsyncIterator[ResponseT]]
DuplexHandler = Callable[[NodeId, RequestT, Channel], Coroutine[Any, Any, None]]
RelayHandler = Callable[[NodeId, bytes], Awaitable[asyncio.Protocol]]
"""Takes a relay's header and returns the protocol for its data, or raises `SwarmletError` to refuse.

It must finish before the client's timeout.
"""

UNKNOWN_METHOD = "UnknownMethod"
INTERNAL_ERROR = "InternalError"
FAULTS_LOGGED_EVERY_S = 10.0
RECHECK_EVERY_S = 1.0
"""The interval at which the caller of a running bidirectional stream is authorized again."""

log = structlog.get_logger()


class RateLimitedErrorLog:
    """A log of handler failures, rate-limited per event and method since a peer can cause one per message."""

    def __init__(self) -> None:
        self._last_logged: dict[tuple[str, str], tuple[float, int]] = {}
        """By (event, method): the time of the last log line, and the number of lines suppressed since."""

    def report(self, event: str, method: str, now: float, **fields: object) -> None:
        """Log a failure, unless the same event was logged for this method recently."""
        logged_at, left_out = self._last_logged.get((event, method), (None, 0))
        if logged_at is not None and now < logged_at + FAULTS_LOGGED_EVERY_S:
            self._last_logged[event, method] = logged_at, left_out + 1
            return
        self._last_logged[event, method] = now, 0
        is_unexpected_exception = "exc_info" in fields
        write_log = log.error if is_unexpected_exception else log.warning
        write_log(event, method=method, left_out=left_out, **fields)


_error_log = RateLimitedErrorLog()
"""Process-wide, like the log itself."""


class RpcHandlers(Struct):
    """The RPC handlers by method name, with the authorization check."""

    is_authorized: Callable[[NodeId, Declaration], bool]
    served: dict[str, tuple[Declaration, Callable[..., Any]]] = field(default_factory=dict)
    """The declaration and the handler of each RPC, by method name."""
    # Optional: it is registered like the handlers of RPCs. Only a data plane has one, and agents refuse relays.
    relay: RelayHandler | None = None
    notifies_failed: int = 0
    """Notifications whose handler raised, because of malformed input or a bug."""
    violations: int = 0
    """Connections closed for a protocol violation."""

    def record_violation(self, sender: NodeId, error: ProtocolViolation) -> None:
        """Count and log a peer's protocol violation."""
        self.violations += 1
        _error_log.report("peer_protocol_violation", method="", now=time.monotonic(), peer=sender, problem=str(error))

    def run_notify(self, sender: NodeId, method: str, body: bytes) -> None:
        """Run a notification's handler. Unknown and unauthorized methods are ignored."""
        if method not in self.served:
            return
        rpc, handler = self.served[method]
        if not isinstance(rpc, Notification) or not self.is_authorized(sender, rpc):
            return
        try:
            handler(sender, decode_message(rpc.request, body, method))
        except Exception as error:  # noqa: BLE001 - it is counted and logged
            # One bad notification must not close the connection that other messages share.
            self.notifies_failed += 1
            _error_log.report("notify_handler_failed", method, time.monotonic(), peer=sender, exc_info=error)

    def find(self, sender: NodeId, method: str, *kinds: type[Declaration]) -> tuple[Declaration, Callable[..., Any]]:
        """Return a method's declaration and handler, or raise `RemoteError` if it is unknown or not permitted."""
        served = self.served.get(method)
        rpc = None if served is None else served[0]
        if served is None or not isinstance(rpc, kinds):
            raise RemoteError(UNKNOWN_METHOD, f"this peer has no method {method!r}")
        if not self.is_authorized(sender, rpc):
            raise RemoteError(
                NOT_PERMITTED,
                f"node {sender} may not call {method}: its role does not allow it, or this peer does not know the node",
            )
        return served

    async def run_call(self, sender: NodeId, rpc: Rpc[RequestT, ResponseT], request: RequestT) -> ResponseT:
        """Run a call's handler for this node itself. Raises only `RemoteError`."""
        _, untyped_handler = self.find(sender, rpc.name, Rpc)
        handler: CallHandler[RequestT, ResponseT] = untyped_handler
        try:
            return await handler(sender, request)
        except Exception as error:
            raise as_remote_error(error, rpc.name, sender) from error

    async def run_stream(
        self, sender: NodeId, rpc: StreamRpc[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT, None]:
        """Run a streaming handler and yield its items. Raises only `RemoteError`; closing early closes the handler."""
        _, handler = self.find(sender, rpc.name, StreamRpc)
        items = None
        try:
            items = handler(sender, request)
            async for item in items:
                yield item
        except Exception as error:
            raise as_remote_error(error, rpc.name, sender) from error
        finally:
            if isinstance(items, AsyncGenerator):
                await items.aclose()

    async def run_duplex(self, sender: NodeId, rpc: DuplexRpc[RequestT], request: RequestT, channel: Channel) -> None:
        """Run a bidirectional handler until it returns or the caller loses permission. Raises only `RemoteError`."""

        async def recheck_permission() -> None:
            while True:
                await asyncio.sleep(RECHECK_EVERY_S)
                self.find(sender, rpc.name, DuplexRpc)  # raises once the caller has lost its permission

        _, handler = self.find(sender, rpc.name, DuplexRpc)
        try:
            await run_with_background(handler(sender, request, channel), recheck_permission())
        except Exception as error:
            raise as_remote_error(error, rpc.name, sender) from error


class RemovedNodeHandlers(RpcHandlers):
    """Handlers for a removed node, which reject every call with that reason."""

    def find(self, sender: NodeId, method: str, *kinds: type[Declaration]) -> tuple[Declaration, Callable[..., Any]]:
        """Raise a `RemoteError` saying that the caller was removed from the cluster."""
        raise RemoteError(REMOVED, f"node {sender} was removed from the cluster")


def as_remote_error(error: Exception, method: str, sender: NodeId) -> RemoteError:
    """Convert an exception to the error that the caller sees. Unexpected errors are logged, not disclosed."""
    if isinstance(error, MalformedMessage):
        _error_log.report("message_malformed", method, time.monotonic(), peer=sender, problem=str(error))
    if isinstance(error, RemoteError):
        return error
    if isinstance(error, SwarmletError):
        return RemoteError(type(error).__name__, str(error))
    _error_log.report("handler_failed", method, time.monotonic(), peer=sender, exc_info=error)
    return RemoteError(INTERNAL_ERROR, f"{type(error).__name__} in the peer's handler of {method}; see its log")
