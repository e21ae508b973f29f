"""Routes that list, trace and retry tasks, and stream their logs."""

from collections.abc import Iterable
from contextlib import aclosing

from aiohttp import web

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.authorization import Permission, PermissionScope, principal_of, requires_permission
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import Flag, Query, UnixTime, WholeNumber
from swarmlet.api.requests import (
    PEER,
    ApiRoutes,
    dry_run_response,
    is_dry_run,
    json_response,
    parse_query,
    stream_response,
)
from swarmlet.api.resources.nodes import find_nodes
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.services import GAP, LOG_LINES_TYPE, LogLineView, TaskView, TraceStep, TraceView
from swarmlet.cluster.transport import PeerUnavailable
from swarmlet.model.ids import ServiceId, StackName, TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.tracing import TraceDestination, trace_task_connection
from swarmlet.node.loop import RETRYABLE_PHASES, NothingToRetry, UnknownTask
from swarmlet.node.runtime.interface import LogLine
from swarmlet.workloads.admission.refusals import require_service, require_stack

routes = ApiRoutes()


class TasksQuery(Query):
    """The query parameters that filter a task listing."""

    stack: str | None = None
    service: str | None = None
    node: str | None = None
    all: Flag = False


class DestinationQuery(Query):
    """The query parameter that gives the destination of a traced connection."""

    to: str = ""


class LogsQuery(Query):
    """The query parameters that select and follow log lines."""

    tail: WholeNumber | None = None
    since: UnixTime = 0.0
    follow: Flag = False
    gaps: Flag = False


@routes.get_view("/v1/tasks", query=TasksQuery)
@requires_permission(Permission.READ, PermissionScope.FILTERED)
async def list_tasks(snapshot: ClusterSnapshot, request: web.Request) -> list[TaskView]:
    """List the tasks that should be running. `all=1` includes stopped tasks and one-off commands.

    Stopped tasks of deleted nodes are omitted, since their exit will never be reported.
    """
    filters = parse_query(request, TasksQuery)
    sees = principal_of(request).can_read
    chosen = [
        task.value
        for task in snapshot.state.tasks.values()
        if (task.value.desired is DesiredTaskState.RUN or (filters.all and snapshot.is_member(task.value.node)))
        and (filters.all or not task.value.is_one_off)
        and filters.service in (None, task.value.service)
        and filters.stack in (None, task.value.service.partition(".")[0])
        and filters.node in (None, task.value.node, snapshot.node_name(task.value.node))
        and sees(task.value.service)
    ]
    # An error only for unknown names would reveal which names exist in other stacks.
    if not chosen and all(sees(name) for name in (filters.stack, filters.service) if name is not None):
        _check_names(snapshot, filters)
    return await snapshot.build_views(task_view, _sort_tasks(chosen))


def _check_names(snapshot: ClusterSnapshot, filters: TasksQuery) -> None:
    """Raise if a filter names an unknown object. Only for empty listings, since tasks outlive their service."""
    if (stack := filters.stack) is not None:
        require_stack(snapshot.state, StackName(stack))
    if (service := filters.service) is not None:
        require_service(snapshot.state, ServiceId(service))
    if (node := filters.node) is not None:
        find_nodes(snapshot, node)


@routes.get_view("/v1/tasks/{task}")
@requires_permission(Permission.READ, PermissionScope.STACK)
def get_task(snapshot: ClusterSnapshot, request: web.Request) -> TaskView:
    """Return a task and its status."""
    return task_view(snapshot, task_from_path(request, snapshot.state))


def _runs_elsewhere(request: web.Request) -> bool:
    peer = request.app[PEER]
    task = peer.consensus.replica.state.tasks.get(TaskId(request.match_info["task"]))
    return task is not None and task.value.node != peer.node_id


@routes.get_view("/v1/tasks/{task}/trace", query=DestinationQuery, takes_long=True)
@requires_permission(Permission.READ, PermissionScope.STACK)
def trace_connection(snapshot: ClusterSnapshot, request: web.Request) -> TraceView:
    """Trace a task's connection to `to=HOST[:PORT]` through DNS, network policy and load balancing."""
    task, to = task_from_path(request, snapshot.state), parse_query(request, DestinationQuery).to
    try:
        steps = trace_task_connection(
            snapshot.state, snapshot.observed, task, TraceDestination.parse(to), snapshot.http_ports
        )
    except ValueError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    reachable = all(step.passed for step in steps)
    return TraceView(
        task=task.id, destination=to, reachable=reachable, steps=[TraceStep(**step._asdict()) for step in steps]
    )


