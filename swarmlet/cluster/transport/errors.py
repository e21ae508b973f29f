"""What may go wrong between agents."""

import os
import ssl

from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId

Target = NodeId | Address

BUSY = "Busy"
"""The `code` of a `RemoteError` that says: not now."""
NOT_PERMITTED = "NotPermitted"
"""Likewise: not you, as far as that peer knows."""
REMOVED = "Removed"
"""Likewise: never again."""
STOPPING = "this agent is stopping"
"""Why every peer is unavailable once the network is closed."""


class CannotListen(SwarmletError):
    """The address in the configuration can't be bound; `reason` is the system's own words."""

    def __init__(self, listen: Address, reason: str) -> None:
        super().__init__(f"cannot listen on {listen}: {reason}")


class CallFailed(SwarmletError):
    """What was asked of a peer came to nothing, as far as is known here."""


class PeerUnavailable(CallFailed):
    """The peer could not be reached, or the connection to it was lost. What was asked may or may not have happened."""

    def __init__(self, target: Target, reason: str) -> None:
        super().__init__(f"peer {target} is unavailable: {reason}")


class NoConnection(PeerUnavailable):
    """No TCP connection came about, so no agent has heard anything."""


class PeerRefused(NoConnection):
    """Its host answers, but nobody listens on its port: the peer's process is gone, or not up yet."""


class PeerBusy(PeerUnavailable):
    """So much waits for that peer already that this was not sent."""


class ForeignPeer(PeerUnavailable):
    """Somebody answers there, but with a certificate that this node does not accept."""

    def __init__(self, target: Target, address: Address, *, is_out_of_date: bool = False) -> None:
        foreign = f"{address} is not of this cluster: its certificate was signed by another CA"
        dated = f"the certificate of {address} is not valid by this host's clock: it has ended, or the clock is wrong"
        super().__init__(target, dated if is_out_of_date else foreign)


class PeerTimeout(CallFailed):
    """The peer did not answer in time. What was asked may or may not have happened."""

    def __init__(self, target: Target, what: str, timeout_s: float) -> None:
        super().__init__(f"peer {target} did not answer {what} within {timeout_s:g} s")


class RemoteError(CallFailed):
    """The peer's handler refused. `code` is the class name of the error there."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message or code)
        self.code, self.message = code, message


class FrameTooLarge(SwarmletError):
    """More than one frame may carry; it was not sent."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"a message of {size_bytes} bytes is over the limit of {limit_bytes}")


def in_words(error: Exception) -> str:
    """The system's own words where it has some; TLS errors use `errno` for something else."""
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno)
    return str(error) or type(error).__name__
