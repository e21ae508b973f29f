"""Opening of one mTLS connection to a peer.

The protocol object is attached only after the peer is authenticated. A failed or cancelled dial leaves it untouched, so
it can be used for another dial.

The TCP connect timeout is short and the handshake timeout much longer: redialling a busy agent only adds to its load.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from typing import cast

from swarmlet.cluster.pki.peer_gate import PeerRejection
from swarmlet.cluster.pki.peer_tls import AuthenticatedPeer, identify_peer
from swarmlet.cluster.transport.errors import (
    NoConnection,
    PeerRefused,
    PeerUnavailable,
    Target,
    UntrustedPeer,
    describe_os_error,
)
from swarmlet.cluster.transport.protocol import PeerProtocol
from swarmlet.cluster.transport.tls_transport import TlsTransport
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address

CONNECT_TIMEOUT_S = 2.0
HANDSHAKE_TIMEOUT_S = 10.0
SHUTDOWN_TIMEOUT_S = 1.0
"""How long a closing connection waits for the peer's TLS shutdown."""
CERTIFICATE_TIME_ERRORS = (9, 10)
"""OpenSSL's error codes for a certificate that is not yet valid or has expired."""
CONCURRENT_DIALS_MAX = 4
SLOT_HOLD_MAX_S = 0.05
"""The longest that a dial holds its slot; longer than a handshake on a LAN."""


class DialLimiter:
    """A limit on the number of dials that start at the same time.

    A new leader dials every node, and a hundred handshakes in one loop iteration would delay its heartbeats. A slow
    dial releases its slot and continues, since waiting costs no CPU.
    """

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(CONCURRENT_DIALS_MAX)

    @asynccontextmanager
    async def acquire_slot(self) -> AsyncIterator[None]:
        """Hold a dial slot until the block ends or `SLOT_HOLD_MAX_S` has passed."""
        await self._free.acquire()
        # The timer closes the exit stack early, which releases the slot. The stack runs each callback only once.
        with ExitStack() as slot:
            slot.callback(self._free.release)
            release_timer = asyncio.get_running_loop().call_later(SLOT_HOLD_MAX_S, slot.close)
            slot.callback(release_timer.cancel)
            yield


class _PendingProtocol(asyncio.Protocol):
    """Placeholder protocol that buffers early data until the peer is authenticated."""

    early_data = b""

    def data_received(self, data: bytes) -> None:
        self.early_data += data


async def dial(
    target: Target,
    address: Address,
    context: ssl.SSLContext,
    protocol: PeerProtocol,
    check_peer: Callable[[AuthenticatedPeer], PeerRejection | None],
    *,
    allows_slow_handshake: bool = True,
    is_relay: bool = False,
) -> None:
    """Connect to a peer, authenticate it and attach the protocol to the connection.

    Args:
        check_peer: Returns a reason to reject the authenticated peer, if any.
        allows_slow_handshake: If False, the TLS handshake gets the same short timeout as the TCP connect.
        is_relay: Whether the connection carries users' traffic, and so needs the TLS transport with bounded memory.

    Raises:
        PeerUnavailable: On any failure, within the two timeouts.
    """
    handshake_timeout_s = HANDSHAKE_TIMEOUT_S if allows_slow_handshake else CONNECT_TIMEOUT_S
    placeholder = _PendingProtocol()  # buffers early data, until the peer is authenticated and `protocol` takes over
    # The error type and message depend on the phase that fails: first the TCP connect, then the TLS handshake.
    error_type: type[PeerUnavailable] = NoConnection
    timeout_message = f"no connection to {address} within {CONNECT_TIMEOUT_S:g} s"
    try:
        # Let the loop create the socket. If we passed one in and the dial were cancelled, both uvloop and we would
        # close it. Its number could be reused in between, and libuv aborts when that descriptor is closed under it.
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            tcp_transport, _ = await asyncio.get_running_loop().create_connection(lambda: placeholder, *address)
        error_type = PeerUnavailable
        timeout_message = f"{address} accepted the connection but did not respond within {handshake_timeout_s:g} s"
        try:
            if tcp_transport.is_closing():
                raise ConnectionResetError("it closed the connection immediately")
            async with asyncio.timeout(handshake_timeout_s):
                transport, identity = await _tls_handshake(tcp_transport, context, is_relay)
        except BaseException:
            tcp_transport.abort()
            raise
    except TimeoutError as error:
        raise error_type(target, timeout_message) from error
    except ssl.SSLCertVerificationError as error:
        raise UntrustedPeer(target, address, is_out_of_date=error.verify_code in CERTIFICATE_TIME_ERRORS) from error
    except ConnectionRefusedError as error:
        raise PeerRefused(target, f"{address}: {describe_os_error(error)}") from error
    except (OSError, SwarmletError) as error:
        raise error_type(target, f"{address}: {describe_os_error(error)}") from error

    # The certificate is valid, but it may belong to another node than the target, or to a removed node.
    if not isinstance(target, Address) and identity.node != target:
        transport.abort()
        raise PeerUnavailable(target, f"{address} belongs to node {identity.node} now")
    if (rejection := check_peer(identity)) is not None:
        transport.abort()
        raise PeerUnavailable(target, f"node {identity.node} at {address} {rejection}")
    if transport.is_closing():
        raise PeerUnavailable(target, f"{address} closed the connection immediately")

    protocol.attach(transport, identity)
    if placeholder.early_data:
        # Ask the transport for its protocol, since `attach` may have passed the connection on to another one.
        cast(asyncio.Protocol, transport.get_protocol()).data_received(placeholder.early_data)
    transport.resume_reading()


async def _tls_handshake(
    tcp_transport: asyncio.Transport, context: ssl.SSLContext, is_relay: bool
) -> tuple[asyncio.Transport, AuthenticatedPeer]:
    """Perform the TLS handshake and identify the peer. Raises `OSError` or `UnknownPeer`."""
    protocol = cast(asyncio.Protocol, tcp_transport.get_protocol())
    transport: asyncio.Transport | None
    if is_relay:  # users' traffic needs our own TLS transport, whose memory is bounded
        transport = TlsTransport(
            protocol, context, is_server=False, shutdown_timeout_s=SHUTDOWN_TIMEOUT_S, account=None
        )
        await transport.start(tcp_transport, HANDSHAKE_TIMEOUT_S)
    else:
        loop = asyncio.get_running_loop()
        transport = await loop.start_tls(tcp_transport, protocol, context, ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S)
    if transport is None or (connection := transport.get_extra_info("ssl_object")) is None:
        raise ConnectionResetError("it closed the connection immediately")
    return transport, identify_peer(connection)
