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
"""Searches one node's audit log. The timeout is long, because searching a full log takes seconds."""
CONCURRENT_CALLS_MAX = 32


class MergedAuditRecords(Struct):
    """Merged audit records from several nodes, with per-node cursors and errors."""

    records: list[AuditRecord] = []
    """Oldest first, by each node's own clock."""
    cursors: dict[NodeId, int] = {}
    """For each node, the sequence number after which the next query continues."""
    missing: dict[NodeId, str] = {}
    """For each node whose records are absent or incomplete, the reason."""


class AuditAggregator:
    """Queries the audit logs of other nodes and serves their queries."""

    def __init__(self, audit: AuditLog, network: PeerNetwork) -> None:
        self._network = network
        network.serve(FIND, lambda _sender, query: audit.find(query))

    async def gather(
        self, names: Mapping[NodeId, str], query: AuditQuery, cursors: Mapping[NodeId, int] | None = None
    ) -> MergedAuditRecords:
        """Return the latest records across the given nodes, or with `cursors`, each node's next records."""
        merged = MergedAuditRecords()
        semaphore = asyncio.Semaphore(CONCURRENT_CALLS_MAX)

        async def query_node(node: NodeId) -> None:
            node_query = query if cursors is None else replace(query, after=cursors.get(node, 0))
            try:
                async with asyncio.timeout(FIND.timeout_s), semaphore:
                    page = await self._network.call(node, FIND, node_query)
            except (SwarmletError, UnicodeError, TimeoutError) as error:
                merged.missing[node] = str(error)[:TEXT_LENGTH_MAX] or "it did not respond in time"
                return

            merged.cursors[node] = page.cursor
            if page.has_gap:
                merged.missing[node] = "it has deleted old records before they were read"
            merged.records += [replace(record, node=names[node]) for record in page.records[: query.limit]]
            merged.records.sort(key=lambda record: record.at)
            if cursors is None:
                # Keep only the newest `limit` records across all nodes.
                del merged.records[: -query.limit]

        async with asyncio.TaskGroup() as group:
            for node in names:
                group.create_task(query_node(node))
        return merged
