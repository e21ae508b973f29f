"""Serve sessions with local tasks after a voter has authorized them. The runtime handles all but port forwarding.

A forwarded connection can reach only the task. For a host-network task, that means only ports that it declares and
listens on itself.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.cluster.transport import DuplexRpc, TrustLevel
from swarmlet.cluster.transport.errors import describe_os_error
from swarmlet.cluster.transport.sockets import tune_peer_socket
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.node.exec.authorized import AuthorizedSessionRequest
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFailed, SessionFrame
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import LOOPBACK, ContainerId, Runtime

if TYPE_CHECKING:
    from swarmlet.node.runtime.podman.sessions.serving import PodmanSessions

SESSION_RPC = DuplexRpc("node.session", AuthorizedSessionRequest, TrustLevel.VOTER)
SESSIONS_MAX = 160
STACK_SESSIONS_MAX = 40
CONNECT_TIMEOUT_S = 2.0
LOOPBACKS = {socket.AF_INET: LOOPBACK, socket.AF_INET6: "::1"}


class NodeSessions:
    """Server for exec, attach, debug, copy and port-forward sessions on this node."""

    def __init__(self, node_loop: NodeReconciler, runtime: Runtime, folder: Path) -> None:
        self._node_loop = node_loop
        self._runtime = runtime
        self._folder = folder
        self._engine: Callable[[Path], PodmanSessions] | None = getattr(runtime, "sessions", None)
        self._open = Counter[str]()
        self._is_swept = asyncio.Event()

    async def clean_up_previous_sessions(self) -> None:
        """Clean up after the previous agent's sessions, then allow new ones."""
        has_leftovers = await asyncio.to_thread(lambda: any(self._folder.glob("*")))
        if self._engine and has_leftovers:
            await self._engine(self._folder).cleaner.clean_up_previous_sessions()
        self._is_swept.set()

    async def require_engine(self) -> "PodmanSessions":
        """Return the runner of the agent's own commands in containers. Raises `SessionFailed`."""
        await self._is_swept.wait()
        if self._engine is None:
            raise SessionFailed("this node runs plain processes, which have no containers")
        return self._engine(self._folder)

    async def serve(self, _voter: NodeId, order: AuthorizedSessionRequest, channel: Channel) -> None:
        """Run one session within the concurrency limits, and send its exit code."""
        await self._is_swept.wait()
        status = self._node_loop.statuses().get(order.task)
        stack = status.service.partition(".")[0] if status else ""
        if self._open.total() >= SESSIONS_MAX or self._open[stack] >= STACK_SESSIONS_MAX:
            limits = f"{STACK_SESSIONS_MAX} sessions and forwarded connections on a node, and all stacks {SESSIONS_MAX}"
            raise SessionFailed(f"a stack may have {limits}: close some")

        self._open[stack] += 1
        try:
            exit_code = await self._serve(order, channel)
        except TimeoutError:
            raise SessionFailed("the session was idle for too long and was closed") from None
        finally:
            self._open -= Counter([stack])

        if not 0 <= exit_code <= 255:
            raise SessionFailed("the program has exited, and the engine does not know its exit code")
        await channel.send(FrameType.EXIT.frame(bytes((exit_code,))))

    async def _serve(self, order: AuthorizedSessionRequest, channel: Channel) -> int:
        container = self._node_loop.container_of(order.task)
        if container is None:
            raise SessionFailed(f"task {order.task} has no container now: see 'swarmlet diagnose {order.task}'")
        if order.forward:
            try:
                with await self._connect(order.task, container, order.forward.port) as connected:
                    await _relay(connected, channel)
            except OSError as error:
                raise SessionFailed(
                    f"port {order.forward.port} of task {order.task}: {describe_os_error(error)}"
                ) from None
            return 0
        if self._engine is None:
            raise SessionFailed(f"task {order.task} is a plain process, which has no container: log in to its host")
        return await self._engine(self._folder).serve(container, order, channel)

    async def _connect(self, task: TaskId, container: ContainerId, port: int) -> socket.socket:
        """Open a TCP connection to a task's port. Raises `OSError`."""
        status = self._node_loop.statuses().get(task)
        if status is not None and status.address:
            if self._engine:
                for family, host in LOOPBACKS.items():
                    with suppress(OSError):  # the task may listen only on its own IP
                        inside = await self._engine(self._folder).open_socket_in_container(container, family)
                        return await _connect_socket(inside, host, port)
            return await _connect_socket(socket.socket(), status.address, port)
        for endpoint in status.endpoints if status else ():
            if endpoint.target_port == port and await self._runtime.is_listening_on_port(container, endpoint.port):
                return await _connect_socket(socket.socket(), endpoint.host, endpoint.port)
        raise SessionFailed(
            f"task {task} has no IP address of its own, so it must be ready and list port {port} in 'ports'"
        )


async def _connect_socket(sock: socket.socket, host: str, port: int) -> socket.socket:
    try:
        sock.setblocking(False)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
        tune_peer_socket(sock, is_rpc=False)
    except BaseException:
        sock.close()
        raise
    return sock


async def _relay(connected: socket.socket, channel: Channel) -> None:
    """Relay data until both directions have closed."""
    loop = asyncio.get_running_loop()
    input_ended = asyncio.Event()

    async def to_task() -> None:
        with suppress(OSError):  # the task stopped reading; still deliver its response
            while (frame := SessionFrame.parse(await channel.receive())).type is FrameType.INPUT:
                await loop.sock_sendall(connected, frame.payload)
            connected.shutdown(socket.SHUT_WR)
        input_ended.set()

    async def to_client() -> None:
        while data := await loop.sock_recv(connected, PAYLOAD_BYTES_MAX):
            await channel.send(FrameType.OUTPUT.frame(data))
        await channel.send(FrameType.EOF.frame())
        await input_ended.wait()

    await channel.accept()
    await run_with_background(to_client(), to_task())
