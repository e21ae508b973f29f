"""Opens one authenticated connection to a peer.

The protocol that it is for hears of it when it is certain who has answered. Nothing of a dial that failed or was called
off reaches it, so that another can be made for the same protocol.
"""

import asyncio
import ssl
from typing import cast

from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address
from swarmlet.security.peer_tls import Proof, UnknownPeer, proof_of
from swarmlet.transport import unencrypted
from swarmlet.transport.errors import ForeignPeer, PeerRefused, PeerUnavailable, Target, in_words
from swarmlet.transport.protocol import PeerProtocol

CONNECT_TIMEOUT_S = 2.0
SHUTDOWN_TIMEOUT_S = 1.0
"""How long a closed connection may wait for the peer's own goodbye."""


class _Undecided(asyncio.Protocol):
    """Has the connection while it is not certain who is at its other end; what that sends waits meanwhile."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.ReadTransport, transport).pause_reading()


async def dial(
    target: Target, address: Address, context: ssl.SSLContext, protocol: PeerProtocol, *, is_encrypted: bool = True
) -> None:
    """Connects the protocol to the target. Raises `PeerUnavailable` within `CONNECT_TIMEOUT_S`; `StaysEncrypted` where
    the connection can't be without encryption."""
    connect = _connect if is_encrypted else unencrypted.connect
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            transport, proof = await connect(address, context)
    except unencrypted.StaysEncrypted:
        raise
    except TimeoutError as error:
        raise PeerUnavailable(target, f"no connection to {address} within {CONNECT_TIMEOUT_S:g} s") from error
    except ssl.SSLCertVerificationError as error:
        raise ForeignPeer(target, address) from error
    except ConnectionRefusedError as error:
        raise PeerRefused(target, f"{address}: {in_words(error)}") from error
    except (OSError, SwarmletError) as error:
        raise PeerUnavailable(target, f"{address}: {in_words(error)}") from error
    if not isinstance(target, Address) and proof.node != target:
        transport.abort()
        raise PeerUnavailable(target, f"{address} belongs to node {proof.node} now")
    if transport.is_closing():
        raise PeerUnavailable(target, f"{address} closed the connection at once")
    protocol.proof = proof
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    transport.resume_reading()


async def _connect(address: Address, context: ssl.SSLContext) -> tuple[asyncio.Transport, Proof]:
    """Raises `OSError` and `UnknownPeer`."""
    # The loop makes the socket itself. One of ours that is handed over while the dial is called off is closed by both,
    # uvloop and us; in between its number may be another's, and libuv aborts at a descriptor that is closed under it.
    transport, _ = await asyncio.get_running_loop().create_connection(
        _Undecided,
        address.host,
        address.port,
        ssl=context,
        server_hostname=address.host,
        ssl_handshake_timeout=CONNECT_TIMEOUT_S,
        ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S,
    )
    try:
        return transport, proof_of(transport.get_extra_info("ssl_object"))
    except UnknownPeer:
        transport.abort()
        raise
