"""Who may use the API before there are users: administrators of its host, and holders of its token.

- **Unix socket**: root and the agent's own user. The socket's mode keeps others out, and the kernel says who has
  connected. It may be forwarded to a browser's host (`ssh -L`), so requests must name a local host (no DNS rebinding).
- **TCP**, loopback too: every local user and every container on the host's network reaches it, and an agent that runs
  as root gives root to whoever may deploy. So each request carries the token; without `api.token_file` none is taken.
- Either way a web page of another origin is refused.
"""

import hmac
import ipaddress
import os
import socket
import struct
from collections.abc import Mapping
from functools import lru_cache

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet.transport.sockets import borrowed

TOKEN = web.AppKey[str | None]("token")
OPEN_PATHS = frozenset({"/healthz"})
ROOT_USER = 0
PEER_CREDENTIALS = struct.Struct("iII")
"""`struct ucred` of Linux: process, user, group."""


@web.middleware
async def access_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.path not in OPEN_PATHS:
        connected = request.transport.get_extra_info("socket") if request.transport is not None else None
        if connected is None:
            raise web.HTTPForbidden(text="the connection has ended")
        check_access(connected, request.headers, request.app[TOKEN])
    return await handler(request)


def check_access(connected: socket.socket, headers: Mapping[str, str], token: str | None) -> None:
    """Raises `HTTPForbidden` or `HTTPUnauthorized`."""
    if connected.family == socket.AF_UNIX:
        _check_user(connected)
        _check_local(headers.get("Host", ""))
    else:
        _check_token(headers, token)
    _check_origin(headers)


def _check_user(connected: socket.socket) -> None:
    # Without another descriptor: the administrator has to get in also when there are none left.
    with borrowed(connected) as connection:
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
    _, user, _ = PEER_CREDENTIALS.unpack(credentials)
    if user not in (ROOT_USER, os.geteuid()):
        raise web.HTTPForbidden(text=f"this socket is for root and for the agent's own user, not for user {user}")


def _check_token(headers: Mapping[str, str], token: str | None) -> None:
    if token is None:
        raise web.HTTPUnauthorized(
            text="use the command as root or as the agent's user, on the agent's host: they reach it by its Unix "
            "socket. Over TCP this agent refuses requests, since it has no api.token_file",
            headers={"WWW-Authenticate": "Bearer"},
        )
    given = headers.get("Authorization", "").removeprefix("Bearer ")
    # Headers that are no UTF-8 hold surrogates.
    if not hmac.compare_digest(given.encode(errors="surrogateescape"), token.encode()):
        raise web.HTTPUnauthorized(
            text="this peer wants its API token: send 'Authorization: Bearer …' (the CLI reads SWARMLET_TOKEN)",
            headers={"WWW-Authenticate": "Bearer"},
        )


def _check_local(host: str) -> None:
    if not _is_local(host):
        raise web.HTTPForbidden(text=f"the Host header says {host!r}; on this socket only 'localhost' answers")


def _check_origin(headers: Mapping[str, str]) -> None:
    """Browsers name the page's origin wherever it matters; nobody else does."""
    origin = headers.get("Origin")
    if origin is not None and origin.partition("://")[2] != headers.get("Host"):
        raise web.HTTPForbidden(text=f"the API takes no requests from web pages of {origin!r}")


@lru_cache(256)
def _is_local(host: str) -> bool:
    name = host.rsplit(":", 1)[0].strip("[]") if not host.endswith("]") else host.strip("[]")
    if name == "localhost":
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
