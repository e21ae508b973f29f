"""Exchange of the keys for gossip datagrams, in one short call over mTLS.

TLS authenticates both nodes and gives forward secrecy. Each side also sends its certificate, from which a node whose
log lags learns the other's name and signing key. The connection is closed afterwards, so a cluster does not keep one
for each pair of nodes.
"""

import asyncio

import structlog
from msgspec import Struct

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.gossip.datagrams import DatagramEndpoint
from swarmlet.cluster.gossip.encryption.pairwise_cipher import SessionKeys
from swarmlet.cluster.transport import CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.cluster.transport.errors import PeerRefused
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId

PAUSE_S = 0.25
"""Minimum interval between exchanges with one address. It bounds the work that forged RESET packets can cause."""
EXCHANGES_MAX = 64
"""Maximum number of concurrent exchanges. A skipped one starts with the next datagram to its address."""

log = structlog.get_logger()


class KeysRequest(Struct, frozen=True):
    """A request for datagram keys, with the caller's certificate."""

    certificate: str


class _IssuedKeys(Struct, frozen=True):
    certificate: str
    keys: SessionKeys


KEYS = Rpc("gossip.keys", KeysRequest, _IssuedKeys, TrustLevel.CERTIFIED, timeout_s=10.0)


class KeysDenied(SwarmletError):
    """The caller is not a member that this node knows or can verify."""


class KeyExchange:
    """The client and server of the call that gives a datagram endpoint its keys."""

    def __init__(self, datagrams: DatagramEndpoint, network: PeerNetwork) -> None:
        self._datagrams = datagrams
        self._cipher = datagrams.cipher
        self._network = network
        self._pending: set[Address] = set()
        self.tasks = TaskScope("gossip keys")
        network.serve(KEYS, self._issue_keys)

    def start_fetch(self, address: Address) -> None:
        """Start fetching keys from an address in the background, unless that is in progress or too many fetches are."""
        if address not in self._pending and len(self._pending) < EXCHANGES_MAX:
            self._pending.add(address)
            task = self.tasks.spawn(self._fetch_keys(address))
            task.add_done_callback(lambda _task: self._pending.discard(address))

    async def _fetch_keys(self, address: Address) -> None:
        """Fetch session keys from the agent at an address, and send the datagrams that were waiting for them."""
        signers = self._cipher.signers
        try:
            request = KeysRequest(signers.certificate)
            peer, issued = await self._network.call_address(address, KEYS, request, keep_open=False)
        except PeerRefused:
            # Report the closed port here: without keys no datagram was sent, so no ICMP error will report it.
            self._datagrams.on_unreachable(address)
        except CallFailed as error:
            log.debug("gossip_key_exchange_failed", address=str(address), error=str(error))
        else:
            signers.add_peer_certificate(peer, issued.certificate)
            self._datagrams.counters.key_exchanges += 1
            now = asyncio.get_running_loop().time()
            for packet in self._cipher.accept_keys(peer, address, issued.keys, now):
                self._datagrams.send_packet(address, packet)
        # The address counts as pending until this task ends, so sleeping limits the rate of exchanges.
        await asyncio.sleep(PAUSE_S)

    async def _issue_keys(self, peer: NodeId, request: KeysRequest) -> _IssuedKeys:
        """Serve a peer's request: verify that it is a member, and create session keys for it."""
        signers = self._cipher.signers
        signers.add_peer_certificate(peer, request.certificate)
        is_member = bool(signers.name_of(peer))
        if not is_member:
            raise KeysDenied(f"node {peer} is not a member of the cluster")
        return _IssuedKeys(signers.certificate, self._cipher.issue_keys(peer, asyncio.get_running_loop().time()))
