"""Routes that list and retry tasks, and stream their logs."""

import math
from base64 import b64encode
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing

from aiohttp import web

from swarmlet.api import common_endpoints
from swarmlet.api.agent_context import AGENT, AgentContext, ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.common_endpoints import TasksQuery
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.schema import JSON_LINES, WriteReply
from swarmlet.api.schema.services import GAP, LogLineView, TaskView
from swarmlet.api.task_lookup import task_from_path
from swarmlet.cluster.transport import PeerUnavailable
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogChunk, LogStreamQuery
from swarmlet.features.nodes.views import find_nodes
from swarmlet.features.stacks import endpoints
from swarmlet.features.stacks.endpoints import LogsQuery, OutputQuery
from swarmlet.model.ids import ServiceId, StackName, TaskId, stack_of
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.node.loop import RETRYABLE_PHASES, NothingToRetry, UnknownTask
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.admission.refusals import require_service, require_stack

routes = Routes()


@routes.view(common_endpoints.LIST_TASKS)
async def list_tasks(snapshot: ClusterSnapshot, call: Call[None, TasksQuery]) -> list[TaskView]:
    """List the tasks that should be running. `all=1` includes stopped tasks and one-off commands.

    Stopped tasks of deleted nodes are omitted, since their exit will never be reported.
    """
    filters = call.query
    can_read = call.principal.can_read
    matching_tasks = []
    for stored in snapshot.state.tasks.values():
        task = stored.value
        if _matches_filters(snapshot, task, filters) and can_read(task.service):
            matching_tasks.append(task)

    # Report an unknown stack or service only to a caller who may read it. Otherwise the error would reveal which names
    # exist in other stacks.
    if not matching_tasks and all(can_read(name) for name in (filters.stack, filters.service) if name is not None):
        _check_names(snapshot, filters)
    return await snapshot.build_views(task_view, _sort_tasks(matching_tasks))


def _matches_filters(snapshot: ClusterSnapshot, task: Task, filters: TasksQuery) -> bool:
    should_run = task.desired is DesiredTaskState.RUN
    if not should_run and not (filters.all and snapshot.is_member(task.node)):
        return False
    if task.is_one_off and not filters.all:
        return False
    return (
        filters.service in (None, task.service)
        and filters.stack in (None, task.service.partition(".")[0])
        and filters.node in (None, task.node, snapshot.node_name(task.node))
    )


def _check_names(snapshot: ClusterSnapshot, filters: TasksQuery) -> None:
    """Raise if a filter names an unknown stack, service or node.

    Call it only if no task matches, because a task may outlive its service and must then still be listed.
    """
    if (stack := filters.stack) is not None:
        require_stack(snapshot.state, StackName(stack))
    if (service := filters.service) is not None:
        require_service(snapshot.state, ServiceId(service))
    if (node := filters.node) is not None:
        find_nodes(snapshot, node)


@routes.view(common_endpoints.GET_TASK)
def get_task(snapshot: ClusterSnapshot, call: Call) -> TaskView:
    """Return a task and its status."""
    return task_view(snapshot, task_from_path(call, snapshot.state))


def _runs_elsewhere(request: web.Request) -> bool:
    """Return whether the request's task is on another node, in which case a voter must fetch its log."""
    agent = request.app[AGENT]
    task = agent.consensus.replica.state.tasks.get(TaskId(request.match_info["task"]))
    return task is not None and task.value.node != agent.node_id


@routes.handle(endpoints.RETRY_TASK)
async def retry_task(call: Call) -> WriteReply:
    """Retry a failing task now instead of waiting for its backoff."""
    agent = call.agent
    state = agent.consensus.replica.state
    task = task_from_path(call, state)
    if call.is_dry_run:
        snapshot = agent.take_snapshot()
        _check_waiting(snapshot, task)
        # This raises, so a dry run never reaches the retry below.
        call.end_dry_run(f"retry task {task.id} of {task.service} now, on {snapshot.node_name(task.node)}")
    await agent.get(TaskRpc).retry(task)
    return WriteReply(revision=state.revision)


def _check_waiting(snapshot: ClusterSnapshot, task: Task) -> None:
    """Raise the error that a retry would raise, judging by the node's last report."""
    if snapshot.observed.liveness(task.node) not in (Liveness.ALIVE, Liveness.SUSPECT):
        raise PeerUnavailable(task.node, "it is down")
    if (status := snapshot.task_status(task)) is None:
        raise UnknownTask(task.id)
    if status.phase not in RETRYABLE_PHASES:
        raise NothingToRetry(task.id, status.phase.value)


