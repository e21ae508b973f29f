"""Agent-to-agent RPCs made for API users: task logs, task retries and the files in containers."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

from msgspec import Struct

from swarmlet.cluster.transport import EMPTY, PeerNetwork, Rpc, StreamRpc, TrustLevel
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import LogLine
from swarmlet.node.saved_files import SavedFiles


class _LogsRequest(Struct, frozen=True):
    task: TaskId
    tail: int | None
    follow: bool


class _RetryRequest(Struct, frozen=True):
    task: TaskId


class _FilesRequest(Struct, frozen=True):
    task: TaskId


class _SavedFilesRequest(Struct, frozen=True):
    service: str
    path: str


LOGS = StreamRpc("node.logs", _LogsRequest, LogLine, TrustLevel.VOTER, stall_timeout_s=None)
RETRY = Rpc("node.retry", _RetryRequest, EMPTY, TrustLevel.VOTER, timeout_s=3.0)
MEASURE_FILES = Rpc("node.measure_files", _FilesRequest, ContainerFiles, TrustLevel.VOTER, timeout_s=8.0)
READ_SAVED_FILES = StreamRpc(
    "node.read_saved_files", _SavedFilesRequest, bytes, TrustLevel.VOTER, stall_timeout_s=300.0
)


class TaskRpc:
    """The RPC client and server for task logs, retries and files."""

    def __init__(self, node_loop: NodeReconciler, network: PeerNetwork, saved_files: SavedFiles) -> None:
        self._saved_files = saved_files
        self._node_loop = node_loop
        self._network = network
        network.serve(LOGS, lambda _sender, request: node_loop.task_logs(request.task, request.tail, request.follow))
        network.serve(RETRY, self._on_retry)
        network.serve(MEASURE_FILES, self._on_measure_files)
        network.serve(READ_SAVED_FILES, self._on_read_saved_files)

    def logs(self, task: Task, tail: int | None, follow: bool) -> AsyncGenerator[LogLine, None]:
        """Stream the unredacted output of a task's container from the node that runs it."""
        return self._network.stream(task.node, LOGS, _LogsRequest(task.id, tail, follow))

    async def retry(self, task: Task) -> None:
        """Make a task's node retry it now."""
        await self._network.call(task.node, RETRY, _RetryRequest(task.id))

    async def measure_files(self, task: Task) -> ContainerFiles:
        """Return the files that a task's container has outside its mounts. Raises `CallFailed`."""
        return await self._network.call(task.node, MEASURE_FILES, _FilesRequest(task.id))

    def read_saved_files(self, node: NodeId, service: str, path: str) -> AsyncGenerator[bytes, None]:
        """Stream the tar entries of what a service's earlier containers on a node had at a path."""
        return self._network.stream(node, READ_SAVED_FILES, _SavedFilesRequest(service, path))

    async def _on_measure_files(self, _sender: NodeId, request: _FilesRequest) -> ContainerFiles:
        files = await self._node_loop.measure_files(request.task)
        if files.count:
            files.can_be_saved = await asyncio.to_thread(self._saved_files.can_save, files)
        return files

    async def _on_read_saved_files(self, _sender: NodeId, request: _SavedFilesRequest) -> AsyncGenerator[bytes, None]:
        await self._node_loop.save_stopped_files(request.service)
        async with aclosing(self._saved_files.read(request.service, request.path)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _on_retry(self, _sender: NodeId, request: _RetryRequest) -> None:
        self._node_loop.retry(request.task)
