"""Aggregation of the audit logs of all nodes. Nodes that do not respond are reported, never silently skipped.

Records are attributed to the node that returned them, regardless of the node name they contain.
"""

import asyncio
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import TEXT_LENGTH_MAX, AuditPage, AuditQuery, AuditRecord
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

FIND = Rpc("audit.find", AuditQuery, AuditPage, TrustLevel.VOTER, timeout_s=8.0)
"""Searching a full log takes seconds."""
CONCURRENT_CALLS_MAX = 32


class MergedAuditRecords(Struct):
    """Merged audit records from several nodes, with per-node cursors and errors."""

    records: list[AuditRecord] = []
    """Oldest first, by each node's own clock."""
    cursors: dict[NodeId, int] = {}
    missing: dict[NodeId, str] = {}
    """Why records of a node are missing."""


class AuditAggregator:
    """Queries the audit logs of other nodes and serves their queries."""

    def __init__(self, audit: AuditLog, network: PeerNetwork) -> None:
        self._network = network
        network.serve(FIND, lambda _sender, query: audit.find(query))

    async def gather(
        self, names: Mapping[NodeId, str], query: AuditQuery, cursors: Mapping[NodeId, int] | None = None
    ) -> MergedAuditRecords:
        """Return the latest records across the given nodes, or with `cursors`, each node's next records."""
        gathered = MergedAuditRecords()
        semaphore = asyncio.Semaphore(CONCURRENT_CALLS_MAX)

        async def ask(node: NodeId) -> None:
            node_query = query if cursors is None else replace(query, after=cursors.get(node, 0))
            try:
                async with asyncio.timeout(FIND.timeout_s), semaphore:
                    page = await self._network.call(node, FIND, node_query)
            except (SwarmletError, UnicodeError, TimeoutError) as error:
                gathered.missing[node] = str(error)[:TEXT_LENGTH_MAX] or "it did not respond in time"
                return

            gathered.cursors[node] = page.cursor
            if page.has_gap:
                gathered.missing[node] = "it has deleted old records before they were read"
            gathered.records += [replace(record, node=names[node]) for record in page.records[: query.limit]]
            gathered.records.sort(key=lambda record: record.at)
            if cursors is None:
                del gathered.records[: -query.limit]

        async with asyncio.TaskGroup() as group:
            for node in names:
                group.create_task(ask(node))
        return gathered
