"""The routes that stream and search the logs of a stack."""

from contextlib import aclosing

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import JSON_LINES
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import (
    SEARCH_LOGS,
    STREAM_STACK_LOGS,
    LogSearchQuery,
    LogSearchReply,
    LogStreamQuery,
)
from swarmlet.model.ids import StackName

routes = Routes()


@routes.handle(STREAM_STACK_LOGS, by_voter=True)
async def stream_stack_logs(call: Call[None, LogStreamQuery]) -> web.StreamResponse:
    """Stream the last seven days of a stack's redacted logs from all nodes, merged by time, as JSON lines of chunks.

    The stack may have been removed. A stream that breaks continues through any node with the last chunk's `cursor`.
    """
    chunks = await call.agent.get(LogsComponent).stream(StackName(call.path["stack"]), call.query)
    async with aclosing(chunks), stream_response(call.request, {"Content-Type": JSON_LINES}) as response:
        async for chunk in chunks:
            await response.write(chunk.model_dump_json().encode() + b"\n")
    return response


@routes.handle(SEARCH_LOGS, by_voter=True)
async def search_logs(call: Call[None, LogSearchQuery]) -> LogSearchReply:
    """Return the first or last lines of a stack's log stream in one reply. The stack may have been removed."""
    return await call.agent.get(LogsComponent).search(StackName(call.path["stack"]), call.query)
