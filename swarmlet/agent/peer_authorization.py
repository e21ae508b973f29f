"""Authorization of agent-to-agent RPCs, by the trust level that each one declares.

A peer is identified by its certificate, once it has passed `pki.peer_gate`. Its role comes from the cluster state,
not the certificate, so a demotion takes effect immediately.
"""

from collections.abc import Callable

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer as PeerGate
from swarmlet.cluster.raft.core.durable import Membership
from swarmlet.cluster.transport import PeerNetwork, TrustLevel
from swarmlet.cluster.transport.rpc.declarations import Declaration
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId

TRUST_BY_ROLE = {None: TrustLevel.CERTIFIED, NodeRole.NODE: TrustLevel.MEMBER, NodeRole.VOTER: TrustLevel.VOTER}


class AppliedTrust:
    """The trusted nodes as the connections know them. They follow the trust store only when `refresh` is called."""

    def __init__(self, trust: TrustStore, network: PeerNetwork) -> None:
        self._trust = trust
        self._network = network
        self.current = trust.current

    def refresh(self) -> PeerGate:
        """Update permissions and connections together, so that no connection outlives a change of its node's key."""
        self.current = self._trust.current
        gate = self.current.build_authorizer(self._trust.roots)
        self._network.set_peer_authorizer(gate)
        return gate

    def may_lead(self, peer: NodeId, membership: Membership) -> bool:
        """Return True if the peer may lead, campaign and vote.

        A demoted voter may until it is replaced, since replacing it may need its vote.
        """
        role = self.current.role_of(peer)
        if role is not None:
            return role is NodeRole.VOTER or membership.is_voter(peer)
        # It may have joined and won an election while this node was offline.
        return peer not in self.current.identities and self._network.peer_certificate_roles(peer) == {NodeRole.VOTER}


class PeerAuthorizer:
    """Authorizes RPCs from other nodes by their roles."""

    def __init__(
        self,
        trust: TrustStore,
        network: PeerNetwork,
        applied: AppliedTrust,
        update_data_plane: Callable[[PeerGate], None],
        audit: AuditLog,
    ) -> None:
        self._trust = trust
        self._network = network
        self._applied = applied
        self._update_data_plane = update_data_plane
        self._audit = audit
        network.set_authorizer(self.may_call)
        self._update_data_plane(self._applied.refresh())

    async def run(self) -> None:
        """Apply changes of the trusted nodes until cancelled."""
        with subscribe_to_signals(self._trust.changed) as changed:
            while True:
                changed.clear()
                self._update_data_plane(self._applied.refresh())
                await changed.wait()

    def may_call(self, peer: NodeId, rpc: Declaration) -> bool:
        """Return True if the peer may call the RPC. Denials are audited."""
        if peer == self._network.node_id or TRUST_BY_ROLE[self._applied.current.role_of(peer)] >= rpc.trust:
            return True
        identity = self._applied.current.identities.get(peer)
        self._audit.record(f"node:{identity.name if identity else peer}", "peer.call", rpc.name, "denied", source=peer)
        return False
