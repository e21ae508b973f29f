"""The last output of failed tasks, for the log of a deployment that has no client to fetch it."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.errors import SwarmletError
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.ids import stack_of
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Health

LINES_MAX = 15
READS_MAX = 3
READ_PAUSE_S = 1.0


def list_failed_tasks(snapshot: ClusterSnapshot, services: Iterable[Service]) -> Iterator[Task]:
    """Yield the tasks of the services' present revisions that have crashed or are unhealthy."""
    for service in services:
        for stored in snapshot.state.tasks_of(service.id):
            task = stored.value
            status = snapshot.task_status(task)
            if status is None or task.revision != service.revision:
                continue
            if status.exit_code or status.restarts or status.health is Health.UNHEALTHY:
                yield task


async def read_last_lines(agent: AgentContext, task: Task) -> list[str]:
    """Return a task's last lines, or none if they cannot be read.

    They come from the log archive, which the task's node has redacted: only that node knows all the task's secrets.
    """
    query = LogSearchQuery(task=task.id, tail=LINES_MAX)
    for _ in range(READS_MAX):
        with suppress(SwarmletError):
            reply = await agent.get(LogsComponent).search(stack_of(task.service), query)
            if reply.lines:
                return [strip_terminal_escapes(line.text) for line in reply.lines]
        await asyncio.sleep(READ_PAUSE_S)  # the archive lags behind the task's status
    return []
