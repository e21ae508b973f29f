"""Whom this node trusts at the moment. Whatever decides about a peer asks here.

It is not read from the log alone: a node has to judge peers before it has the log.
"""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet.model.identity import IDENTITIES, TRUST, NodeIdentity, NodeRole, TrustStage
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState


class TrustedNodes(Struct, frozen=True):
    stage: TrustStage = TrustStage.CLUSTER_KEY
    identities: Mapping[NodeId, NodeIdentity] = {}

    @classmethod
    def of(cls, state: ClusterState) -> "TrustedNodes":
        trust = state.tables[TRUST].objects.get("cluster")
        identities = {each.value.node: each.value for each in state.tables[IDENTITIES].objects.values()}
        return cls(trust.value.stage if trust else TrustStage.CLUSTER_KEY, identities)

    def role_of(self, node: NodeId) -> NodeRole | None:
        """None for a node that is removed or unknown. While the shared key counts, its holders have all rights."""
        identity = self.identities.get(node)
        if identity is not None and identity.is_removed:
            return None
        if self.stage is not TrustStage.CERTIFICATES:
            return NodeRole.VOTER
        return identity.role if identity else None
