"""An agent's mTLS certificates and trusted roots, kept in sync with the node's trust bundle.

The data plane presents a second certificate, which is valid for relays only.
"""

from swarmlet.cluster.pki.authority import split_node_chain
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.cluster.pki.trust_file import TrustBundle


class NodeCredentials(PeerTlsContexts):
    """The mTLS contexts built from a node's key and trust bundle."""

    def __init__(self, key: NodeKey, bundle: TrustBundle, gate: PeerAuthorizer) -> None:
        self._key = key
        self._bundle = bundle
        super().__init__(*self._pem(), gate)

    def renew(self, bundle: TrustBundle) -> bool:
        """Use this bundle for new connections. Return whether the certificate or the roots have changed."""
        if (bundle.roots, bundle.certificate) == (self._bundle.roots, self._bundle.certificate):
            return False
        self._bundle = bundle
        self.load_certificates(*self._pem())
        return True

    @property
    def relay_pem(self) -> tuple[bytes, bytes]:
        """The data plane's (certificate chain with key, trusted roots) in PEM."""
        return self._pem(for_relays=True)

    def _pem(self, *, for_relays: bool = False) -> tuple[bytes, bytes]:
        """Return (certificate chain with private key, trusted roots) in PEM, for the agent or for the data plane."""
        agent_chain, relay_chain = split_node_chain(self._bundle.certificate)
        chain, key = (relay_chain, self._key.relay) if for_relays else (agent_chain, self._key.signing)
        return chain.encode() + key_pem(key), "".join(self._bundle.roots).encode()
