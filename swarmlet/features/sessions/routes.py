"""Routes for sessions with tasks: exec, attach, debug, file copy and port forwarding. Only voters serve them.

A session is audited before the task's node is contacted, and again when it ends. The record names the program but never
its arguments, environment or input, which may be secret.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress

from aiohttp import web

from swarmlet._util.channel import Channel
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.api.access.auditing import ALREADY_AUDITED, record_request
from swarmlet.api.access.callers import CALLER
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.call import Call
from swarmlet.api.responses import stream_response
from swarmlet.api.routes import Routes
from swarmlet.api.session_upgrade import run_upgraded_session
from swarmlet.api.task_lookup import task_from_path
from swarmlet.cluster.audit.records import AuditOutcome
from swarmlet.cluster.transport import PeerTimeout, RemoteError
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.images.catalog.queries import find_image, list_files, walk_manifests
from swarmlet.features.images.services import ImageServices
from swarmlet.features.sessions import endpoints
from swarmlet.features.sessions.node_sessions import SESSION_RPC
from swarmlet.features.sessions.policy import admit_debug_container, admit_exec_user
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.node.exec.archive import END_MARKER
from swarmlet.node.exec.authorized import AuthorizedDebugRequest, AuthorizedSessionRequest
from swarmlet.node.exec.frames import FrameType, SessionFailed
from swarmlet.node.exec.requests import (
    ACCEPT_TIMEOUT_S,
    DEBUG_PULL_TIMEOUT_S,
    AttachRequest,
    DebugRequest,
    DownloadRequest,
    ExecRequest,
    ForwardRequest,
    UploadRequest,
)
from swarmlet.node.saved_files import build_directory_entry
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.admission.refusals import require_service

FORWARD_TIMEOUT_S = 5.0
FORWARD_ATTEMPTS_MAX = 3
READY_TIMEOUT_S = 10.0
"""How long a forwarded connection waits for a ready task, for example during a stop-first rollout."""

routes = Routes()


class SessionRelay:
    """Relays a client's session channel to a task's node, and tracks acceptance and the exit code."""

    def __init__(self, call: Call, client: Channel) -> None:
        self._call = call
        self._client = client
        self.accepted_task_id = ""
        """The id of the task once its node has accepted the session. Empty until then."""
        self.exit_code: int | None = None

    async def run(self, task: Task, node_request: AuthorizedSessionRequest, accept_timeout_s: float) -> None:
        """Relay the session until it ends. The node must accept it within `accept_timeout_s`."""
        self._task = task
        node = self._call.agent.take_snapshot().node_name(task.node)
        try:
            async with asyncio.timeout(accept_timeout_s) as self._accept_deadline:
                # This object is the RPC's channel. `duplex` calls `accept`, which lifts the timeout, then `send` and
                # `receive` until the session ends. `send` sets `exit_code`.
                await self._call.request.app[NETWORK].duplex(task.node, SESSION_RPC, node_request, self)
        except TimeoutError:
            raise PeerTimeout(task.node, "the request for a session", accept_timeout_s) from None
        except RemoteError as error:
            raise SessionFailed(f"{node}: {escape_unprintable(str(error))}") from None
        if self.exit_code is None:
            raise SessionFailed(f"{node} ended the session without an exit code")

    async def accept(self) -> None:
        """Accept the client's session and send it the task's id. Called when the task's node accepts the session."""
        # The timeout applies only to accepting. An accepted session may last any length of time.
        self._accept_deadline.reschedule(None)
        self.accepted_task_id = self._task.id
        await self._client.accept()
        await self._client.send(FrameType.OPENED.frame(self._task.id.encode()))

    async def send(self, message: bytes) -> None:
        """Forward a frame to the client, noting an exit code."""
        # An exit frame is two bytes: the frame type and the exit code.
        if len(message) == 2 and message[0] == FrameType.EXIT:
            self.exit_code = message[1]
        await self._client.send(message)

    async def receive(self) -> bytes:
        """Return the client's next frame."""
        return await self._client.receive()


@routes.handle(endpoints.EXEC_IN_TASK)
async def execute(call: Call[ExecRequest]) -> web.Response:
    """Run a command in the task's container. A different `user` must be allowed by the stack's security policy."""
    task = await _require_task(call)
    request = call.body
    if request.user:
        await call.catch_up()
        admit_exec_user(call.state, task, request.user, call.now())
    node_request = AuthorizedSessionRequest(task=task.id, execute=request)
    return await _run_task_session(call, task, node_request, _describe_program(request))


