"""An HTTP/1.1 connection to a task over TLS.

TLS runs in memory, so it works on any transport, including a relay that is itself encrypted. Nothing is sent
until the task's certificate is verified, unless the route opts out.
"""

import asyncio
import ssl
from functools import lru_cache

from swarmlet._util.connection_budget import DescriptorReservation
from swarmlet.cluster.transport.tls_transport import STATE_BYTES
from swarmlet.dataplane.ingress.connection import ConnectionPool
from swarmlet.dataplane.ingress.http1.upstream import Http1Upstream
from swarmlet.dataplane.ingress.replies import UnverifiedBackend
from swarmlet.dataplane.proxy.balancer import EndpointLoad

RECORD_BYTES_MAX = 16 << 10
CONTEXTS_MAX = 256


@lru_cache(maxsize=CONTEXTS_MAX)
def _client_context(ca_pem: str, skips_verification: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if skips_verification:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif ca_pem:
        context.load_verify_locations(cadata=ca_pem)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a listed intermediate or leaf needs no root
    else:
        context.load_default_certs()
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    return context


class TlsUpstream(Http1Upstream):
    """The client side of an HTTPS connection to a task."""

    _tls: ssl.SSLObject

    def __init__(
        self, pool: ConnectionPool, load: EndpointLoad, reservation: DescriptorReservation, proxy_header: bytes
    ) -> None:
        super().__init__(pool, load, reservation, proxy_header)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._handshake_ended = asyncio.Event()
        self._has_started = False
        """True once the handshake has started and `_tls` exists."""
        self._certificate_error = ""
        """Why the task's certificate was not accepted, or empty."""
        self._largest_read_bytes = 0
        self._largest_write_bytes = 0

    def measure_memory(self) -> int:
        """Return an estimate of the connection's memory. OpenSSL's buffers keep the largest size that they have had."""
        # OpenSSL allocates a third more than the requested size when it grows a buffer.
        buffer_bytes = (self._largest_read_bytes + self._largest_write_bytes) * 4 // 3
        return super().measure_memory() + STATE_BYTES + buffer_bytes

    async def handshake(self, timeout_s: float) -> None:
        """Perform the TLS handshake, and close the connection if it fails. Raises `OSError` and `UnverifiedBackend`."""
        assert self.tls is not None
        ca_pem, server_name, skips_verification = self.tls
        try:
            # Without a name, `ssl` would accept any certificate of the CA.
            if not (server_name or skips_verification):
                raise UnverifiedBackend(self._pool.service, "the request's host is not a name to verify")
            try:
                context = _client_context(ca_pem, skips_verification)
            except ssl.SSLError as error:  # an `OSError`, for which the pool would penalize the task
                raise UnverifiedBackend(self._pool.service, "the route's CA cannot be loaded") from error
            self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name.encode() or None)
            self._has_started = True
            self.data_received(b"")  # starts the handshake, which sends the ClientHello
            async with asyncio.timeout(timeout_s):
                await self._handshake_ended.wait()
            if self._certificate_error:
                raise UnverifiedBackend(self._pool.service, self._certificate_error)
        except BaseException:
            self.reset()
            raise

    def flush(self) -> None:
        """Encrypt and send the buffered data."""
        plaintext = b"".join(self._write_buffer)
        self._write_buffer = []
        self._largest_write_bytes = max(self._largest_write_bytes, len(plaintext))
        try:
            if plaintext:
                self._tls.write(plaintext)
        except ssl.SSLError:
            self._abort()
        self._send_records()

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, or decrypt received bytes and parse them."""
        self._incoming.write(data)
        self._largest_read_bytes = max(self._largest_read_bytes, len(data))
        if not self._has_started:
            return

        chunks = []
        try:
            if not self._handshake_ended.is_set():
                self._tls.do_handshake()
                self._handshake_ended.set()
            while chunk := self._tls.read(RECORD_BYTES_MAX):
                chunks.append(chunk)
            has_peer_closed = True  # an empty read means that the task has closed the TLS session
        except ssl.SSLWantReadError:  # all received bytes are used up
            has_peer_closed = False
        except ssl.SSLError as error:
            if isinstance(error, ssl.SSLCertVerificationError):
                self._certificate_error = error.verify_message.rstrip(".")
            self._abort()
            return
        self._send_records()

        if chunks:
            super().data_received(b"".join(chunks))
        if has_peer_closed:
            stays_half_open = self.eof_received()
            if not stays_half_open and self.transport is not None and self.is_open:
                self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """End a pending handshake too."""
        self._handshake_ended.set()
        super().connection_lost(exc)

    def _send_records(self) -> None:
        """Write the pending encrypted bytes to the transport."""
        if self._outgoing.pending and not self._has_sent_eof:
            self.write_to_transport(self._outgoing.read())

    def _abort(self) -> None:
        """Drop the connection. Unlike `reset`, this reports the loss to the exchange."""
        self._is_ended_by_close = False  # or the loss would pass for the regular end of a body without a length
        if self.transport is not None:
            self.transport.abort()
