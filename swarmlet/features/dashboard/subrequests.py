"""Requests that the WebSocket makes to this agent's public API, with the browser's session.

They pass through the HTTP server in memory, so authentication, RBAC, audit and forwarding apply as to any request.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Container
from contextlib import aclosing, asynccontextmanager
from http import HTTPStatus

from msgspec import Struct

from swarmlet._util.channel import Channel
from swarmlet.api.access.browser_sessions import CSRF_HEADER
from swarmlet.api.access.callers import ApiCaller
from swarmlet.api.access.response_head import decode_head
from swarmlet.api.schema import PROBLEM_TYPE, Problem
from swarmlet.errors import SwarmletError
from swarmlet.node.exec.frames import UPGRADE


class SubrequestFailed(SwarmletError):
    """A request failed with an HTTP status. `problem` is the error for the browser."""

    def __init__(self, status: int, detail: str, title: str = "") -> None:
        super().__init__(detail)
        self.status = status
        self.problem = {"title": title or HTTPStatus(status).phrase, "status": status, "detail": detail}


class SessionClient(Struct, frozen=True):
    """An in-memory API client with a browser session's credentials.

    The clients of all tabs in one session compare equal, which lets the tabs share watches.
    """

    server: Callable[[], asyncio.Protocol]
    """Creates the HTTP server's protocol object for one new connection."""
    caller: ApiCaller
    csrf_token: str
    cookie: str

    @asynccontextmanager
    async def open(
        self, path: str, media_types: Container[str] = (), terminal: Channel | None = None, body: bytes = b""
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Send a GET request, or a POST that runs a session on `terminal`, and yield the response's chunks.

        `path` must be printable ASCII without spaces. Raises `SubrequestFailed` for an error response, an interrupted
        response or another media type.
        """
        # Imported lazily: an agent whose dashboard is never opened does not need the parser.
        from swarmlet.api.access.memory_connection import MemoryConnection, ResponseTruncated

        request_start = f"POST {path} HTTP/1.1\r\nUpgrade: {UPGRADE}" if terminal else f"GET {path} HTTP/1.1"
        head = (
            f"{request_start}\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {len(body)}\r\n"
            f"{CSRF_HEADER}: {self.csrf_token}\r\nCookie: {self.cookie}\r\n\r\n"
        )
        connection = MemoryConnection(self.server(), self.caller, terminal)
        try:
            async with aclosing(connection.exchange(head.encode(errors="replace") + body)) as parts:
                # The first part is the status with the headers, and all later ones are the body.
                status, headers = decode_head(await anext(parts))
                media_type = headers.get("Content-Type", "").partition(";")[0]
                if media_type == PROBLEM_TYPE:
                    problem = Problem.model_validate_json(b"".join([part async for part in parts]))
                    raise SubrequestFailed(status, problem.detail, problem.title)
                if status != HTTPStatus.OK or not (terminal or media_type in media_types):
                    raise SubrequestFailed(406, f"{path} cannot be read on this kind of channel")
                yield parts
        except ResponseTruncated:
            raise SubrequestFailed(502, "the response was interrupted: its node may be down") from None
