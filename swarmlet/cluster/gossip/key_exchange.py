"""Exchange of the keys for gossip datagrams, in one short call over mTLS.

TLS authenticates both nodes and gives forward secrecy. Each side also sends its certificate, from which a node whose
log lags learns the other's name and signing key. The connection is closed afterwards, so a cluster does not keep one
for each pair of nodes.
"""

import asyncio

import structlog
from msgspec import MsgspecError, msgpack

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.gossip.datagrams import DatagramEndpoint
from swarmlet.cluster.gossip.encryption.pairwise_cipher import SessionKeys
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.cluster.transport.errors import PeerRefused
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId

KEYS = "gossip.keys"
TIMEOUT_S = 10.0
PAUSE_S = 0.25
"""Minimum interval between exchanges with one address. It bounds the work that forged RESETs can cause."""
EXCHANGES_MAX = 64
"""Maximum number of concurrent exchanges. A skipped one starts with the next datagram to its address."""

log = structlog.get_logger()


class KeysDenied(SwarmletError):
    """The caller is not a member that this node knows or can verify."""


class KeyExchange:
    """The client and server of the call that gives a datagram endpoint its keys."""

    def __init__(self, datagrams: DatagramEndpoint, network: PeerNetwork) -> None:
        self._datagrams, self._cipher, self._network = datagrams, datagrams.cipher, network
        self._pending: set[Address] = set()
        self.tasks = TaskScope("gossip keys")
        self._cipher.on_keys_needed = self._begin
        network.on_call(KEYS, self._issue)

    def _begin(self, address: Address) -> None:
        if address not in self._pending and len(self._pending) < EXCHANGES_MAX:
            self._pending.add(address)
            task = self.tasks.spawn(self._fetch(address))
            task.add_done_callback(lambda _task: self._pending.discard(address))

    async def _fetch(self, address: Address) -> None:
        signers = self._cipher.signers
        try:
            peer, response = await self._network.call_address(
                address, KEYS, signers.certificate.encode(), TIMEOUT_S, keep_open=False
            )
            certificate, keys = msgpack.decode(response, type=tuple[str, SessionKeys])
        except PeerRefused:
            self._datagrams.on_unreachable(address)  # no datagram was sent, so no ICMP error reports the closed port
        except (CallFailed, MsgspecError, UnicodeDecodeError) as error:
            log.debug("gossip_key_exchange_failed", address=str(address), error=str(error))
        else:
            signers.add_peer_certificate(peer, certificate)
            self._datagrams.counters.key_exchanges += 1
            for packet in self._cipher.accept_keys(peer, address, keys, asyncio.get_running_loop().time()):
                self._datagrams.send_packet(address, packet)
        await asyncio.sleep(PAUSE_S)

    async def _issue(self, peer: NodeId, certificate: bytes) -> bytes:
        signers = self._cipher.signers
        signers.add_peer_certificate(peer, certificate.decode(errors="replace"))
        if not signers.name_of(peer):
            raise KeysDenied(f"node {peer} is not a member of the cluster")
        return msgpack.encode((signers.certificate, self._cipher.issue_keys(peer, asyncio.get_running_loop().time())))