@routes.handle(endpoints.ATTACH_TO_TASK)
async def attach(call: Call[AttachRequest]) -> web.Response:
    """Attach to the input and output of the task's main process."""
    task = await _require_task(call)
    request = call.body
    options = task.template.options
    if request.stdin and not options.stdin_open:
        raise SessionFailed(f"{task.service} does not keep stdin open: omit -i, or deploy it with 'stdin_open: true'")
    if request.tty and not options.tty:
        raise SessionFailed(f"{task.service} has no terminal: omit -t, or deploy it with 'tty: true'")
    if options.stdin_open and not options.tty and not request.stdin:
        cause = f"{task.service} has no terminal, so its stdin is closed when you detach"
        raise SessionFailed(f"{cause}: pass -i to attach anyway, or use 'swarmlet logs -f {task.id}'")
    node_request = AuthorizedSessionRequest(task=task.id, attach=request.model_copy(update={"tty": options.tty}))
    return await _run_task_session(call, task, node_request, "input and output" if request.stdin else "output")


@routes.handle(endpoints.DEBUG_TASK)
async def debug(call: Call[DebugRequest]) -> web.Response:
    """Run a debug container in the task's network and PID namespaces. Also requires the `deploy` permission."""
    task = await _require_task(call)
    request = call.body
    await call.catch_up()
    template = await admit_debug_container(call.agent, call.principal, task, request)
    await _copy_image_to_worker(call.agent, task.node, template.image)
    terminal = AttachRequest(stdin=request.stdin, tty=request.tty, rows=request.rows, columns=request.columns)
    node_request = AuthorizedSessionRequest(
        task=task.id, debug=AuthorizedDebugRequest(terminal=terminal, template=template)
    )
    description = " ".join((template.image, *request.cap_add, _describe_program(request)))
    return await _run_task_session(call, task, node_request, description)


@routes.handle(endpoints.DOWNLOAD_FROM_TASK)
async def download(call: Call[DownloadRequest]) -> web.Response:
    """Copy files out of the task's container as a tar archive."""
    task = await _require_task(call)
    request = call.body
    return await _run_task_session(call, task, AuthorizedSessionRequest(task=task.id, download=request), request.path)


@routes.handle(endpoints.DOWNLOAD_SAVED_FILES)
async def download_saved_files(call: Call[None, endpoints.SavedFilesQuery]) -> web.StreamResponse:
    """Copy the files that a service's replaced containers had outside volumes, as a tar archive.

    It has one directory for each container. The service need not exist any more. The header `Swarmlet-Silent-Nodes`
    names the nodes that are down, and so were not asked.
    """
    call.audit_read()
    snapshot = call.agent.take_snapshot()
    down_nodes = [node for node in snapshot.state.nodes if snapshot.state.is_down(node)]
    up_nodes = sorted(snapshot.state.nodes.keys() - set(down_nodes))
    down_names = " ".join(sorted(map(snapshot.node_name, down_nodes)))
    headers = {"Content-Type": endpoints.TAR, endpoints.SILENT_NODES_HEADER: down_names}
    async with stream_response(call.request, headers) as response:
        await response.write(build_directory_entry())
        for node in up_nodes:
            stream = call.agent.get(TaskRpc).read_saved_files(node, call.path["service"], call.query.path)
            async with aclosing(stream) as chunks:
                async for chunk in chunks:
                    await response.write(chunk)
        await response.write(END_MARKER)
    return response


@routes.handle(endpoints.UPLOAD_TO_TASK)
async def upload(call: Call[UploadRequest]) -> web.Response:
    """Copy a tar archive of files into the task's container."""
    task = await _require_task(call)
    request = call.body
    return await _run_task_session(call, task, AuthorizedSessionRequest(task=task.id, upload=request), request.path)


@routes.handle(endpoints.FORWARD_TO_TASK)
async def forward_to_task(call: Call[ForwardRequest]) -> web.Response:
    """Forward one TCP connection to a port of the task."""
    task = await _require_task(call)
    request = call.body
    node_request = AuthorizedSessionRequest(task=task.id, forward=request)
    return await _run_task_session(call, task, node_request, f"port {request.port}")


@routes.handle(endpoints.FORWARD_TO_SERVICE)
async def forward_to_service(call: Call[ForwardRequest]) -> web.Response:
    """Forward one TCP connection to a ready task of the service, trying others if it fails to connect."""
    agent = call.agent
    service = ServiceId(call.path["service"])
    request = call.body
    require_service(agent.consensus.replica.state, service)

    async def relay_to_ready_task(session: SessionRelay) -> None:
        """Try ready tasks until one accepts: first the task that the client prefers, then the newest."""
        failures: dict[str, SwarmletError] = {}
        deadline = time.monotonic() + READY_TIMEOUT_S
        while len(failures) < FORWARD_ATTEMPTS_MAX:
            ready = await _wait_for_ready_tasks(call, service, deadline)
            ready = [candidate for candidate in ready if candidate.id not in failures]
            if not ready:
                break
            task = max(ready, key=lambda candidate: (candidate.id == request.prefer, candidate.created_at))
            try:
                return await session.run(
                    task, AuthorizedSessionRequest(task=task.id, forward=request), FORWARD_TIMEOUT_S
                )
            except SwarmletError as error:
                if session.accepted_task_id:  # data may have been relayed, so another task cannot take over
                    raise
                failures[task.id] = error

        none_ready = SessionFailed(f"{service} has no ready task: see 'swarmlet diagnose {service}'")
        # Report the first task's error, if any task was tried.
        raise next(iter(failures.values()), none_ready)

    return await _run_audited_session(call, f"port {request.port}", relay_to_ready_task)


