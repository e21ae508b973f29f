"""Routes for task crash reports, which are gathered from the nodes, and for snapshots of running tasks.

Permission to read a stack's logs includes its crash reports. Commands and probe output may contain configured values,
so they require the inspect permission.
"""

import asyncio
import glob
from collections.abc import Iterable

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.problems import NotFound
from swarmlet.api.routes import Routes
from swarmlet.api.task_lookup import task_from_path
from swarmlet.errors import SwarmletError
from swarmlet.features.diagnosis import endpoints
from swarmlet.features.diagnosis.crashes.service import CrashReportService
from swarmlet.features.diagnosis.endpoints import CrashesQuery
from swarmlet.features.diagnosis.schema.crashes import CrashReportsView, TaskSnapshotView
from swarmlet.model.access import Permission, Principal
from swarmlet.model.evidence import EvidenceQuery, TaskEvidence, TaskSnapshot, strip_terminal_escapes
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Liveness
from swarmlet.model.redaction import HIDDEN

LIMIT_MAX = 500
CONCURRENT_NODES_MAX = 16

routes = Routes()


@routes.view(endpoints.LIST_CRASHES, by_voter=True)
async def list_crashes(snapshot: ClusterSnapshot, call: Call[None, CrashesQuery]) -> CrashReportsView:
    """List the crash reports of a `stack`, `service` or `task`, even a removed one. `all=1` includes normal exits."""
    principal = call.principal
    options = call.query
    evidence_query = _build_evidence_query(options, principal)
    limit = min(options.limit, LIMIT_MAX)
    view = CrashReportsView(items=[], missing=[])
    concurrency = asyncio.Semaphore(CONCURRENT_NODES_MAX)
    dropped_counts: list[int] = []

    async def add_records_of(node: NodeId) -> None:
        """Add one node's crash records to `view`, or note in `view.missing` why they are unavailable."""
        name = snapshot.node_name(node)
        if snapshot.observed.liveness(node) in (Liveness.DEAD, Liveness.LEFT):
            fate = "is down" if node in snapshot.state.nodes else "was removed"
            view.missing.append(f"the records of {name}, which {fate}")
            return
        try:
            async with concurrency:
                evidence = await call.agent.get(CrashReportService).query_node(node, evidence_query)
        except SwarmletError as error:
            view.missing.append(f"the records of {name}: {strip_terminal_escapes(str(error))}")
            return
        if evidence.omitted:
            view.missing.append(f"the records of {evidence.omitted} more tasks on {name}: specify a service or a task")
        for task in evidence.tasks:
            if principal.can_read(task.service):
                view.items += [_build_record_view(task, crash, name, principal) for crash in task.crashes]

        # Keep only the newest records after each node, so that memory use stays bounded in a large cluster.
        view.items.sort(key=lambda entry: -entry.record.at)
        dropped_counts.append(len(view.items[limit:]))
        del view.items[limit:]

    await asyncio.gather(*map(add_records_of, _select_nodes(snapshot, evidence_query)))
    if dropped_count := sum(dropped_counts):
        view.missing.append(f"{dropped_count} older records, beyond the limit of {limit}")
    return CrashReportsView(items=view.items, missing=sorted(view.missing))


@routes.view(endpoints.GET_TASK_SNAPSHOT, by_voter=True)
async def get_snapshot(snapshot: ClusterSnapshot, call: Call) -> TaskSnapshotView:
    """Return the data that a crash report would contain if the task crashed now."""
    task = task_from_path(call, snapshot.state)
    name = snapshot.node_name(task.node)
    evidence = await call.agent.get(CrashReportService).query_node(
        task.node, EvidenceQuery(tasks=(task.id,), crashes_max=0)
    )
    if not evidence.tasks or (live_snapshot := evidence.tasks[0].now) is None:
        raise NotFound(f"{name} has not received task {task.id} yet: try again shortly")
    return _build_record_view(evidence.tasks[0], live_snapshot, name, call.principal)


def _build_evidence_query(options: CrashesQuery, principal: Principal) -> EvidenceQuery:
    """Build the query for a task, service or stack, or else for all stacks that the caller's grants cover."""
    task = options.task
    service = options.service
    stack = options.stack
    # `services` holds glob patterns for service ids, which have the form STACK.SERVICE.
    if named := service or stack:
        check_permission(principal, Permission.READ, named.partition(".")[0])
        services = [glob.escape(named) + ("" if service else ".*")]
    else:
        services = []
        for grant in principal.grants:
            for pattern in grant.stacks or ("*",):  # a grant without stacks covers the whole cluster
                services.append(f"{pattern}.*")
    return EvidenceQuery(
        tasks=(TaskId(task),) if task else (),
        services=() if task else tuple(services),  # patterns would select other tasks besides the named one
        include_live=False,
        only_failures=not options.all,
    )


def _select_nodes(snapshot: ClusterSnapshot, query: EvidenceQuery) -> Iterable[NodeId]:
    """Return the nodes to query: the task's node, or all nodes if the task is no longer known."""
    nodes = [snapshot.state.tasks[task].value.node for task in query.tasks if task in snapshot.state.tasks]
    return nodes or list(snapshot.state.nodes)


def _build_record_view(task: TaskEvidence, record: TaskSnapshot, node: str, principal: Principal) -> TaskSnapshotView:
    """Build the API view of a record. Its command and probe output are hidden without the inspect permission."""
    if not principal.has_permission(Permission.INSPECT, task.service.partition(".")[0]):
        probes = tuple(probe.model_copy(update={"output": probe.output and HIDDEN}) for probe in record.probes)
        record = record.model_copy(update={"command": (HIDDEN,), "probes": probes})
    return TaskSnapshotView.from_sources(task, node=node, record=record)
