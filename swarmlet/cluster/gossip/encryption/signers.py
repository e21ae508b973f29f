"""Whose signatures count in gossip, and this node's own.

A node is known by its identity in the log. While this node's log is behind, a valid certificate stands in for the
identity, with a worker's rights whatever its role. A removal in the log beats every certificate, and a
change of the roots ends all that certificates stood in for: a removed voter may have made them.
"""

from collections.abc import Callable
from typing import Protocol

from swarmlet.cluster.pki.authority import UntrustedCertificate, verify_node
from swarmlet.cluster.pki.node_key import NodeKey, is_signed_by
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NodeId

END_OF_CERTIFICATE = "-----END CERTIFICATE-----"


class HeldTrust(Protocol):
    """As `drivers.identity.trust_store` holds it."""

    current: TrustedNodes

    @property
    def roots(self) -> tuple[str, ...]: ...

    @property
    def certificate(self) -> str: ...


class GossipSigners:
    def __init__(self, node_id: NodeId, key: NodeKey, trust: HeldTrust, wall_clock: Callable[[], float]) -> None:
        self.node_id = node_id
        self._key, self._trust, self._wall_clock = key, trust, wall_clock
        self._introduced: dict[NodeId, tuple[NodeIdentity, tuple[str, ...]]] = {}
        """With the roots of that moment. Only the cluster's authority can make it grow."""

    @property
    def certificate(self) -> str:
        """This node's own, without the rest of its chain: a datagram has room for one."""
        return "".join(self._trust.certificate.partition(END_OF_CERTIFICATE)[:2])

    def introduce(self, node: NodeId, certificate: str) -> None:
        """A peer shows this certificate as its own. A bad one leaves the peer unknown."""
        if node in self._trust.current.identities or self._trust.current.may_be_forged(self._trust.roots):
            return
        try:
            found = verify_node(certificate, self._trust.roots)
        except UntrustedCertificate:
            return
        if found.node == node and found.is_valid_at(self._wall_clock()):
            keys = PublicKeys(signing=found.signing_key, wrapping="")
            identity = NodeIdentity(node=node, name=found.name, role=NodeRole.NODE, keys=keys)
            self._introduced[node] = identity, self._trust.roots

    def name_of(self, node: NodeId) -> str | None:
        """None for a node that is unknown or removed."""
        identity = self._identity(node)
        return identity.name if identity else None

    def is_voter(self, node: NodeId) -> bool:
        return self._trust.current.role_of(node) is NodeRole.VOTER

    def is_removed(self, node: NodeId) -> bool:
        identity = self._trust.current.identities.get(node)
        return identity is not None and identity.is_removed

    def sign(self, purpose: str, message: bytes) -> bytes:
        return self._key.sign(purpose, message)

    def has_signed(self, node: NodeId, purpose: str, message: bytes, signature: bytes) -> bool:
        identity = self._identity(node)
        return identity is not None and is_signed_by(identity.keys, purpose, message, signature)

    def _identity(self, node: NodeId) -> NodeIdentity | None:
        identity = self._trust.current.identities.get(node)
        if identity is not None:
            return None if identity.is_removed else identity
        identity, roots = self._introduced.get(node, (None, ()))
        return identity if roots == self._trust.roots else None
