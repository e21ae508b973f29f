"""Fetching of the trust bundle from known voters while this node has no leader.

The trust bundle lists the cluster's nodes, their roles and the root CAs. It normally follows the Raft log, which fails
in two cases:

- This node was offline when the current leader joined or became a voter, so it rejects that leader's log entries.
- This node was removed and disconnected before it received the log entry that records its removal.
"""

import asyncio
from collections.abc import Callable
from itertools import count

import structlog
from msgspec import Struct

from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.storage import NO_LINEAGE, LogLineage
from swarmlet.cluster.transport import CallFailed, PeerNetwork, RemoteError, Rpc, TrustLevel
from swarmlet.cluster.transport.errors import REMOVED
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId

POLL_INTERVAL_S = 1.0

log = structlog.get_logger()


class _TrustRequest(Struct, frozen=True):
    """The identity of the requester's Raft log, and the newest store revision that the requester knows."""

    lineage: LogLineage
    revision: int


class _TrustResponse(Struct, frozen=True):
    newer: TrustBundle | None = None


FETCH_TRUST = Rpc("identity.trusted", _TrustRequest, _TrustResponse, TrustLevel.MEMBER, timeout_s=2.0)


class TrustBundleSync:
    """Updates a leaderless node's trust bundle from voters, and serves the same request to peers."""

    def __init__(
        self, trust: TrustStore, consensus: Consensus, network: PeerNetwork, lineage: Callable[[], LogLineage]
    ) -> None:
        self._trust = trust
        self._consensus = consensus
        self._network = network
        self._lineage = lineage
        network.serve(FETCH_TRUST, self._on_trust_request)

    async def run(self) -> None:
        """Query the voters in turn while no leader is reachable, until cancelled."""
        for attempt in count():
            await asyncio.sleep(POLL_INTERVAL_S)
            trusted = self._trust.current
            if self._consensus.has_recent_leader_contact:
                # A leader contacts only members. So any earlier report of this node's removal is out of date, as after
                # a disaster recovery.
                self._trust.set_reported_removed(False)
            elif not self._trust.is_removed(self._network.node_id):
                others = sorted(trusted.identities.keys() - {self._network.node_id})
                if voters := [node for node in others if trusted.role_of(node) is NodeRole.VOTER]:
                    await self._fetch_from(voters[attempt % len(voters)])

    def problems(self) -> list[str]:
        """Return a status message if this node was removed from the cluster."""
        if not self._trust.is_removed(self._network.node_id):
            return []
        return [
            "this node was removed from the cluster, and all others refuse it: it stops its tasks and keeps their "
            "data; to use the host again, delete its data directory and run `swarmlet join` with a new token"
        ]

    async def _fetch_from(self, voter: NodeId) -> None:
        """Ask a voter for a newer trust bundle and adopt it, or record that the voter reports this node as removed."""
        known_revision = max(self._trust.bundle.revision, self._consensus.store.revision)
        request = _TrustRequest(self._lineage(), known_revision)
        try:
            response = await self._network.call(voter, FETCH_TRUST, request)
            # Check the role again, since the node may have ceased to be a voter during the call.
            if response.newer and self._trust.current.role_of(voter) is NodeRole.VOTER:
                self._trust.adopt_newer_bundle(response.newer)
        except (CallFailed, ValueError) as error:
            if isinstance(error, RemoteError) and error.code == REMOVED:
                self._trust.set_reported_removed(True)
                log.error("node_removed", reported_by=voter)
            else:
                log.debug("trust_not_fetched", voter=voter, problem=str(error))

    async def _on_trust_request(self, _sender: NodeId, request: _TrustRequest) -> _TrustResponse:
        """Return this node's trust bundle if it is newer than the requester's.

        Revisions are comparable only within one Raft log (lineage), so a requester with another log gets nothing.
        """
        has_other_log = request.lineage not in (NO_LINEAGE, self._lineage())
        if has_other_log or request.revision >= self._trust.bundle.revision:
            return _TrustResponse()
        # The `recovery` field holds the root CA's private key, so it must not leave this node.
        return _TrustResponse(self._trust.bundle.model_copy(update={"recovery": None}))
