"""TLS passthrough: finds a connection's rule by its server name (SNI), which is read without consuming it."""

import asyncio
import socket
import ssl
from collections.abc import Collection

from swarmlet.dataplane.ingress.dispatcher import RuleDispatcher

HELLO_BYTES_MAX = 32 << 10
POLL_INTERVAL_S = 0.05
"""Peeked bytes keep a socket readable, so the rest of a split ClientHello is polled for."""


class PassthroughRules:
    """An index of the TLS passthrough rules by host."""

    def __init__(self) -> None:
        self._hosts: dict[str, RuleDispatcher | None] = {}
        """The passthrough rule by host, or None for an ordinary host. Empty if no host has a passthrough rule."""

    def __bool__(self) -> bool:
        """Return whether TLS connections must be routed by their server name first."""
        return bool(self._hosts)

    def update(self, rules: Collection[RuleDispatcher]) -> None:
        """Rebuild the index from all rules of the ingress."""
        passthrough = {dispatcher.rule.host: dispatcher for dispatcher in rules if dispatcher.rule.is_passthrough}
        self._hosts = {}
        if passthrough:
            # Ordinary hosts are listed too, so that a wildcard passthrough rule does not capture them.
            self._hosts = {dispatcher.rule.host: passthrough.get(dispatcher.rule.host) for dispatcher in rules}

    def find(self, server_name: str) -> RuleDispatcher | None:
        """Return the TLS passthrough rule for a server name, or None if the ingress terminates TLS for it."""
        host = server_name if server_name in self._hosts else "*." + server_name.partition(".")[2]
        return self._hosts.get(host)


class ServerNameReader:
    """A parser of ClientHello messages, which lets OpenSSL start a handshake and aborts it at the server name."""

    def __init__(self) -> None:
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.sni_callback = self._record_name
        self._name = ""

    async def peek(self, accepted: socket.socket) -> str:
        """Return a client's lowercase server name, or "" if it has none. The caller sets the timeout.

        Raises `OSError`.
        """
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        accepted.setblocking(False)
        loop.add_reader(accepted.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(accepted.fileno())
        # Peek until the ClientHello is complete, the client disconnects or the size limit is reached.
        hello = b""
        while True:
            previous_hello, hello = hello, accepted.recv(HELLO_BYTES_MAX, socket.MSG_PEEK)
            has_disconnected = not hello
            if has_disconnected or len(hello) >= HELLO_BYTES_MAX:
                return self._parse(hello) or ""
            if hello != previous_hello and (name := self._parse(hello)) is not None:
                return name
            await asyncio.sleep(POLL_INTERVAL_S)

    def _parse(self, hello: bytes) -> str | None:
        """Return the server name, or None if the message is incomplete."""
        incoming = ssl.MemoryBIO()
        self._name = ""
        incoming.write(hello)
        try:
            self._context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLError:
            pass  # `_record_name` has aborted the handshake, or the message is invalid
        return self._name

    def _record_name(self, _connection: ssl.SSLObject, name: str | None, _context: ssl.SSLContext) -> int:
        """Store the server name and abort the handshake with an alert (the SNI callback)."""
        self._name = (name or "").lower().rstrip(".")
        return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
