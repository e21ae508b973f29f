"""The route for the cluster-wide audit log, which a voter gathers from every node."""

import asyncio
from collections.abc import Mapping

from aiohttp import web
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import JSON_LINES
from swarmlet.cluster.audit.gathering import AuditAggregator, MergedAuditRecords
from swarmlet.cluster.audit.records import PAGE_MAX, AuditQuery
from swarmlet.features.access import endpoints
from swarmlet.features.access.endpoints import AuditLogQuery
from swarmlet.features.access.schema.audit import AuditRecordView, AuditView
from swarmlet.model.ids import NodeId

POLL_S = 1.0
STREAM_BATCH_RECORDS_MAX = 3_000
"""The most records, across all nodes, in one line of a stream."""
routes = Routes()


@routes.handle(endpoints.READ_AUDIT, by_voter=True)
async def read_audit(call: Call[None, AuditLogQuery]) -> AuditView | web.StreamResponse:
    """Return the last `limit` audit records.

    With `follow`, stream all records from `since` (by default from now) as they are written.
    """
    options = call.query
    agent = call.agent
    audit_query = _build_audit_query(options)
    names = _node_names(agent, options.node)
    if not names:
        raise NotFound(f"node {options.node!r} not found: see 'swarmlet machine ls'")
    if not options.follow:
        return _view(await agent.get(AuditAggregator).gather(names, audit_query), names)

    # For each node, the position in its log up to which records have been sent.
    cursors: dict[NodeId, int] = {}
    if options.since is None:
        # An empty query yields the current end of each node's log.
        log_ends = await agent.get(AuditAggregator).gather(names, AuditQuery(limit=0))
        cursors = log_ends.cursors

    async with stream_response(call.request, {"Content-Type": JSON_LINES, "Cache-Control": "no-store"}) as response:
        while names := _node_names(agent, options.node):
            # The limit applies to each node, so divide the batch among them. Adding 1 keeps it above 0.
            limit = min(STREAM_BATCH_RECORDS_MAX // len(names) + 1, PAGE_MAX)
            gathered = await agent.get(AuditAggregator).gather(names, replace(audit_query, limit=limit), cursors)
            cursors |= gathered.cursors
            await response.write(_view(gathered, names).model_dump_json().encode() + b"\n")
            has_caught_up = len(gathered.records) < limit
            if has_caught_up:
                await asyncio.sleep(POLL_S)
    return response


def _build_audit_query(options: AuditLogQuery) -> AuditQuery:
    return AuditQuery(
        who=options.who,
        action=options.action,
        target=options.target,
        source=options.source,
        outcome=options.outcome or "",
        since=options.since or 0.0,
        until=options.until,
        limit=min(max(options.limit, 1), PAGE_MAX),
    )


def _node_names(agent: AgentContext, node_filter: str | None) -> dict[NodeId, str]:
    """Return the names of all nodes by id, or only of the node whose id or name is `node_filter`."""
    names = {node: stored.value.name for node, stored in agent.consensus.replica.state.nodes.items()}
    names[agent.node_id] = agent.name
    return {node: name for node, name in names.items() if node_filter in (None, node, name)}


def _view(gathered: MergedAuditRecords, names: Mapping[NodeId, str]) -> AuditView:
    missing = {names[node]: reason for node, reason in gathered.missing.items()}
    return AuditView(items=[AuditRecordView.model_validate(record) for record in gathered.records], missing=missing)
