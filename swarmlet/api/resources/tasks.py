"""Tasks: where they are and how, their logs, another attempt at once."""

from collections.abc import Iterable
from contextlib import aclosing

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.problems import NotFound
from swarmlet.api.queries import Flag, Query, UnixTime, WholeNumber
from swarmlet.api.requests import PEER, ApiRoutes, answer, is_dry_run, query, streamed, would
from swarmlet.api.resources.nodes import nodes_called
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.services import GAP, LOG_LINES_TYPE, LogLineView, TaskView, TraceStep, TraceView
from swarmlet.cluster.transport import PeerUnavailable
from swarmlet.model.ids import ServiceId, StackName, TaskId
from swarmlet.model.objects import Desired, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.tracing import Destination, trace
from swarmlet.node.loop import WAITING, NothingToRetry, UnknownTask
from swarmlet.node.runtime.interface import LogLine
from swarmlet.workloads.admission.refusals import known_service, known_stack

routes = ApiRoutes()


class TasksQuery(Query):
    stack: str | None = None
    service: str | None = None
    node: str | None = None
    all: Flag = False


class DestinationQuery(Query):
    to: str = ""


class LogsQuery(Query):
    tail: WholeNumber | None = None
    since: UnixTime = 0.0
    follow: Flag = False
    gaps: Flag = False


@routes.shows("/v1/tasks", query=TasksQuery)
@needs(Right.READ, Scope.FILTERED)
def list_tasks(moment: Moment, request: web.Request) -> list[TaskView]:
    """Tasks that are to run, and with `all=1` also those that were told to stop, and one-off commands.

    A node that was forgotten takes its stopped tasks along: nobody will ever report their end.
    """
    filters = query(request, TasksQuery)
    sees = principal_of(request).sees
    chosen = [
        task.value
        for task in moment.state.tasks.values()
        if (task.value.desired is Desired.RUN or (filters.all and moment.is_member(task.value.node)))
        and (filters.all or not task.value.is_one_off)
        and filters.service in (None, task.value.service)
        and filters.stack in (None, task.value.service.partition(".")[0])
        and filters.node in (None, task.value.node, moment.node_name(task.value.node))
        and sees(task.value.service)
    ]
    if not chosen:
        _check_names(moment, filters)
    return task_views(moment, chosen)


def _check_names(moment: Moment, filters: TasksQuery) -> None:
    """Of a listing that found nothing: tasks outlive their service for a while. Raises what is not known."""
    if (stack := filters.stack) is not None:
        known_stack(moment.state, StackName(stack))
    if (service := filters.service) is not None:
        known_service(moment.state, ServiceId(service))
    if (node := filters.node) is not None:
        nodes_called(moment, node)


@routes.shows("/v1/tasks/{task}")
@needs(Right.READ, Scope.STACK)
def get_task(moment: Moment, request: web.Request) -> TaskView:
    return task_view(moment, named_task(request, moment.state))


def _runs_elsewhere(request: web.Request) -> bool:
    peer = request.app[PEER]
    found = peer.consensus.replica.state.tasks.get(TaskId(request.match_info["task"]))
    return found is not None and found.value.node != peer.node_id


@routes.shows("/v1/tasks/{task}/trace", query=DestinationQuery, takes_long=True)
@needs(Right.READ, Scope.STACK)
def trace_connection(moment: Moment, request: web.Request) -> TraceView:
    """`to=HOST[:PORT]`: a name, or an address."""
    task, to = named_task(request, moment.state), query(request, DestinationQuery).to
    try:
        steps = trace(moment.state, moment.observed, task, Destination.of(to), moment.http_ports)
    except ValueError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    arrives = all(step.passes for step in steps)
    return TraceView(
        task=task.id, destination=to, arrives=arrives, steps=[TraceStep(**step._asdict()) for step in steps]
    )


