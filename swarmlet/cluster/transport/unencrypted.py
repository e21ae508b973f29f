"""Relays without encryption, on networks that people trust (`proxy.unencrypted_networks`). Decision record 0136.

Rules:
- Both ends prove who they are by TLS, as on every connection. TLS then ends with its own goodbyes (`SSLSocket.unwrap`),
  and what follows on the same TCP connection is not encrypted.
- Both have to want it. Whoever dials offers a protocol of its own (`UNENCRYPTED`); the other end takes it only from
  addresses in such networks of its own. Older releases don't know it.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable, Iterable
from ipaddress import ip_address, ip_network

from swarmlet.cluster.pki.peer_tls import UNENCRYPTED, Proof, UnknownPeer, proof_of
from swarmlet.cluster.transport.accepting import until_readable
from swarmlet.cluster.transport.sockets import HasDescriptor
from swarmlet.errors import SwarmletError


class StaysEncrypted(SwarmletError):
    """The other end is there, and relays nothing unencrypted."""


class TrustedNetworks:
    def __init__(self, written: Iterable[str] = ()) -> None:
        self._networks = tuple(map(ip_network, written))

    def __contains__(self, host: str) -> bool:
        return any(ip_address(host) in network for network in self._networks)


def is_asked_for(hello: bytes) -> bool:
    """By a connection that begins so: TLS names protocols before it encrypts anything (RFC 7301)."""
    return UNENCRYPTED.encode() in hello


async def shake_hands(plain: asyncio.Transport, context: ssl.SSLContext) -> tuple[asyncio.Transport, Proof]:
    """As the one who has dialled. Raises `StaysEncrypted`, and `OSError` where encryption would change nothing."""
    plain.pause_reading()
    try:
        return plain, await prove(plain.get_extra_info("socket"), context, is_server=False)
    except UnknownPeer as error:
        raise StaysEncrypted("that node takes no others from here (proxy.unencrypted_networks)") from error
    except ConnectionError:
        raise
    except OSError as error:
        raise StaysEncrypted(str(error)) from error


async def prove(connected: HasDescriptor, context: ssl.SSLContext, *, is_server: bool) -> Proof:
    """Who is at the other end. What both say from now on is not encrypted. Raises `OSError` and `UnknownPeer`."""
    # A descriptor of its own: a transport may have the other one, and a `SSLSocket` closes what it gets.
    with socket.socket(fileno=os.dup(connected.fileno())) as own:
        own.setblocking(False)
        with context.wrap_socket(own, server_side=is_server, do_handshake_on_connect=False) as tls:
            await _finish(tls, tls.do_handshake)
            proof = proof_of(tls)
            await _finish(tls, tls.unwrap)
            return proof


async def _finish(tls: ssl.SSLSocket, step: Callable[[], object]) -> None:
    while True:
        try:
            step()
        except ssl.SSLWantReadError:
            await until_readable(tls)
        else:
            return
