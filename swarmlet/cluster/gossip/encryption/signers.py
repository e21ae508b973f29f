"""Signing of gossip with this node's key, and verification against the cluster's node identities.

Identities come from the Raft log. While the local log is behind, a valid certificate substitutes for an identity, with
only a worker's permissions. A removal in the log overrides any certificate. A change of the root CAs invalidates all
such substitutes, since a removed voter may have issued them.
"""

from collections.abc import Callable
from typing import Protocol

from swarmlet.cluster.pki.authority import UntrustedCertificate, verify_node_certificate
from swarmlet.cluster.pki.node_key import NodeKey, is_signed_by
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NodeId

END_OF_CERTIFICATE = "-----END CERTIFICATE-----"


class TrustStoreView(Protocol):
    """The part of the node's certificate trust store that gossip needs."""

    current: TrustedNodes

    @property
    def roots(self) -> tuple[str, ...]:
        """The trusted root CA certificates, as PEM."""

    @property
    def certificate(self) -> str:
        """This node's certificate chain, as PEM."""


class GossipSigners:
    """Signer and verifier of gossip messages, backed by this node's key and the trust store."""

    def __init__(self, node_id: NodeId, key: NodeKey, trust: TrustStoreView, wall_clock: Callable[[], float]) -> None:
        self.node_id = node_id
        self._key = key
        self._trust = trust
        self._wall_clock = wall_clock
        self._certificate_identities: dict[NodeId, tuple[NodeIdentity, tuple[str, ...]]] = {}
        """Identities of peers that the local Raft log lacks, learned from their certificates.

        Each is stored with the root CAs that verified it. Only certificates of the cluster's CA can add entries.
        """

    @property
    def certificate(self) -> str:
        """This node's leaf certificate."""
        leaf, end_marker, _rest_of_chain = self._trust.certificate.partition(END_OF_CERTIFICATE)
        return leaf + end_marker

    def add_peer_certificate(self, node: NodeId, certificate: str) -> None:
        """Learn a peer's identity from the certificate that it presents. An invalid certificate is ignored."""
        # The Raft log takes precedence. And a root CA whose key a removed voter may know can't vouch for anyone.
        if node in self._trust.current.identities or self._trust.current.has_exposed_root(self._trust.roots):
            return
        try:
            verified = verify_node_certificate(certificate, self._trust.roots)
        except UntrustedCertificate:
            return
        if verified.node == node and verified.is_valid_at(self._wall_clock()):
            keys = PublicKeys(signing=verified.signing_key, wrapping="")
            identity = NodeIdentity(node=node, name=verified.name, role=NodeRole.NODE, keys=keys)
            self._certificate_identities[node] = identity, self._trust.roots

    def name_of(self, node: NodeId) -> str | None:
        """Return a node's registered name, or None if it is unknown or removed."""
        identity = self._identity(node)
        return identity.name if identity else None

    def is_voter(self, node: NodeId) -> bool:
        """Return whether the node is a Raft voter."""
        return self._trust.current.role_of(node) is NodeRole.VOTER

    def is_removed(self, node: NodeId) -> bool:
        """Return whether the node has been removed from the cluster."""
        identity = self._trust.current.identities.get(node)
        return identity is not None and identity.is_removed

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Sign a message with this node's key."""
        return self._key.sign(purpose, message)

    def verify_signature(self, node: NodeId, purpose: str, message: bytes, signature: bytes) -> bool:
        """Return whether the signature of the message is valid for the given node."""
        identity = self._identity(node)
        return identity is not None and is_signed_by(identity.keys, purpose, message, signature)

    def _identity(self, node: NodeId) -> NodeIdentity | None:
        """Return a node's identity from the Raft log, or else from its certificate. None if unknown or removed."""
        identity = self._trust.current.identities.get(node)
        if identity is not None:
            return None if identity.is_removed else identity
        # An identity from a certificate is valid only as long as the root CAs are unchanged.
        identity, roots = self._certificate_identities.get(node, (None, ()))
        return identity if roots == self._trust.roots else None
