"""Errors of the transport between agents."""

import os
import ssl

from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.model.ids import Address, NodeId

Target = NodeId | Address

BUSY = "Busy"
"""`RemoteError.code` of an overloaded peer. The request may be retried later."""
NOT_PERMITTED = "NotPermitted"
"""`RemoteError.code` for a caller that lacks permission, as far as the peer knows."""
REMOVED = "Removed"
"""`RemoteError.code` for a caller that was removed from the cluster."""
STOPPING = "this agent is stopping"
"""The reason given for `PeerUnavailable` after the network is closed."""
PROBLEM_CHARS_MAX = 100


class CannotListen(SwarmletError):
    """The configured address could not be bound. `reason` is the operating system's message."""

    def __init__(self, listen: Address, reason: str) -> None:
        super().__init__(f"cannot listen on {listen}: {reason}")


class CallFailed(SwarmletError):
    """Base class of errors of a request to a peer."""


class PeerUnavailable(CallFailed):
    """The peer was unreachable or the connection was lost. The request may or may not have been executed."""

    def __init__(self, target: Target, reason: str) -> None:
        super().__init__(f"peer {target} is unavailable: {reason}")


class NoConnection(PeerUnavailable):
    """No TCP connection was established, so the request was certainly not delivered."""


class PeerRefused(NoConnection):
    """The peer's host refused the connection: its agent has exited or is not up yet."""


class PeerBusy(PeerUnavailable):
    """The request was not sent because the queue for this peer is full."""


class UntrustedPeer(PeerUnavailable):
    """The peer presented a certificate that this node does not trust."""

    def __init__(self, target: Target, address: Address, *, is_out_of_date: bool = False) -> None:
        foreign = f"{address} is not part of this cluster: its certificate was signed by another CA"
        dated = f"the certificate of {address} is not valid by this host's clock: it has expired, or the clock is wrong"
        super().__init__(target, dated if is_out_of_date else foreign)


class PeerTimeout(CallFailed):
    """The peer did not respond in time. The request may or may not have been executed."""

    def __init__(self, target: Target, what: str, timeout_s: float) -> None:
        super().__init__(f"peer {target} did not respond to {what} within {timeout_s:g} s")


class RemoteError(CallFailed):
    """An error raised by the peer's handler. `code` is the name of the remote exception class."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message or code)
        self.code = code
        self.message = message


class MalformedMessage(RemoteError):
    """A peer's request or response does not have the declared type. Only its own call fails."""

    def __init__(self, method: str, problem: str) -> None:
        cause = f"a message of {method} is malformed ({escape_unprintable(problem[:PROBLEM_CHARS_MAX])})"
        super().__init__(MalformedMessage.__name__, f"{cause}: check that the nodes run compatible releases")


class FrameTooLarge(SwarmletError):
    """A message was not sent because it exceeds the size limit."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"a message of {size_bytes} bytes is over the limit of {limit_bytes}")


def describe_os_error(error: Exception) -> str:
    """Return a readable message for an error, from its `errno` unless it is a TLS error, whose codes differ."""
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno)
    return str(error) or type(error).__name__
