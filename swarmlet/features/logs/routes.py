"""The route that searches the log archive."""

from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import SEARCH_LOGS, LogSearchQuery, LogSearchReply
from swarmlet.model.ids import StackName

routes = Routes()


@routes.handle(SEARCH_LOGS, by_voter=True)
async def search_logs(call: Call[None, LogSearchQuery]) -> LogSearchReply:
    """Search the last seven days of a stack's redacted logs on all nodes. The stack may have been removed."""
    stack = StackName(call.path["stack"])
    revision = call.query.revision
    reply = await call.agent.get(LogsComponent).search(stack, call.query)
    if revision is not None and not reply.lines and revision not in call.state.deployments.get(stack, ()):
        reply.gaps.append(f"the history of {stack} has no deployment {revision}: see 'swarmlet history {stack}'")
    return reply
