"""Opens one authenticated connection to a peer.

The protocol that it is for hears of it when it is certain who has answered. Nothing of a dial that failed or was called
off reaches it, so that another can be made for the same protocol.

A host has little time to take the connection, and its agent much more for the handshake: a busy agent that is dialled
anew gets more work, and finishes none of it.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager

from swarmlet.cluster.pki.peer_gate import Barred
from swarmlet.cluster.pki.peer_tls import Proof, proof_of
from swarmlet.cluster.transport.errors import ForeignPeer, NoConnection, PeerRefused, PeerUnavailable, Target, in_words
from swarmlet.cluster.transport.protocol import PeerProtocol
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address

CONNECT_TIMEOUT_S = 2.0
HANDSHAKE_TIMEOUT_S = 10.0
SHUTDOWN_TIMEOUT_S = 1.0
"""How long a closed connection may wait for the peer's own goodbye."""
OUT_OF_DATE = (9, 10)
"""OpenSSL's codes for a certificate that is not valid yet, or no longer."""
DIALS_AT_ONCE = 4
TURN_S = 0.05
"""Longer than a handshake on a local network takes."""


class DialTurns:
    """Lets a few dials begin at a time. A new leader dials everybody, and a hundred handshakes in one turn of its event
    loop would hold up its heartbeats. A dial that takes long goes on without its turn: waiting costs nothing."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(DIALS_AT_ONCE)

    @asynccontextmanager
    async def taken(self) -> AsyncIterator[None]:
        await self._free.acquire()
        with ExitStack() as turn:
            turn.callback(self._free.release)
            turn.callback(asyncio.get_running_loop().call_later(TURN_S, turn.close).cancel)
            yield


class _Undecided(asyncio.Protocol):
    """Has the connection until it is certain who is at its other end, and keeps what comes in that last moment."""

    early = b""

    def data_received(self, data: bytes) -> None:
        self.early += data


async def dial(
    target: Target,
    address: Address,
    context: ssl.SSLContext,
    protocol: PeerProtocol,
    bars: Callable[[Proof], Barred | None],
    *,
    is_patient: bool = True,
) -> None:
    """Connects the protocol to the target. Raises `PeerUnavailable` within the two time-outs.

    Unless `is_patient`, the handshake gets the same short timeout as the TCP connection.
    """
    handshake_s = HANDSHAKE_TIMEOUT_S if is_patient else CONNECT_TIMEOUT_S
    undecided = _Undecided()
    failure: type[PeerUnavailable] = NoConnection
    missed = f"no connection to {address} within {CONNECT_TIMEOUT_S:g} s"
    try:
        # The loop makes the socket itself. One of ours that is handed over while the dial is called off is closed by
        # both, uvloop and us; in between its number may be another's, and libuv aborts when that is closed under it.
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            plain, _ = await asyncio.get_running_loop().create_connection(lambda: undecided, *address)
        failure = PeerUnavailable
        missed = f"{address} took the connection and did not answer within {handshake_s:g} s"
        try:
            if plain.is_closing():
                raise ConnectionResetError("it closed the connection at once")
            async with asyncio.timeout(handshake_s):
                transport, proof = await _shake_hands(plain, context)
        except BaseException:
            plain.abort()
            raise
    except TimeoutError as error:
        raise failure(target, missed) from error
    except ssl.SSLCertVerificationError as error:
        raise ForeignPeer(target, address, is_out_of_date=error.verify_code in OUT_OF_DATE) from error
    except ConnectionRefusedError as error:
        raise PeerRefused(target, f"{address}: {in_words(error)}") from error
    except (OSError, SwarmletError) as error:
        raise failure(target, f"{address}: {in_words(error)}") from error
    if not isinstance(target, Address) and proof.node != target:
        transport.abort()
        raise PeerUnavailable(target, f"{address} belongs to node {proof.node} now")
    if (barred := bars(proof)) is not None:
        transport.abort()
        raise PeerUnavailable(target, f"node {proof.node} at {address} {barred}")
    if transport.is_closing():
        raise PeerUnavailable(target, f"{address} closed the connection at once")
    protocol.proof = proof
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    if undecided.early:
        protocol.data_received(undecided.early)
    transport.resume_reading()


async def _shake_hands(plain: asyncio.Transport, context: ssl.SSLContext) -> tuple[asyncio.Transport, Proof]:
    """Raises `OSError` and `UnknownPeer`."""
    transport = await asyncio.get_running_loop().start_tls(
        plain, plain.get_protocol(), context, ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S
    )
    if transport is None or (connection := transport.get_extra_info("ssl_object")) is None:
        raise ConnectionResetError("it closed the connection at once")
    return transport, proof_of(connection)
