"""What an agent shows and accepts in TLS, at each stage of trust.

| stage | shows | accepts |
|---|---|---|
| cluster key | a certificate under the shared key | those under the shared key |
| changing | its own certificate once it has one, with the root as signed under the shared key | both kinds |
| certificates | its own certificate | those under the roots |
"""

from swarmlet.model.identity import TrustStage
from swarmlet.model.ids import NodeId
from swarmlet.security.host_certificates import key_pem
from swarmlet.security.identity.trust_file import TrustBundle
from swarmlet.security.keyring import KeyRing
from swarmlet.security.node_key import NodeKey
from swarmlet.security.peer_certificates import cross_signed, shared_key_pem
from swarmlet.security.peer_tls import PeerContexts


class NodeCredentials(PeerContexts):
    def __init__(self, node_id: NodeId, key: NodeKey, ring: KeyRing, bundle: TrustBundle) -> None:
        self._node_id, self._key = node_id, key
        self._made_of = ring, bundle.stage, bundle.roots, bundle.certificate
        super().__init__(*self._pem(ring, bundle))

    def renew(self, ring: KeyRing, bundle: TrustBundle) -> bool:
        """From the next connection on. Whether anything has changed."""
        made_of = ring, bundle.stage, bundle.roots, bundle.certificate
        if made_of == self._made_of:
            return False
        self._made_of = made_of
        self.use(*self._pem(ring, bundle))
        return True

    def _pem(self, ring: KeyRing, bundle: TrustBundle) -> tuple[bytes, bytes]:
        own, key, roots = bundle.certificate.encode(), key_pem(self._key.signing), "".join(bundle.roots).encode()
        if bundle.stage is TrustStage.CERTIFICATES and own:
            return own + key, roots
        chain, shared = shared_key_pem(ring, self._node_id)
        if own:
            chain = own + cross_signed(bundle.roots[0], ring) + key
        return chain, roots if bundle.stage is TrustStage.CERTIFICATES else shared + roots