@routes.post("/v1/tasks/{task}/retry")
@needs(Right.DEPLOY, Scope.STACK)
async def retry_task(request: web.Request) -> web.Response:
    """Whoever has mended the cause of a task's failures need not wait until its node tries again by itself."""
    peer = request.app[PEER]
    state = peer.consensus.replica.state
    task = named_task(request, state)
    if is_dry_run(request):
        moment = peer.moment()
        _check_waiting(moment, task)
        return would(request, f"try task {task.id} of {task.service} again now, on {moment.node_name(task.node)}")
    await peer.retry(task)
    return answer(WriteReply(revision=state.revision), state.revision)


def _check_waiting(moment: Moment, task: Task) -> None:
    """Raises what a retry would, by the last report of the task's node."""
    if moment.observed.liveness(task.node) not in (Liveness.ALIVE, Liveness.SUSPECT):
        raise PeerUnavailable(task.node, "it is down")
    if (status := moment.status(task)) is None:
        raise UnknownTask(task.id)
    if status.phase not in WAITING:
        raise NothingToRetry(task.id, status.phase.value)


def named_task(request: web.Request, state: ClusterState) -> Task:
    """The task in the request's path. Raises `NotFound`."""
    found = state.tasks.get(TaskId(request.match_info["task"]))
    if found is None:
        raise NotFound(f"no task has the id '{request.match_info['task']}': see 'swarmlet ps --all'")
    return found.value


def task_view(moment: Moment, task: Task) -> TaskView:
    status = moment.status(task)
    usage = moment.observed.usage_of(task.node, task.id)
    alive = moment.observed.liveness(task.node) in (Liveness.ALIVE, Liveness.SUSPECT)
    phase = (status.phase if status else Phase.PENDING) if alive else "unknown"
    return TaskView.of(
        task,
        status,
        node=moment.node_name(task.node),
        node_id=task.node,
        image=task.template.image,
        phase=phase,
        health=status.health if status and alive else "unknown",
        ready=moment.is_ready(task),
        message=(status.message if status else "") or task.stop_reason,
        stop_grace_s=task.template.stops_within_s,
        cpus_used=usage.cpu_milli / 1000 if usage else None,
        memory_used_bytes=usage.memory_bytes if usage else None,
        cpus_limit=task.template.limits.cpus or None,
        memory_limit_bytes=task.template.limits.memory_bytes or None,
    )


def task_views(moment: Moment, tasks: Iterable[Task]) -> list[TaskView]:
    views = [task_view(moment, task) for task in tasks]
    return sorted(views, key=lambda view: (view.service, view.slot, view.created_at, view.id))


@routes.get("/v1/tasks/{task}/logs", query=LogsQuery, returns=LOG_LINES_TYPE)
@needs(Right.READ, Scope.STACK, by_voter=_runs_elsewhere)
async def stream_logs(request: web.Request) -> web.StreamResponse:
    """`tail=N`: only the last N lines so far; `since=T`: only those after this wall time; `follow=1`: go on with what
    comes; `gaps=1`: with a line of the stream `gap` where some are missing."""
    peer = request.app[PEER]
    task = named_task(request, peer.consensus.replica.state)
    node = peer.moment().node_name(task.node)
    options, has_begun = query(request, LogsQuery), False
    async with aclosing(peer.logs(task, options.tail, options.follow)) as lines:
        # The first line is awaited before the answer begins, so that a refusal is a problem document, not half a body.
        line = await anext(lines, None)
        async with streamed(request, {"Content-Type": LOG_LINES_TYPE}) as response:
            while line is not None:
                has_begun |= line.at > options.since  # for good: the node's clock may be set back
                if has_begun and (options.gaps or line.stream != GAP):
                    await response.write(_encode(task.id, node, line))
                line = await anext(lines, None)
    return response


def _encode(task: str, node: str, line: LogLine) -> bytes:
    view = LogLineView.of(line, task=task, node=node)
    return view.model_dump_json().encode() + b"\n"
