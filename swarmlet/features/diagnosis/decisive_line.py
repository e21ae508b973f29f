"""Find the line of a service's log that best explains its trouble."""

import asyncio

from swarmlet.api.agent_context import AgentContext
from swarmlet.features.diagnosis.core.output import SEVERITY_ERROR, group_lines, quote
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.model.evidence import OutputLine, strip_terminal_escapes

LINES_MAX = 500
QUOTE_CHARS_MAX = 160
TIMEOUT_S = 5.0


async def find_decisive_line(agent: AgentContext, stack: str, service: str, since: float) -> str:
    """Return a quote of the service's most telling error since a time, or "". Raises `SwarmletError`, `TimeoutError`.

    The lines come from the log archive, which the tasks' nodes have redacted.
    """
    async with asyncio.timeout(TIMEOUT_S):
        reply = await agent.get(LogsComponent).search(
            stack, LogSearchQuery(service=service, since=since, tail=LINES_MAX)
        )
    # The grouping ignores a line's stream, and takes texts of any length.
    lines = [
        OutputLine.model_construct(at=line.at, stream="stderr", text=strip_terminal_escapes(line.text))
        for line in reply.lines
    ]
    # The record of a request says nothing new, and may have a token in its path.
    errors = [group for group in group_lines(lines) if group.severity >= SEVERITY_ERROR and not group.is_request]
    decisive = max(errors, key=lambda group: (group.has_trace, len(group.times)), default=None)
    return quote(decisive.text, QUOTE_CHARS_MAX) if decisive else ""
