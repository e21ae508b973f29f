"""The TLS 1.3 connection over which a host without a certificate joins the cluster.

The handshake proves only that the server holds its certificate's key. The client has no root CA yet, so it verifies the
certificate afterwards (`pki.joining`), before sending anything. Messages have a four-byte length prefix.
Callers set the timeouts.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarmlet.cluster.pki.peer_tls import ALPN_JOIN, extract_signing_key, load_chain_from_memory
from swarmlet.model.ids import Address

LENGTH_BYTES = 4


class JoinStream:
    """A TLS connection that carries the length-prefixed messages of the join protocol."""

    def __init__(self, reader: asyncio.StreamReader, transport: asyncio.WriteTransport) -> None:
        self._reader = reader
        self._transport = transport

    @property
    def server_key(self) -> str:
        """The public key in the server's certificate, in the format of `PublicKeys.signing`."""
        connection = self._transport.get_extra_info("ssl_object")
        certificate_der = connection.getpeercert(binary_form=True) if connection else None
        return extract_signing_key(certificate_der or b"")

    @property
    def is_other_protocol(self) -> bool:
        """Whether the server speaks TLS but not the join protocol, as the API port does."""
        connection = self._transport.get_extra_info("ssl_object")
        return connection is not None and connection.selected_alpn_protocol() != ALPN_JOIN

    def send(self, message: bytes) -> None:
        """Send one message."""
        self._transport.write(len(message).to_bytes(LENGTH_BYTES) + message)

    async def receive(self, size_bytes_max: int) -> bytes:
        """Read one message. Raises `OSError` if it is too large or the connection ends."""
        try:
            size_bytes = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES))
            if size_bytes > size_bytes_max:
                raise ConnectionError(f"its message has more than {size_bytes_max} bytes")
            return await self._reader.readexactly(size_bytes)
        except asyncio.IncompleteReadError as error:
            raise ConnectionResetError("it closed the connection") from error

    async def wait_closed(self) -> None:
        """Wait until the other side closes the connection."""
        await self._reader.read(1)


def create_join_tls_context(chain_pem: bytes | None = None) -> ssl.SSLContext:
    """Create the TLS context for joins: the server's if a chain with key is given, otherwise the client's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if chain_pem else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The joining host has neither a certificate nor a root CA yet. It verifies the server after the handshake.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([ALPN_JOIN])
    if chain_pem:
        context.num_tickets = 0
        load_chain_from_memory(context, chain_pem)
    return context


@asynccontextmanager
async def join_stream(to: Address | socket.socket, context: ssl.SSLContext) -> AsyncIterator[JoinStream]:
    """Open a join connection to an address, or serve one on an accepted socket. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    if isinstance(to, Address):
        transport, _ = await loop.create_connection(lambda: protocol, *to, ssl=context)
    else:
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, to, ssl=context)
    try:
        yield JoinStream(reader, transport)
    finally:
        transport.abort()
