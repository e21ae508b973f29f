"""Agent-to-agent RPCs made for API users: task logs, task retries and proxy statistics."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgpack

from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.network.protocol.port_stats import PortStats, decode_port_stats
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import LogLine

LOGS, RETRY, TRAFFIC = "node.logs", "node.retry", "node.traffic"
CALL_TIMEOUT_S = 3.0


class TaskRpc:
    """The RPC client and server for task logs and retries."""

    def __init__(self, node_id: NodeId, node_loop: NodeReconciler, network: PeerNetwork) -> None:
        self._node_id, self._node_loop, self._network = node_id, node_loop, network
        network.on_stream(LOGS, self._on_logs)
        network.on_call(RETRY, self._on_retry)

    async def logs(self, task: Task, tail: int | None, follow: bool) -> AsyncGenerator[LogLine, None]:
        """Stream a task's log lines from the node that runs it."""
        if task.node == self._node_id:
            async for line in self._node_loop.task_logs(task.id, tail, follow):
                yield line
            return
        request: bytes = msgpack.packb((task.id, tail, follow))
        async with aclosing(self._network.stream(task.node, LOGS, request)) as lines:
            async for body in lines:
                yield LogLine(*msgpack.unpackb(body))

    async def retry(self, task: Task) -> None:
        """Make a task's node retry it now."""
        await self._network.call(task.node, RETRY, task.id.encode(), CALL_TIMEOUT_S)

    async def _on_logs(self, _sender: NodeId, body: bytes) -> AsyncGenerator[bytes, None]:
        task, tail, follow = msgpack.unpackb(body)
        async for line in self._node_loop.task_logs(TaskId(task), tail, follow):
            yield msgpack.packb((line.at, line.stream, line.text))

    async def _on_retry(self, _sender: NodeId, body: bytes) -> bytes:
        self._node_loop.retry(TaskId(body.decode()))
        return b""


class ProxyStatsRpc:
    """The RPC client and server for a node's proxy statistics."""

    def __init__(self, node_id: NodeId, traffic: DataPlaneController, network: PeerNetwork) -> None:
        self._node_id, self._traffic, self._network = node_id, traffic, network
        network.on_call(TRAFFIC, self._handle_query)

    async def fetch_ports(self, node: NodeId) -> list[PortStats]:
        """Fetch the ports and endpoints that a node's proxy serves. Raises the node's error."""
        if node == self._node_id:
            return decode_port_stats(await self._traffic.list_ports())
        return decode_port_stats(
            msgpack.unpackb(await self._network.call(node, TRAFFIC, b"", CALL_TIMEOUT_S), use_list=False)
        )

    async def _handle_query(self, _sender: NodeId, _body: bytes) -> bytes:
        return bytes(msgpack.packb(await self._traffic.list_ports()))
