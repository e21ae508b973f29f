"""Serve sessions with local tasks after a voter has authorized them. The runtime handles all but port forwarding.

A forwarded connection can reach only the task. For a host-network task, that means only ports that it declares and
listens on itself.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.cluster.transport import DuplexRpc, TrustLevel
from swarmlet.cluster.transport.errors import describe_os_error
from swarmlet.cluster.transport.sockets import tune_peer_socket
from swarmlet.model.ids import NodeId
from swarmlet.node.exec.authorized import AuthorizedSessionRequest
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFailed, SessionFrame
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import LOOPBACK, ContainerId, Runtime
from swarmlet.node.traffic import TrafficWatches

if TYPE_CHECKING:
    from swarmlet.node.runtime.podman.sessions.serving import PodmanSessions

SESSION_RPC = DuplexRpc("node.session", AuthorizedSessionRequest, TrustLevel.VOTER)
SESSIONS_MAX = 160
"""The limit on concurrent sessions on one node. Each forwarded connection counts as a session."""
STACK_SESSIONS_MAX = 40
"""The limit for a single stack, so that one stack cannot use up all of a node's sessions."""
CONNECT_TIMEOUT_S = 2.0
LOOPBACK_BY_FAMILY = {socket.AF_INET: LOOPBACK, socket.AF_INET6: "::1"}


class TooManySessions(SessionFailed):
    """A node or a stack has reached its limit of concurrent sessions."""


