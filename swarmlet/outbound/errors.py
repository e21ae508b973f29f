"""Errors of outbound connections.

A user chooses the server, and must not read what only nodes can reach. No message therefore quotes a response.
"""

from swarmlet.errors import SwarmletError, escape_unprintable

ALLOW_SETTING = "outbound.allow"


class ConnectionFailed(SwarmletError):
    """A server cannot be reached. The message names neither its host name nor its URL, which may be secrets."""


class AddressRefused(ConnectionFailed):
    """A name or a redirect leads to an address that users may not call through a node."""

    def __init__(self, endpoint: str, kind: str) -> None:
        remedy = f'use another address, or add "{endpoint}" to {ALLOW_SETTING} in each node\'s configuration file'
        self.predicate = f"leads to {kind}, {endpoint} ({remedy})"
        """The message without its leading "it", so that a caller can name the server as the subject."""
        super().__init__(f"it {self.predicate}")


class RequestFailed(SwarmletError):
    """An HTTP request failed. `cause` is the message without the URL."""

    def __init__(self, url: str, cause: str) -> None:
        super().__init__(escape_unprintable(f"{url}: {cause}"))
        self.cause = cause
