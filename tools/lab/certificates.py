"""Real node keys and certificates for tests and benchmarks that run parts of an agent without joining a cluster."""

import time
from pathlib import Path

from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.pki.authority import ClusterCa
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId


class LabCa:
    """A cluster CA that makes a voter of every node it is asked about. A node keeps its key from call to call."""

    def __init__(self, authority: ClusterCa | None = None) -> None:
        self.authority = authority or ClusterCa.generate()
        self.identities: dict[NodeId, NodeIdentity] = {}
        self._keys: dict[NodeId, NodeKey] = {}

    def key(self, node: NodeId, directory: Path | None = None) -> NodeKey:
        """Return the node's key. A new key is kept in `directory`, if one is given."""
        if node not in self._keys:
            self._keys[node] = NodeKey.load_or_create(directory) if directory else NodeKey.generate()
        return self._keys[node]

    def identity(self, node: NodeId, name: str = "") -> NodeIdentity:
        """Return the node's identity, and register it first if it is new. Its name defaults to its id."""
        if node not in self.identities:
            key = self.key(node)
            self.identities[node] = NodeIdentity(
                node=node, name=name or node, role=NodeRole.VOTER, keys=key.public, relay_key=key.public_relay
            )
        return self.identities[node]

    def bundle(self, node: NodeId) -> TrustBundle:
        certificate = self.authority.sign_node(self.identity(node), time.time())
        identities, roots = tuple(self.identities.values()), (self.authority.certificate,)
        return TrustBundle(identities=identities, roots=roots, certificate=certificate)

    def credentials(self, node: NodeId) -> NodeCredentials:
        """Return the node's TLS credentials."""
        return NodeCredentials(self.key(node), self.bundle(node), PeerAuthorizer())

    def signers(self, node: NodeId) -> GossipSigners:
        """Return the node's gossip signers. They also know the nodes that are registered later."""
        return GossipSigners(node, self.key(node), _Trust(self.identities, self.bundle(node)), time.time)


class _Trust:
    def __init__(self, identities: dict[NodeId, NodeIdentity], bundle: TrustBundle) -> None:
        self.current, self.roots, self.certificate = TrustedNodes(identities), bundle.roots, bundle.certificate


CA = LabCa()
"""For callers that need only one cluster."""
