"""Whom this node trusts at the moment. Whatever decides about a peer asks here.

It is not read from the log alone: a node has to judge peers before it has the log.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct

from swarmlet.cluster.pki.peer_gate import PeerGate, relay_id
from swarmlet.model.identity import IDENTITIES, NodeIdentity, NodeRole, root_digest
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState


class TrustedNodes(Struct, frozen=True):
    identities: Mapping[NodeId, NodeIdentity] = {}

    @classmethod
    def of(cls, state: ClusterState) -> "TrustedNodes":
        identities = {each.value.node: each.value for each in state.tables[IDENTITIES].objects.values()}
        return cls(identities)

    def gate(self, roots: Iterable[str]) -> PeerGate:
        """`roots`: those that this node trusts."""
        removed = tuple(node for node, each in self.identities.items() if each.is_removed)
        keys = {node: each.keys.signing for node, each in self.identities.items() if not each.is_removed}
        keys |= {relay_id(node): key for node in keys if (key := self.identities[node].relay_key)}
        return PeerGate(removed, keys, takes_unknown=not self.may_be_forged(roots))

    def may_be_forged(self, roots: Iterable[str]) -> bool:
        """Whether a former voter can sign under one of these roots. Then only the record says who a node is."""
        exposed = {root for each in self.identities.values() for root in each.knows_roots}
        return not exposed.isdisjoint(map(root_digest, roots))

    def role_of(self, node: NodeId) -> NodeRole | None:
        """None for a node that is removed or unknown."""
        identity = self.identities.get(node)
        return None if identity is None or identity.is_removed else identity.role
