"""Adds lines from the log archive: the latest ones, and the first and last of the last healthy deployment."""

import asyncio
from collections.abc import Iterable

from swarmlet._util.diagnostic_threads import run_in_diagnostic_thread
from swarmlet.features.diagnosis.core.excerpts import LINE_CHARS_MAX, shorten
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import ArchivedLine, LogSearchQuery
from swarmlet.model.deployments import Deployment
from swarmlet.model.evidence import ITEMS_MAX, RECENT_WORK_S, TEXT_CHARS_MAX, OutputLine, strip_terminal_escapes
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState

SEARCHED_SERVICES_MAX = 6
SEARCHED_LINES_MAX = 300


async def add_archived_lines(
    logs: LogsComponent, state: ClusterState, facts: DiagnosisFacts, subjects: Iterable[str], timeout_s: float
) -> DiagnosisFacts:
    """Return the facts with lines from the log archive added for a few services.

    `subjects` are the services that seem to cause a failure. They and their dependencies are searched first. Logs that
    could not be searched are listed in the result's `missing`.
    """
    services = dict(facts.services)
    gaps = set[str]()

    async def search(service: ServiceFacts) -> None:
        """Fetch a service's recent lines, and its first and last lines in the last healthy deployment."""
        stack = StackName(service.stack)
        current = state.current_deployment(stack)
        last_healthy = state.last_healthy_deployment(current.value) if current else None
        query = LogSearchQuery(service=service.id, tail=SEARCHED_LINES_MAX)
        filters: list[dict[str, float]] = [{"since": facts.at - RECENT_WORK_S}]
        if last_healthy:
            # Search twice: for the first lines of that deployment's tasks, and for its last ones.
            filters.append({"revision": _find_start(state, last_healthy, service).number, "from_start": True})
            filters.append({"revision": last_healthy.number, "from_start": False})
        try:
            async with asyncio.timeout(timeout_s):
                replies = await asyncio.gather(
                    *(logs.search(stack, query.model_copy(update=search_filter)) for search_filter in filters)
                )
        except TimeoutError:
            gaps.add(f"the search did not end within {timeout_s:g} s")
            return
        for reply in replies:
            gaps.update(reply.gaps)

        latest_reply, *healthy_replies = replies
        latest_lines = await run_in_diagnostic_thread(_shorten_lines, latest_reply.lines)
        healthy_lines = []
        for reply in healthy_replies:
            healthy_lines += [line.text for line in await run_in_diagnostic_thread(_shorten_lines, reply.lines)]
        # A task that was started before the healthy revision printed its startup lines under an earlier revision. Add
        # those lines, so that they are not mistaken for new messages.
        if healthy_lines and last_healthy:
            for task in service.tasks:
                if snapshot := task.now:
                    healthy_lines += [line.text for line in snapshot.lines if line.at < last_healthy.created_at]
        update = {"archived_lines": latest_lines, "healthy_lines": tuple(dict.fromkeys(healthy_lines))}
        services[service.id] = service.model_copy(update=update)

    preferred_ids: list[str] = []
    for subject in subjects:
        if subject in services:
            preferred_ids += (subject, *services[subject].depends_on)
    ordered_ids = dict.fromkeys((*preferred_ids, *services))
    chosen = [services[id_] for id_ in ordered_ids if id_ in services]
    await asyncio.gather(*map(search, chosen[:SEARCHED_SERVICES_MAX]))

    missing = list(facts.missing)
    for gap in sorted(gaps)[:ITEMS_MAX]:
        missing.append(f"log archive: {' '.join(gap.split())}")
    return facts.model_copy(update={"services": services, "missing": tuple(missing)})


def _find_start(state: ClusterState, deployment: Deployment, service: ServiceFacts) -> Deployment:
    """Return the deployment that started the tasks which a service had at another one, if the history has it."""
    name = service.id.removeprefix(f"{service.stack}.")
    for earlier in reversed(state.list_activated_deployments(deployment.stack)):
        if earlier.position <= deployment.position and name in earlier.changed:
            return earlier
    return deployment


def _shorten_lines(lines: Iterable[ArchivedLine]) -> tuple[OutputLine, ...]:
    """Shorten archived lines as nodes do for their snapshots, so that the copies of a line are equal."""
    shortened = []
    for line in lines:
        text = strip_terminal_escapes(line.text[:LINE_CHARS_MAX])
        shortened.append(OutputLine(at=line.at, stream="stdout", text=shorten(text, TEXT_CHARS_MAX)))
    return tuple(shortened)