@routes.post("/v1/tasks/{task}/retry")
@requires_permission(Permission.DEPLOY, PermissionScope.STACK)
async def retry_task(request: web.Request) -> web.Response:
    """Retry a failing task now instead of waiting for its backoff."""
    peer = request.app[PEER]
    state = peer.consensus.replica.state
    task = task_from_path(request, state)
    if is_dry_run(request):
        snapshot = peer.take_snapshot()
        _check_waiting(snapshot, task)
        return dry_run_response(
            request, f"retry task {task.id} of {task.service} now, on {snapshot.node_name(task.node)}"
        )
    await peer.retry(task)
    return json_response(WriteReply(revision=state.revision), state.revision)


def _check_waiting(snapshot: ClusterSnapshot, task: Task) -> None:
    """Raise the error that a retry would raise, judging by the node's last report."""
    if snapshot.observed.liveness(task.node) not in (Liveness.ALIVE, Liveness.SUSPECT):
        raise PeerUnavailable(task.node, "it is down")
    if (status := snapshot.task_status(task)) is None:
        raise UnknownTask(task.id)
    if status.phase not in RETRYABLE_PHASES:
        raise NothingToRetry(task.id, status.phase.value)


def task_from_path(request: web.Request, state: ClusterState) -> Task:
    """Return the task named in the request's path. Raises `NotFound`."""
    task = state.tasks.get(TaskId(request.match_info["task"]))
    if task is None:
        raise NotFound(f"no task has the id '{request.match_info['task']}': see 'swarmlet ps --all'")
    return task.value


def task_view(snapshot: ClusterSnapshot, task: Task) -> TaskView:
    """Build the API representation of a task."""
    status = snapshot.task_status(task)
    usage = snapshot.observed.usage_of(task.node, task.id)
    alive = snapshot.observed.liveness(task.node) in (Liveness.ALIVE, Liveness.SUSPECT)
    phase = (status.phase if status else Phase.PENDING) if alive else "unknown"
    return TaskView.from_sources(
        task,
        status,
        node=snapshot.node_name(task.node),
        node_id=task.node,
        image=task.template.image,
        phase=phase,
        health=status.health if status and alive else "unknown",
        ready=snapshot.is_ready(task),
        message=(status.message if status else "") or task.stop_reason,
        verdict=status.failure_summary if status else "",
        stop_grace_s=task.template.stop_timeout_s,
        cpus_used=usage.cpu_milli / 1000 if usage else None,
        memory_used_bytes=usage.memory_bytes if usage else None,
        cpus_limit=task.template.limits.cpus or None,
        memory_limit_bytes=task.template.limits.memory_bytes or None,
    )


def task_views(snapshot: ClusterSnapshot, tasks: Iterable[Task]) -> list[TaskView]:
    """Build the API representations of tasks, sorted by service, slot and age."""
    return [task_view(snapshot, task) for task in _sort_tasks(tasks)]


def _sort_tasks(tasks: Iterable[Task]) -> list[Task]:
    return sorted(tasks, key=lambda task: (task.service, task.slot, task.created_at, task.id))


@routes.get("/v1/tasks/{task}/logs", query=LogsQuery, returns=LOG_LINES_TYPE)
@requires_permission(Permission.READ, PermissionScope.STACK, by_voter=_runs_elsewhere)
async def stream_logs(request: web.Request) -> web.StreamResponse:
    """Stream a task's log as JSON lines.

    `tail=N` starts with the last N lines, `since=T` skips lines up to a Unix time, and `follow=1` waits for new lines.
    With `gaps=1`, a line with the stream `gap` marks missing lines.
    """
    peer = request.app[PEER]
    task = task_from_path(request, peer.consensus.replica.state)
    node = peer.take_snapshot().node_name(task.node)
    options, has_begun = parse_query(request, LogsQuery), False
    async with aclosing(peer.logs(task, options.tail, options.follow)) as lines:
        # Await the first line before responding, so that an error becomes a problem document instead of a truncated
        # body.
        line = await anext(lines, None)
        async with stream_response(request, {"Content-Type": LOG_LINES_TYPE}) as response:
            while line is not None:
                has_begun |= line.at > options.since  # latched: the node's clock may step back
                if has_begun and (options.gaps or line.stream != GAP):
                    await response.write(_encode(task.id, node, line))
                line = await anext(lines, None)
    return response


def _encode(task: str, node: str, line: LogLine) -> bytes:
    view = LogLineView.from_sources(line, task=task, node=node)
    return view.model_dump_json().encode() + b"\n"
