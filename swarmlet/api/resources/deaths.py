"""Routes for task crash reports, which are gathered from the nodes, and for snapshots of running tasks.

Permission to read a stack's logs includes its crash reports. Commands and probe output may contain configured values,
so they require the inspect permission.
"""

import asyncio
import glob
from collections.abc import Iterable

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import Flag, Query, ReadQuery, WholeNumber
from swarmlet.api.requests import PEER, ApiRoutes, answer, query, read
from swarmlet.api.resources.tasks import named_task
from swarmlet.api.rights import Right, Scope, check_right, needs, principal_of
from swarmlet.api.schema.deaths import DeathsView, SnapshotView
from swarmlet.errors import SwarmletError
from swarmlet.model.access import Principal
from swarmlet.model.evidence import EvidenceQuery, TaskEvidence, TaskSnapshot, printable
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Liveness
from swarmlet.workloads.controllers.stacks.differences import HIDDEN

DEATHS_USUAL, DEATHS_MAX = 50, 500
NODES_AT_ONCE = 16

routes = ApiRoutes()


class DeathsQuery(Query):
    """The query parameters that filter crash reports."""

    stack: str | None = None
    service: str | None = None
    task: str | None = None
    all: Flag = False
    limit: WholeNumber = DEATHS_USUAL


@routes.get("/v1/deaths", query=(ReadQuery, DeathsQuery), returns=DeathsView)
@needs(Right.READ, Scope.FILTERED, by_voter=True)
async def list_deaths(request: web.Request) -> web.Response:
    """List the crash reports of a `stack`, `service` or `task`, even a removed one. `all=1` includes normal exits."""
    snapshot, principal, options = await read(request), principal_of(request), query(request, DeathsQuery)
    evidence_query, limit = _wanted(options, principal), min(options.limit, DEATHS_MAX)
    view, concurrency, older = DeathsView(items=[], missing=[]), asyncio.Semaphore(NODES_AT_ONCE), list[int]()

    async def ask(node: NodeId) -> None:
        name = snapshot.node_name(node)
        if snapshot.observed.liveness(node) in (Liveness.DEAD, Liveness.LEFT):
            view.missing.append(f"the records of {name}, which is down")
            return
        try:
            async with concurrency:
                evidence = await request.app[PEER].evidence(node, evidence_query)
        except SwarmletError as error:
            view.missing.append(f"the records of {name}: {printable(str(error))}")
            return
        if evidence.left_out:
            view.missing.append(f"the records of {evidence.left_out} more tasks on {name}: name a service or a task")
        for task in (entry for entry in evidence.tasks if principal.sees(entry.service)):
            view.items += [_view(task, death, name, principal) for death in task.deaths]
        view.items.sort(key=lambda entry: -entry.record.at)
        older.append(len(view.items[limit:]))
        del view.items[limit:]

    await asyncio.gather(*map(ask, _nodes(snapshot, evidence_query)))
    if sum(older):
        view.missing.append(f"{sum(older)} older records, beyond the limit of {limit}")
    return answer(DeathsView(items=view.items, missing=sorted(view.missing)), snapshot.state.revision)


@routes.get("/v1/tasks/{task}/snapshot", query=ReadQuery, returns=SnapshotView)
@needs(Right.READ, Scope.STACK, by_voter=True)
async def get_snapshot(request: web.Request) -> web.Response:
    """Return the data that a crash report would contain if the task crashed now."""
    snapshot = await read(request)
    task = named_task(request, snapshot.state)
    name = snapshot.node_name(task.node)
    evidence = await request.app[PEER].evidence(task.node, EvidenceQuery(tasks=(task.id,), deaths_max=0))
    if not evidence.tasks or (now := evidence.tasks[0].now) is None:
        raise NotFound(f"{name} knows nothing of task {task.id} yet: ask again in a moment")
    return answer(_view(evidence.tasks[0], now, name, principal_of(request)), snapshot.state.revision)


def _wanted(options: DeathsQuery, principal: Principal) -> EvidenceQuery:
    task, service, stack = options.task, options.service, options.stack
    if named := service or stack:
        check_right(principal, Right.READ, named.partition(".")[0])
        services = [glob.escape(named) + ("" if service else ".*")]
    else:
        services = [f"{pattern}.*" for grant in principal.grants for pattern in grant.stacks or ("*",)]
    return EvidenceQuery(
        tasks=(TaskId(task),) if task else (),
        services=() if task else tuple(services),
        with_present=False,
        only_failures=not options.all,
    )


def _nodes(snapshot: Moment, wanted: EvidenceQuery) -> Iterable[NodeId]:
    """Return the nodes to query: the task's node, or all nodes if the task is no longer known."""
    nodes = [snapshot.state.tasks[task].value.node for task in wanted.tasks if task in snapshot.state.tasks]
    return nodes or list(snapshot.state.nodes)


def _view(task: TaskEvidence, record: TaskSnapshot, node: str, principal: Principal) -> SnapshotView:
    if not principal.may(Right.INSPECT, task.service.partition(".")[0]):
        probes = tuple(probe.model_copy(update={"output": probe.output and HIDDEN}) for probe in record.probes)
        record = record.model_copy(update={"command": (HIDDEN,), "probes": probes})
    return SnapshotView.of(task, node=node, record=record)