def task_view(snapshot: ClusterSnapshot, task: Task) -> TaskView:
    """Build the API representation of a task."""
    status = snapshot.task_status(task)
    usage = snapshot.observed.usage_of(task.node, task.id)
    alive = snapshot.observed.liveness(task.node) in (Liveness.ALIVE, Liveness.SUSPECT)
    reported_phase = status.phase if status else Phase.PENDING
    phase = reported_phase if alive else "unknown"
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


@routes.handle(endpoints.STREAM_LOGS, by_voter=_runs_elsewhere)
async def stream_logs(call: Call[None, LogsQuery]) -> web.StreamResponse:
    """Stream a task's redacted log as JSON lines.

    `tail=N` starts with the last N lines, `since=T` skips lines up to a Unix time, and `follow=1` waits for new lines
    until the task has ended. With `gaps=1`, a line with the stream `gap` marks missing lines.
    """
    task = task_from_path(call, call.agent.consensus.replica.state)
    return await _send_lines(call.request, _read_log(call.agent, task, call.query))


@routes.handle(endpoints.STREAM_OUTPUT, by_voter=_runs_elsewhere)
async def stream_output(call: Call[None, OutputQuery]) -> web.StreamResponse:
    """Stream the output that a task's container still holds as JSON lines, without redaction.

    `tail=N` starts with the last N lines, `since=T` skips lines up to a Unix time, and `follow=1` waits for new lines
    until the container exits. A line with the stream `gap` marks missing lines.
    """
    task = task_from_path(call, call.agent.consensus.replica.state)
    return await _send_lines(call.request, _read_output(call.agent, task, call.query))


async def _send_lines(request: web.Request, parts: AsyncGenerator[list[LogLineView], None]) -> web.StreamResponse:
    async with aclosing(parts):
        # Await the first part before responding, so that an error becomes a problem document instead of a truncated
        # body.
        lines = await anext(parts, None)
        async with stream_response(request, {"Content-Type": JSON_LINES}) as response:
            while lines is not None:
                if lines:
                    await response.write("".join(f"{line.model_dump_json()}\n" for line in lines).encode())
                lines = await anext(parts, None)
    return response


async def _read_log(agent: AgentContext, task: Task, options: LogsQuery) -> AsyncGenerator[list[LogLineView], None]:
    """Yield a task's lines from its stack's log stream. Raises `PeerUnavailable` if its node does not send them."""
    node = agent.take_snapshot().node_name(task.node)
    # The stack's stream includes the lines at `since`, and this one does not.
    since = math.nextafter(options.since, math.inf)
    query = LogStreamQuery(only=task.id, tail=options.tail, since=since, follow=options.follow)
    last_at = options.since
    async with aclosing(_read_chunks(agent, task, query)) as chunks:
        async for chunk in chunks:
            if chunk.unreached:
                raise PeerUnavailable(task.node, "its log cannot be read")
            lines = []
            for line in chunk.iterate_lines():
                # Clients resume at the time of the last line, so a notice about the node must not advance it.
                if line.task:
                    last_at = line.at
                if options.gaps or line.stream != GAP:
                    lines.append(LogLineView(task=task.id, node=node, at=last_at, stream=line.stream, text=line.text))
            yield lines


async def _read_chunks(agent: AgentContext, task: Task, query: LogStreamQuery) -> AsyncGenerator[LogChunk, None]:
    """Yield a task's part of its stack's log stream. Following ends with the task's last lines."""
    logs = agent.get(LogsComponent)
    stack = stack_of(task.service)
    if query.follow:
        async with aclosing(await logs.stream(stack, query)) as chunks:
            async for chunk in chunks:
                yield chunk
                if _has_ended(agent.take_snapshot(), task):
                    query = query.model_copy(update={"follow": False, "cursor": chunk.cursor})
                    break
            else:
                return
    async with aclosing(await logs.stream(stack, query)) as chunks:
        async for chunk in chunks:
            yield chunk


def _has_ended(snapshot: ClusterSnapshot, task: Task) -> bool:
    status = snapshot.task_status(task)
    return task.id not in snapshot.state.tasks or (status is not None and status.phase in (Phase.STOPPED, Phase.EXITED))


async def _read_output(
    agent: AgentContext, task: Task, options: OutputQuery
) -> AsyncGenerator[list[LogLineView], None]:
    node = agent.take_snapshot().node_name(task.node)
    has_begun = False
    async with aclosing(agent.get(TaskRpc).logs(task, options.tail, options.follow)) as lines:
        async for line in lines:
            # Once one line is newer than `since`, all later lines are sent, even if the node's clock steps back.
            has_begun |= line.at > options.since
            exact_base64 = b64encode(line.exact).decode()
            view = LogLineView.from_sources(line, task=task.id, node=node, exact_base64=exact_base64)
            yield [view] if has_begun else []
