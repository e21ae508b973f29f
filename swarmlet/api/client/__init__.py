"""Typed API clients, blocking and asyncio, also used by the CLI.

    client = ApiClient.from_environment()
    client.services.scale("shop.web", 3)

`resources/` describes each request once, as a value (`calls`). `peers` handles failover between nodes. `blocking` and
`asynchronous` only do the I/O.
"""

from typing import TYPE_CHECKING

from swarmlet.api.client.blocking import ApiClient
from swarmlet.api.client.errors import ApiError, BrokenOff, NoPeer, NotAPeer, OutcomeUnknown, is_transient_error
from swarmlet.api.client.tls import TlsFiles

if TYPE_CHECKING:
    from swarmlet.api.client.asynchronous import AsyncApiClient
else:

    def __getattr__(name: str) -> object:
        """Import `AsyncApiClient` lazily: loading aiohttp takes longer than most commands run."""
        if name != "AsyncApiClient":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from swarmlet.api.client.asynchronous import AsyncApiClient

        return AsyncApiClient


__all__ = [
    "ApiClient", "ApiError", "AsyncApiClient", "BrokenOff", "NoPeer", "NotAPeer", "OutcomeUnknown", "TlsFiles",
    "is_transient_error",
]  # fmt: skip
