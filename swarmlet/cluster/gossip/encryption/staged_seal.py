"""Which seal datagrams have at each stage of the cluster's trust. The log decides that; no datagram does.

- CLUSTER_KEY: the shared key's alone, as older releases know it.
- CHANGING: both are taken. A payload goes under both until the peer has shown that it takes the pair's seal. So nothing
  is lost while some nodes are a stage ahead of others.
- CERTIFICATES: the pair's alone, even if this node still has the shared key.
"""

from swarmlet.cluster.gossip.encryption.pair_seal import PairSealer
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.pki.seal import VERSION, DatagramSealer, Opened
from swarmlet.model.identity import TrustStage
from swarmlet.model.ids import Address

SHARED_SEAL = bytes([VERSION])


class StagedSealer:
    def __init__(self, shared: DatagramSealer, signers: GossipSigners, now: float) -> None:
        self._shared, self._signers = shared, signers
        self._pairs = PairSealer(signers, now)

    def datagrams(self, payload: bytes, address: Address, now: float) -> tuple[bytes, ...]:
        stage = self._signers.stage
        if stage is TrustStage.CLUSTER_KEY:
            return self._shared.datagrams(payload, address, now)
        found = self._pairs.datagrams(payload, address, now)
        if stage is TrustStage.CHANGING and not self._pairs.is_confirmed(address):
            return found + self._shared.datagrams(payload, address, now)
        return found

    def open(self, sealed: bytes, address: Address, now: float) -> Opened:
        stage = self._signers.stage
        is_shared = stage is TrustStage.CLUSTER_KEY or (stage is TrustStage.CHANGING and sealed[:1] == SHARED_SEAL)
        return (self._shared if is_shared else self._pairs).open(sealed, address, now)
