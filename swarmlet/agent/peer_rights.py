"""Authorization of agent-to-agent RPCs. `RIGHTS` lists every allowed call, stream and notification.

A peer is identified by its certificate, once it has passed `security.peer_gate`. Its role comes from the cluster state,
not the certificate, so a demotion takes effect immediately.
"""

from collections.abc import Callable
from enum import Flag, auto

from swarmlet._util.waiting import listening
from swarmlet.agent import peer_calls
from swarmlet.agent.crashes import EVIDENCE
from swarmlet.api.access.forwarding import API_REQUEST, API_SESSION
from swarmlet.cluster.audit import gathering
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.gossip import memberlist, stream_probes, twins
from swarmlet.cluster.identity import authority_keeper, catch_up
from swarmlet.cluster.identity.api_certificates import API_CERTIFICATE
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.peer_gate import PeerGate
from swarmlet.cluster.raft import consensus, log_positions, state_transfer, voter_clocks
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.machines.doctor.cluster.survey import TRY_LINKS
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.network.certificates.key_calls import HTTPS_KEYS
from swarmlet.network.floating_ips.calls import VIP_LEASE
from swarmlet.network.routing import sleepers
from swarmlet.node import exclusive_leases
from swarmlet.node.exec.orders import SESSION
from swarmlet.workloads.leader import death_quorum
from swarmlet.workloads.secrets.calls import SEALED_FIELDS, VALUE_KEYS


class PeerKind(Flag):
    """The trust levels that an RPC may require of the calling node."""

    CERTIFIED = auto()
    """Has a valid certificate, even if this node does not know it yet."""
    MEMBER = auto()
    VOTER = auto()
    """A member with the voter role, whether or not it currently votes in Raft."""


RIGHTS = {
    memberlist.EXCHANGE: PeerKind.CERTIFIED,  # this is how a node becomes known
    stream_probes.PROBE: PeerKind.CERTIFIED,
    twins.IDENTITY: PeerKind.CERTIFIED,
    consensus.RAFT: PeerKind.CERTIFIED,  # only responses, unless `PeerRights.may_lead`
    authority_keeper.RENEW: PeerKind.MEMBER,  # its own certificate
    catch_up.TRUSTED: PeerKind.MEMBER,
    consensus.READ_INDEX: PeerKind.MEMBER,
    log_positions.LOG_POSITIONS: PeerKind.MEMBER,
    state_transfer.STATE: PeerKind.MEMBER,  # no more than the Raft log reveals
    voter_clocks.CLOCK: PeerKind.MEMBER,
    exclusive_leases.RENEW: PeerKind.MEMBER,  # for its own tasks
    VIP_LEASE: PeerKind.MEMBER,  # for itself
    sleepers.WAKE: PeerKind.MEMBER,
    API_REQUEST: PeerKind.MEMBER,  # with the permissions of its token
    API_SESSION: PeerKind.MEMBER,  # likewise
    API_CERTIFICATE: PeerKind.MEMBER,  # for its own address
    VALUE_KEYS: PeerKind.MEMBER,  # for its own tasks
    **dict.fromkeys(SEALED_FIELDS.values(), PeerKind.MEMBER),  # of its own tasks
    HTTPS_KEYS: PeerKind.MEMBER,  # if it may serve ingress
    consensus.SUBMIT: PeerKind.VOTER,
    TRY_LINKS: PeerKind.VOTER,
    SESSION: PeerKind.VOTER,
    death_quorum.GONE: PeerKind.VOTER,
    EVIDENCE: PeerKind.VOTER,
    peer_calls.LOGS: PeerKind.VOTER,
    peer_calls.RETRY: PeerKind.VOTER,
    gathering.FIND: PeerKind.VOTER,
    peer_calls.TRAFFIC: PeerKind.VOTER,
}
"""The trust level that each RPC method requires of its caller."""

WITH_ROLE = {
    None: PeerKind.CERTIFIED,
    NodeRole.NODE: PeerKind.CERTIFIED | PeerKind.MEMBER,
    NodeRole.VOTER: PeerKind.CERTIFIED | PeerKind.MEMBER | PeerKind.VOTER,
}


class PeerRights:
    """Authorizes RPCs and Raft messages from other nodes by their roles."""

    def __init__(
        self,
        trust: TrustStore,
        network: PeerNetwork,
        log: consensus.Consensus,
        tell_traffic: Callable[[PeerGate], None],
        audit: AuditLog,
    ) -> None:
        self._trust, self._network, self._log = trust, network, log
        self._tell_traffic, self._audit = tell_traffic, audit
        network.permit(self.may_ask)
        log.may_lead = self.may_lead
        self._follow()

    async def run(self) -> None:
        """Apply changes of the trusted nodes until cancelled."""
        with listening(self._trust.changed) as changed:
            while True:
                changed.clear()
                self._follow()
                await changed.wait()

    def may_ask(self, peer: NodeId, method: str) -> bool:
        """Return True if the peer may call the RPC method. Denials are audited."""
        if self._has_right(peer, method):
            return True
        identity = self._trusted.identities.get(peer)
        self._audit.record(f"node:{identity.name if identity else peer}", "peer.call", method, "denied", source=peer)
        return False

    def _has_right(self, peer: NodeId, method: str) -> bool:
        needed = RIGHTS.get(method)
        if needed is None:
            return False
        return peer == self._network.node_id or needed in WITH_ROLE[self._trusted.role_of(peer)]

    def may_lead(self, peer: NodeId) -> bool:
        """Return True if the peer may lead, campaign and vote.

        A demoted voter may until it is replaced, since replacing it may need its vote.
        """
        role = self._trusted.role_of(peer)
        if role is not None:
            return role is NodeRole.VOTER or self._log.raft.membership.is_voter(peer)
        # It may have joined and won an election while this node was offline.
        return peer not in self._trusted.identities and self._network.certified_roles(peer) == {NodeRole.VOTER}

    def _follow(self) -> None:
        """Update permissions and connections together, so that no connection outlives a change of its node's key."""
        self._trusted = self._trust.current
        gate = self._trusted.gate(self._trust.roots)
        self._network.set_gate(gate)
        self._tell_traffic(gate)
