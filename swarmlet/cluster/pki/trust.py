"""The set of node identities that this node currently trusts, used for all decisions about peers.

It cannot come from the Raft log alone, because a node must authorize peers before it has the log.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct

from swarmlet.cluster.pki.peer_gate import PeerAuthorizer, relay_key_entry_name
from swarmlet.model.identity import IDENTITIES, NodeIdentity, NodeRole, root_digest
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState


class TrustedNodes(Struct, frozen=True):
    """The registered node identities, including removed nodes."""

    identities: Mapping[NodeId, NodeIdentity] = {}

    @classmethod
    def from_state(cls, state: ClusterState) -> "TrustedNodes":
        """Collect the node identities from the cluster state."""
        identities = {stored.value.node: stored.value for stored in state.tables[IDENTITIES].objects.values()}
        return cls(identities)

    def build_authorizer(self, roots: Iterable[str]) -> PeerAuthorizer:
        """Build the peer authorizer for these identities and the roots that this node trusts."""
        removed = tuple(node for node, identity in self.identities.items() if identity.is_removed)
        keys = {node: identity.keys.signing for node, identity in self.identities.items() if not identity.is_removed}
        for node in list(keys):
            if relay_key := self.identities[node].relay_key:
                keys[relay_key_entry_name(node)] = relay_key
        return PeerAuthorizer(removed, keys, accepts_unknown=not self.has_exposed_root(roots))

    def has_exposed_root(self, roots: Iterable[str]) -> bool:
        """Return whether a former voter can sign certificates with one of these roots.

        If so, only the registered keys prove a node's identity.
        """
        # A former voter's identity lists the digests of the roots whose private keys it could read.
        exposed: set[str] = set()
        for identity in self.identities.values():
            exposed.update(identity.known_roots)
        return not exposed.isdisjoint(map(root_digest, roots))

    def role_of(self, node: NodeId) -> NodeRole | None:
        """Return a node's role, or None if it is removed or unknown."""
        identity = self.identities.get(node)
        return None if identity is None or identity.is_removed else identity.role
