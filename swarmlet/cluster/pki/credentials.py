"""The certificates that an agent presents and accepts in mutual TLS. They follow the node's trust bundle.

The traffic process presents a second certificate, which is valid for relays only.
"""

from swarmlet.cluster.pki.authority import split_chain
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_tls import PeerContexts
from swarmlet.cluster.pki.trust_file import TrustBundle


class NodeCredentials(PeerContexts):
    def __init__(self, key: NodeKey, bundle: TrustBundle) -> None:
        self._key, self._bundle = key, bundle
        super().__init__(*self._pem())

    def renew(self, bundle: TrustBundle) -> bool:
        """Use this bundle for new connections. Return whether the certificate or the roots have changed."""
        if (bundle.roots, bundle.certificate) == (self._bundle.roots, self._bundle.certificate):
            return False
        self._bundle = bundle
        self.use(*self._pem())
        return True

    @property
    def relay_pem(self) -> tuple[bytes, bytes]:
        return self._pem(for_relays=True)

    def _pem(self, *, for_relays: bool = False) -> tuple[bytes, bytes]:
        of_agent, of_relays = split_chain(self._bundle.certificate)
        chain, key = (of_relays, self._key.relay) if for_relays else (of_agent, self._key.signing)
        return chain.encode() + key_pem(key), "".join(self._bundle.roots).encode()
