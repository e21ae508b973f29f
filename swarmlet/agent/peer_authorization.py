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
    """The snapshot of the trust store by which connections and RPCs are authorized. Only `refresh` updates it."""

    def __init__(self, trust: TrustStore, network: PeerNetwork) -> None:
        self._trust = trust
        self._network = network
        self.current = trust.current
        self.denial_listeners: list[Callable[[NodeId, Declaration], None]] = []
        """Called for each RPC that `may_call` denies."""

    def refresh(self) -> PeerGate:
        """Update permissions and connections together, so that no connection outlives a change of its node's key."""
        self.current = self._trust.current
        peer_authorizer = self.current.build_authorizer(self._trust.roots)
        self._network.set_peer_authorizer(peer_authorizer)
        return peer_authorizer

    def may_call(self, peer: NodeId, rpc: Declaration) -> bool:
        """Return True if the peer may call the RPC."""
        is_this_node = peer == self._network.node_id
        if is_this_node or TRUST_BY_ROLE[self.current.role_of(peer)] >= rpc.trust:
            return True
        for listener in self.denial_listeners:
            listener(peer, rpc)
        return False

    def may_lead(self, peer: NodeId, membership: Membership) -> bool:
        """Return True if the peer may lead, campaign and vote.

        A demoted voter keeps these rights while it is in the Raft configuration, since its removal may need its vote.
        """
        role = self.current.role_of(peer)
        if role is not None:
            return role is NodeRole.VOTER or membership.is_voter(peer)
        # An unknown peer may have joined and won an election while this node was offline, so its certificate decides.
        is_unknown = peer not in self.current.identities
        return is_unknown and self._network.peer_certificate_roles(peer) == {NodeRole.VOTER}


class PeerAuthorizer:
    """Keeps the permissions of other nodes current, and audits the RPCs that are denied."""

    def __init__(
        self,
        trust: TrustStore,
        applied: AppliedTrust,
        update_data_plane: Callable[[PeerGate], None],
        audit: AuditLog,
    ) -> None:
        self._trust = trust
        self._applied = applied
        self._update_data_plane = update_data_plane
        self._audit = audit
        applied.denial_listeners.append(self._audit_denial)
        self._update_data_plane(self._applied.refresh())

    async def run(self) -> None:
        """Apply changes of the trusted nodes until cancelled."""
        with subscribe_to_signals(self._trust.changed) as changed:
            while True:
                changed.clear()
                self._update_data_plane(self._applied.refresh())
                await changed.wait()

    def _audit_denial(self, peer: NodeId, rpc: Declaration) -> None:
        identity = self._applied.current.identities.get(peer)
        self._audit.record(f"node:{identity.name if identity else peer}", "peer.call", rpc.name, "denied", source=peer)
