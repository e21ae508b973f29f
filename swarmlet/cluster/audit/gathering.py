"""The audit logs of all nodes as one. A node that does not answer is named, never passed over.

A node answers for itself only: whatever name it writes into its records, they are shown under its own.
"""

import asyncio
from collections.abc import Mapping

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import TEXT_LENGTH_MAX, AuditPage, AuditQuery, AuditRecord
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

FIND = "audit.find"
GATHER_WITHIN_S = 8.0
"""A search through a full log takes seconds."""
CALLS_AT_ONCE = 32


class GatheredRecords(Struct):
    records: list[AuditRecord] = []
    """By their nodes' clocks, the oldest first."""
    cursors: dict[NodeId, int] = {}
    missing: dict[NodeId, str] = {}
    """Why records of a node are missing."""


class AuditCalls:
    def __init__(self, audit: AuditLog, network: PeerNetwork) -> None:
        self._audit, self._network = audit, network
        network.on_call(FIND, self._on_find)

    async def gather(
        self, names: Mapping[NodeId, str], query: AuditQuery, cursors: Mapping[NodeId, int] | None = None
    ) -> GatheredRecords:
        """The last records of these nodes together. With `cursors`: the next records of each."""
        gathered, turns = GatheredRecords(), asyncio.Semaphore(CALLS_AT_ONCE)

        async def ask(node: NodeId) -> None:
            own = query if cursors is None else replace(query, after=cursors.get(node, 0))
            try:
                async with asyncio.timeout(GATHER_WITHIN_S), turns:
                    page = await self._find(node, own)
            except (SwarmletError, msgspec.DecodeError, UnicodeError, RecursionError, OSError) as error:
                gathered.missing[node] = str(error)[:TEXT_LENGTH_MAX] or "it did not answer in time"
                return
            gathered.cursors[node] = page.cursor
            if page.has_gap:
                gathered.missing[node] = "it has deleted old records before they were read"
            gathered.records += [replace(each, node=names[node]) for each in page.records[: query.limit]]
            gathered.records.sort(key=lambda each: each.at)
            if cursors is None:
                del gathered.records[: -query.limit]

        async with asyncio.TaskGroup() as group:
            for node in names:
                group.create_task(ask(node))
        return gathered

    async def _find(self, node: NodeId, query: AuditQuery) -> AuditPage:
        if node == self._network.node_id:
            return await self._audit.find(query)
        answer = await self._network.call(node, FIND, msgspec.msgpack.encode(query), GATHER_WITHIN_S)
        return msgspec.msgpack.decode(answer, type=AuditPage)

    async def _on_find(self, _sender: NodeId, body: bytes) -> bytes:
        return msgspec.msgpack.encode(await self._audit.find(msgspec.msgpack.decode(body, type=AuditQuery)))
