"""RPCs for floating IP leases: any node sends requests, and the leader responds by the rules of `lease`.

Every agent responds while it is the leader, even if it has no floating IPs configured.
"""

import asyncio
import time
from contextlib import suppress

from msgspec.structs import replace

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.events import RejectionReason
from swarmlet.cluster.raft.leader_calls import RaftRequestRejected
from swarmlet.cluster.raft.voter_clocks import CLOCK
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.network.floating_ips.lease import LeaseGrantor, LeaseRequest

LEASE_RPC = Rpc("vip.lease", LeaseRequest, float, TrustLevel.MEMBER, timeout_s=1.0)
"""Any member may call it, but only for its own lease."""
CONNECT_EVERY_S = 2.0


async def keep_voters_connected(consensus: Consensus, network: PeerNetwork) -> None:
    """Keep connections to all other voters open with a cheap periodic RPC, until cancelled.

    Followers that must first connect during an election often split the vote, and a floating IP's lease is too short
    for a second round.
    """
    while True:
        other_voters = consensus.raft.membership.voters - {consensus.node_id} if consensus.is_voter else ()
        for voter in other_voters:
            with suppress(SwarmletError):
                await network.call(voter, CLOCK, None, LEASE_RPC.timeout_s)
        await asyncio.sleep(CONNECT_EVERY_S)


class FloatingIpLeaseRpc:
    """Client and leader-side handler of the floating IP lease RPC."""

    def __init__(self, consensus: Consensus, network: PeerNetwork) -> None:
        self._consensus = consensus
        self._grantor = LeaseGrantor(0, time.monotonic())
        network.serve(LEASE_RPC, self._handle_request)

    async def request_lease(self, request: LeaseRequest) -> float | None:
        """Send a lease request. Return the seconds to wait (0 means granted), or None if no leader responds in time."""
        try:
            return await self._consensus.leader_calls.call(LEASE_RPC, request)
        except SwarmletError:
            return None

    async def _handle_request(self, sender: NodeId, request: LeaseRequest) -> float:
        """Decide on a lease request as the leader. Return the seconds that the sender must wait, or 0 for success."""
        term = self._consensus.raft.term
        # The sender's authenticated id becomes part of the session, so that a node cannot renew or release another's
        # lease.
        request = replace(request, session=f"{sender} {request.session}")
        self._require_leadership(term)
        arrived_at = time.monotonic()
        if self._grantor.term != term:
            self._grantor = LeaseGrantor(term, arrived_at)
        # Confirm with a quorum that this node is still the leader, since a deposed leader must grant nothing.
        if request.wants_grant:
            await self._consensus.read_barrier(LEASE_RPC.timeout_s)
            self._require_leadership(term)  # another leader may have answered the barrier
        return self._grantor.handle_request(request, arrived_at)

    def _require_leadership(self, term: int) -> None:
        if not self._consensus.leads_term(term):
            raise RaftRequestRejected(RejectionReason.NOT_LEADER, self._consensus.leader_id)