class NodeSessions:
    """Server for exec, attach, debug, copy and port-forward sessions on this node."""

    def __init__(
        self,
        node_loop: NodeReconciler,
        runtime: Runtime,
        image_source: ImageProvider,
        folder: Path,
        watches: TrafficWatches,
    ) -> None:
        self._watches = watches
        self._node_loop = node_loop
        self._runtime = runtime
        self._sessions_dir = folder
        """Holds files for the running sessions. Files that exist at startup were left by a previous agent process."""
        build_sessions = getattr(runtime, "sessions", None)
        self._podman_sessions: Callable[[], PodmanSessions] | None = (
            partial(build_sessions, image_source, folder) if build_sessions else None
        )
        """Builds the object that runs sessions in Podman containers. None if this node's tasks are plain processes."""
        self._open_count_by_stack = Counter[str]()
        self._cleanup_done = asyncio.Event()

    async def clean_up_previous_sessions(self) -> None:
        """Clean up the sessions that a previous agent process left behind. New sessions wait until this is done."""
        has_leftovers = await asyncio.to_thread(lambda: any(self._sessions_dir.glob("*")))
        if self._podman_sessions and has_leftovers:
            await self._podman_sessions().cleaner.clean_up_previous_sessions()
        self._cleanup_done.set()

    async def require_engine(self) -> "PodmanSessions":
        """Return the object with which the agent runs commands in containers, such as a database dump for a backup.

        Raises `SessionFailed` if this node's tasks are plain processes.
        """
        await self._cleanup_done.wait()
        if self._podman_sessions is None:
            raise SessionFailed("this node runs plain processes, which have no containers")
        return self._podman_sessions()

    async def serve(self, _voter: NodeId, request: AuthorizedSessionRequest, channel: Channel) -> None:
        """Run one session within the concurrency limits, and send its exit code."""
        await self._cleanup_done.wait()
        status = self._node_loop.statuses().get(request.task)
        stack = status.service.partition(".")[0] if status else ""
        if self._open_count_by_stack.total() >= SESSIONS_MAX or self._open_count_by_stack[stack] >= STACK_SESSIONS_MAX:
            limits = f"{STACK_SESSIONS_MAX} sessions and forwarded connections on a node, and all stacks {SESSIONS_MAX}"
            raise TooManySessions(f"a stack may have {limits}: close some")

        self._open_count_by_stack[stack] += 1
        try:
            with self._watches.session(stack):
                exit_code = await self._run_session(request, channel)
        except TimeoutError:
            raise SessionFailed("the session was idle for too long and was closed") from None
        finally:
            # Subtracting a Counter also removes the stack's key when its count reaches zero.
            self._open_count_by_stack -= Counter([stack])

        # The exit frame carries one byte. A value outside that range means that Podman has lost the exit code.
        if not 0 <= exit_code <= 255:
            raise SessionFailed("the program has exited, and the engine does not know its exit code")
        await channel.send(FrameType.EXIT.frame(bytes((exit_code,))))

    async def _run_session(self, request: AuthorizedSessionRequest, channel: Channel) -> int:
        """Forward a port, or let Podman run any other kind of session. Return the session's exit code."""
        container = self._node_loop.container_of(request.task)
        if container is None:
            raise SessionFailed(f"task {request.task} has no container now: see 'swarmlet diagnose {request.task}'")
        if request.forward:
            try:
                with await self._connect(request, container, request.forward.port) as task_socket:
                    await _relay(task_socket, channel)
            except OSError as error:
                raise SessionFailed(
                    f"port {request.forward.port} of task {request.task}: {describe_os_error(error)}"
                ) from None
            return 0
        if self._podman_sessions is None:
            raise SessionFailed(f"task {request.task} is a plain process, which has no container: log in to its host")
        return await self._podman_sessions().serve(container, request, channel)

    async def _connect(self, request: AuthorizedSessionRequest, container: ContainerId, port: int) -> socket.socket:
        """Open a TCP connection to a task's port. Raises `OSError` or `SessionFailed`."""
        task = request.task
        status = self._node_loop.statuses().get(task)
        # The task has its own IP address. Its loopback addresses are tried first, from a socket in the container's
        # network namespace, because a program may listen only on localhost.
        if status is not None and status.address:
            if self._podman_sessions and not request.skips_loopback:
                for family, host in LOOPBACK_BY_FAMILY.items():
                    with suppress(OSError):  # on failure, try the next loopback address, and last the task's own IP
                        container_socket = await self._podman_sessions().open_socket_in_container(container, family)
                        return await _connect_socket(container_socket, host, port)
            return await _connect_socket(socket.socket(), status.address, port)

        # The task shares the host's network. Connect only to a port that the task declares and listens on itself, so
        # that the client cannot reach other programs on the host.
        for endpoint in status.endpoints if status else ():
            if endpoint.target_port == port and await self._runtime.is_listening_on_port(container, endpoint.port):
                return await _connect_socket(socket.socket(), endpoint.host, endpoint.port)
        raise SessionFailed(
            f"task {task} has no IP address of its own, so it must be ready and list port {port} in 'ports'"
        )


async def _connect_socket(sock: socket.socket, host: str, port: int) -> socket.socket:
    """Connect a new socket within `CONNECT_TIMEOUT_S` and return it. Close the socket if that fails."""
    try:
        sock.setblocking(False)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
        tune_peer_socket(sock, is_rpc=False)
    except BaseException:
        sock.close()
        raise
    return sock


async def _relay(task_socket: socket.socket, channel: Channel) -> None:
    """Copy data between the client's channel and the task's socket until both directions have closed."""
    loop = asyncio.get_running_loop()
    input_ended = asyncio.Event()

    async def to_task() -> None:
        with suppress(OSError):  # the task stopped reading; still deliver its response
            while (frame := SessionFrame.parse(await channel.receive())).type is FrameType.INPUT:
                await loop.sock_sendall(task_socket, frame.payload)
            task_socket.shutdown(socket.SHUT_WR)
        input_ended.set()

    async def to_client() -> None:
        while data := await loop.sock_recv(task_socket, PAYLOAD_BYTES_MAX):
            await channel.send(FrameType.OUTPUT.frame(data))
        await channel.send(FrameType.EOF.frame())
        await input_ended.wait()

    await channel.accept()
    await run_with_background(to_client(), to_task())