async def _wait_for_ready_tasks(call: Call, service: ServiceId, deadline: float) -> list[Task]:
    """Return the service's ready tasks as soon as there are any, or an empty list at the monotonic `deadline`."""
    agent = call.agent
    with subscribe_to_signals(agent.consensus.replica.changed, agent.membership.changed) as changed:
        while True:
            changed.clear()
            snapshot = agent.take_snapshot()
            tasks = (task.value for task in snapshot.state.tasks_of(service))
            ready = [task for task in tasks if task.desired is DesiredTaskState.RUN and snapshot.is_ready(task)]
            if ready or time.monotonic() >= deadline:
                return ready
            await wait_for_event(changed, deadline - time.monotonic())


async def _require_task(call: Call) -> Task:
    """Return the task named in the URL. If this node does not know the task yet, catch up with the leader first."""
    agent = call.agent
    if call.path["task"] not in agent.consensus.replica.state.tasks:
        await call.catch_up()
    return task_from_path(call, agent.consensus.replica.state)


async def _copy_image_to_worker(agent: AgentContext, node: NodeId, name: str) -> None:
    """Copy a debug image from the cluster's registry to a worker node.

    A worker may fetch only the images of its own tasks, so it could not pull the debug image itself. Failures are
    ignored here, because the worker's image pull then fails and reports the problem.
    """
    state = agent.consensus.replica.state
    distributor = agent.get(ImageServices).distributor
    if state.role_of(node) is NodeRole.VOTER or (image := find_image(state, name)) is None:
        return
    with suppress(SwarmletError, TimeoutError):
        async with asyncio.timeout(DEBUG_PULL_TIMEOUT_S / 2):
            for digest in list_files(walk_manifests(state, [image])):
                await distributor.ensure(image.repository, digest)
                # A blob that was pulled from an external registry may have no record yet, which the worker needs.
                if digest not in state.image_blobs:
                    await distributor.commit(image.repository, digest)
                await distributor.copy_to(node, image.repository, digest)


def _describe_program(request: ExecRequest) -> str:
    """Return the program name for the audit log, without arguments even if a whole command line was quoted."""
    command_line = request.command[0]
    first_word = command_line.partition(" ")[0]
    # The first word may be an assignment such as PASSWORD=secret, whose value must not be logged.
    program = first_word.partition("=")[0]
    return f"{program} as {request.user}" if request.user else program


async def _run_task_session(
    call: Call, task: Task, node_request: AuthorizedSessionRequest, description: str
) -> web.Response:
    """Run an audited session with one task. A debug session gets extra time to pull its image."""
    accept_timeout_s = ACCEPT_TIMEOUT_S + (DEBUG_PULL_TIMEOUT_S if node_request.debug else 0)
    return await _run_audited_session(
        call, f"{task.service}: {description}", lambda session: session.run(task, node_request, accept_timeout_s)
    )


async def _run_audited_session(
    call: Call, description: str, run: Callable[[SessionRelay], Awaitable[None]]
) -> web.Response:
    """Upgrade the HTTP request to a session, call `run`, and write audit records at the session's start and end."""
    audit = call.agent.audit

    def record(outcome: AuditOutcome, reason: str) -> None:
        source = call.request[CALLER].source
        record_request(audit, call.principal, source, call.request.method, call.request.path, outcome, reason=reason)

    async def relay_and_audit(client: Channel) -> None:
        session = SessionRelay(call, client)
        started_at = time.monotonic()
        record("done", f"session begins: {description}")
        await audit.flush()
        try:
            await run(session)
        finally:
            if session.accepted_task_id:
                # These two records replace the generic audit record of the request.
                call.request[ALREADY_AUDITED] = True
                end = "interrupted" if session.exit_code is None else f"exit code {session.exit_code}"
                record(
                    "done",
                    f"session with {session.accepted_task_id} ends after {time.monotonic() - started_at:.0f} s: {end}",
                )

    return await run_upgraded_session(call.request, relay_and_audit)
