"""A connection to the peers' port by a host that has no certificate to show: TLS 1.3, then a few messages.

The handshake proves only that the server holds the key of the certificate that it shows. The client has no root to
check that with yet, so it judges the certificate afterwards (`security.identity.joining`), before it says anything.
Each message follows its length in four bytes. The callers set the deadlines.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarmlet.cluster.pki.peer_tls import JOIN, load_chain, signing_key_in
from swarmlet.model.ids import Address

LENGTH_BYTES = 4


class JoinStream:
    def __init__(self, reader: asyncio.StreamReader, transport: asyncio.WriteTransport) -> None:
        self._reader, self._transport = reader, transport

    @property
    def server_key(self) -> str:
        """As `PublicKeys.signing`."""
        connection = self._transport.get_extra_info("ssl_object")
        return signing_key_in((connection and connection.getpeercert(binary_form=True)) or b"")

    @property
    def is_other_protocol(self) -> bool:
        """The server speaks TLS and knows no joins, as the API does."""
        connection = self._transport.get_extra_info("ssl_object")
        return connection is not None and connection.selected_alpn_protocol() != JOIN

    def send(self, message: bytes) -> None:
        self._transport.write(len(message).to_bytes(LENGTH_BYTES) + message)

    async def receive(self, size_bytes_max: int) -> bytes:
        """Raises `OSError`."""
        try:
            size_bytes = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES))
            if size_bytes > size_bytes_max:
                raise ConnectionError(f"its message has more than {size_bytes_max} bytes")
            return await self._reader.readexactly(size_bytes)
        except asyncio.IncompleteReadError as error:
            raise ConnectionResetError("it closed the connection") from error

    async def wait_closed(self) -> None:
        await self._reader.read(1)


def join_context(chain_pem: bytes | None = None) -> ssl.SSLContext:
    """The server's, with its chain and key; without, the client's."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if chain_pem else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([JOIN])
    if chain_pem:
        context.num_tickets = 0
        load_chain(context, chain_pem)
    return context


@asynccontextmanager
async def join_stream(to: Address | socket.socket, context: ssl.SSLContext) -> AsyncIterator[JoinStream]:
    """To an address, or on an accepted socket. Raises `OSError`."""
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    if isinstance(to, Address):
        transport, _ = await loop.create_connection(lambda: protocol, *to, ssl=context)
    else:
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, to, ssl=context)
    try:
        yield JoinStream(reader, transport)
    finally:
        transport.abort()
