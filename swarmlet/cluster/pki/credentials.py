"""What an agent shows and accepts in TLS, at each stage of trust.

| stage | shows | accepts |
|---|---|---|
| cluster key | a certificate under the shared key | those under the shared key |
| changing | its own certificate once it has one, with the root as signed under the shared key | both kinds |
| certificates | its own certificate | those under the roots |

The traffic process shows a certificate for relays only. Until all nodes understand those, the CA gives none.
"""

from swarmlet.cluster.pki.authority import split_chain
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.cluster.pki.keyring import KeyRing
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_certificates import cross_signed, shared_key_pem
from swarmlet.cluster.pki.peer_tls import RELAY_ROLE, PeerContexts
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.model.identity import TrustStage
from swarmlet.model.ids import NodeId


class NodeCredentials(PeerContexts):
    def __init__(self, node_id: NodeId, key: NodeKey, ring: KeyRing, bundle: TrustBundle) -> None:
        self._node_id, self._key, self._ring, self._bundle = node_id, key, ring, bundle
        self._made_of = ring, bundle.stage, bundle.roots, bundle.certificate
        super().__init__(*self._pem(ring, bundle))

    def renew(self, ring: KeyRing, bundle: TrustBundle) -> bool:
        """From the next connection on. Whether anything has changed."""
        made_of = ring, bundle.stage, bundle.roots, bundle.certificate
        if made_of == self._made_of:
            return False
        self._made_of, self._ring, self._bundle = made_of, ring, bundle
        self.use(*self._pem(ring, bundle))
        return True

    @property
    def relay_pem(self) -> tuple[bytes, bytes]:
        return self._pem(self._ring, self._bundle, for_relays=True)

    def _pem(self, ring: KeyRing, bundle: TrustBundle, *, for_relays: bool = False) -> tuple[bytes, bytes]:
        of_agent, of_relays = split_chain(bundle.certificate) if bundle.certificate else ("", "")
        shown, private = (of_relays, self._key.relay) if for_relays and of_relays else (of_agent, self._key.signing)
        own, key, roots = shown.encode(), key_pem(private), "".join(bundle.roots).encode()
        if bundle.stage is TrustStage.CERTIFICATES and own:
            return own + key, roots
        chain, shared = shared_key_pem(ring, self._node_id, RELAY_ROLE if for_relays else "")
        if own:
            chain = own + cross_signed(bundle.roots[0], ring) + key
        return chain, roots if bundle.stage is TrustStage.CERTIFICATES else shared + roots
