"""The connection-level identity of an API client, and protection against cross-site requests.

The Unix socket may be forwarded to a browser's host (`ssh -L`), so its requests must name a local host, which prevents
DNS rebinding. Cross-origin requests are rejected on every connection, because a browser may hold a client certificate.
"""

import asyncio
import ipaddress
import pwd
import re
import socket
import struct
from collections.abc import Mapping
from functools import lru_cache
from weakref import WeakSet

from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from swarmlet.api.relay import CALLER_PREFIX
from swarmlet.api.schema import USER_HEADER
from swarmlet.cluster.transport.listener import IPV4_MAPPED
from swarmlet.cluster.transport.sockets import borrow_socket

PEER_CREDENTIALS = struct.Struct("iII")
"""`struct ucred` of Linux: process, user, group."""
RELAY_ADDRESS = re.compile(re.escape(CALLER_PREFIX) + rb"\w+/([\w.@-]{1,32})")
"""Matches the socket address of the ssh relay: its prefix, a random part, and the ssh user's name."""
CLAIMED_NAME = re.compile(r"[\w.@-]{1,32}", re.ASCII)
"""Without a colon or a space, a claim cannot look like another principal."""


class ApiCaller(Struct, frozen=True):
    """The identity of an API client, as far as its connection reveals it."""

    source: str
    """An IP address, `unix` or `ssh:USER`, followed by `via NODE` if a worker forwarded the request."""
    user: int | None = None
    """The client's uid, as reported by the kernel for a Unix socket."""
    certificate: bytes | None = None
    """The client certificate in DER. The client has proved that it holds the key."""
    worker: str = ""
    """The id of the worker node that forwarded the request, if any."""
    descriptor: int = -1
    """The file descriptor of the TCP connection."""
    is_remote_plaintext: bool = False
    """True if the request crossed a network unencrypted."""
    is_paced: bool = False
    """True for the dashboard's watches, which the agent paces itself. They are exempt from the rate limit."""
    claimed_name: str = ""
    """The person that a client of the Unix socket says it acts for, as behind ssh or sudo."""

    def with_claim(self, headers: Mapping[str, str]) -> "ApiCaller":
        """Return the caller with the name that a request claims. Only the Unix socket has shared accounts."""
        name = headers.get(USER_HEADER, "")
        if self.user is None or not CLAIMED_NAME.fullmatch(name) or name == _find_account_name(self.user):
            return self
        return replace(self, claimed_name=name)

    def name_unix_user(self) -> str:
        """Return the account that the kernel reports, followed by any other name that is claimed, in parentheses."""
        assert self.user is not None, "only a client of the Unix socket has an account"
        account = _find_account_name(self.user)
        return f"unix:{account}" if self.claimed_name in ("", account) else f"unix:{account} ({self.claimed_name})"

    @classmethod
    def from_transport(cls, transport: asyncio.BaseTransport) -> "ApiCaller":
        """Identify the client of a connection."""
        # An in-memory connection, as for a request that a worker has forwarded, is created with its caller.
        forwarded = transport.get_extra_info("caller")
        if isinstance(forwarded, cls):
            return forwarded

        connected = transport.get_extra_info("socket")
        if connected.family == socket.AF_UNIX:
            # Avoid duplicating the descriptor: administrators need access even when descriptors are exhausted.
            with borrow_socket(connected) as connection:
                credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
                peer_address = connection.getpeername()
            # The ssh relay (`swarmlet dial-stdio`) puts the ssh user's name into its socket address, for the audit log.
            # The name can be trusted, because only root and the agent's user may use this socket.
            relay = RELAY_ADDRESS.fullmatch(peer_address) if isinstance(peer_address, bytes) else None
            _, user, _ = PEER_CREDENTIALS.unpack(credentials)
            ssh_user = relay[1].decode() if relay else ""
            return cls(f"ssh:{ssh_user}" if ssh_user else "unix", user=user, claimed_name=ssh_user)

        address = transport.get_extra_info("peername")
        tls = transport.get_extra_info("ssl_object")
        source = address[0].removeprefix(IPV4_MAPPED) if address else ""
        return cls(
            source,
            certificate=tls.getpeercert(binary_form=True) if tls else None,
            descriptor=connected.fileno(),
            is_remote_plaintext=tls is None and not _is_local(f"[{source}]"),  # in brackets, as in a Host header
        )


CALLER = web.RequestKey("caller", ApiCaller)
TUNNELS = web.AppKey[WeakSet[asyncio.Task[None]]]("tunnels")
"""The aiohttp tasks of the connections that the CLI has handed over to a browser.

The Unix user or client certificate of such a connection is the CLI's, so it is ignored.
"""


def check_browser_headers(caller: ApiCaller, headers: Mapping[str, str]) -> None:
    """Raise `HTTPForbidden` for a cross-site or DNS-rebinding request from a browser."""
    host = headers.get("Host", "")
    origin = headers.get("Origin")
    is_unix_socket = caller.user is not None
    if is_unix_socket and not _is_local(host):
        raise web.HTTPForbidden(text=f"the Host header is {host!r}; this socket only accepts 'localhost'")
    is_cross_origin = origin is not None and (not host or origin.partition("://")[2] != host)
    if is_cross_origin:
        raise web.HTTPForbidden(text=f"the API does not accept cross-origin requests from {origin!r}")
    check_fetch_site(headers)


def check_fetch_site(headers: Mapping[str, str]) -> None:
    """Raise `HTTPForbidden` for a request from another site's page, even without `Origin`, as for an image."""
    if headers.get("Sec-Fetch-Site") in ("cross-site", "same-site"):
        raise web.HTTPForbidden(text="the API does not accept cross-site requests")


@lru_cache(8)
def _find_account_name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)


@lru_cache(256)
def _is_local(host: str) -> bool:
    """Return whether a Host header, which may have a port and IPv6 brackets, names localhost or a loopback address."""
    name = host.strip("[]") if host.endswith("]") else host.rsplit(":", 1)[0].strip("[]")
    if name == "localhost":
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
