"""The far end of a relay: from a peer's proxy to a task on this node.

Rules: the header names the task and its target port; only a task that serves here now, by this node's own table, is
connected. The local connection is made before the relay is accepted, so a refusal lets the proxy try another
endpoint. The local connections are paid for by the relays' account. A caller that the header names is checked again
(`relay_guard`), and so is the node that asks (`relay_sources`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple
from weakref import WeakSet

import msgpack

from swarmlet._util.connection_budget import ConnectionBudget, Grant, buffer_bytes
from swarmlet.cluster.transport.time_limits import TimeLimits
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId, TaskId, is_ip_address
from swarmlet.network.protocol.table import TCP, UDP, trimmed
from swarmlet.network.proxy.pipe import Pipe
from swarmlet.network.proxy.tasks_here import TasksHere
from swarmlet.network.proxy.udp.relay import NearSide, NearTask

CONNECT_TIMEOUT_S = 2.5
"""Less than the other end waits for the answer."""

BAD_HEADER = "the relay's header is not a task and a port"
NOT_ALLOWED = "its service does not let this caller in"
NOBODY_LISTENS = "the task does not listen there"

OpenRelay = Callable[[NodeId, bytes, Callable[[], asyncio.Protocol], float], Awaitable[asyncio.Transport]]
"""(node, header, protocol factory, timeout in seconds): `PeerNetwork.open_relay`."""


class RelayRefused(SwarmletError):
    """This node does not connect the relay; the proxy that asked tries another endpoint."""

    def __init__(self, task: str, reason: str) -> None:
        super().__init__(f"task {task}: {reason}")
        self.task = task
        self.reason = reason


class NotPassedOn(SwarmletError):
    """This node takes nothing to that other one; a third may."""

    def __init__(self, node: NodeId, reason: str) -> None:
        super().__init__(f"nothing is passed on to node {node}: {reason}")


class RunsNoCaller(SwarmletError):
    """Not a `RelayRefused`: whoever came by a detour may get through by another node."""

    def __init__(self, task: TaskId, node: NodeId) -> None:
        super().__init__(f"task {task}: node {node} runs none of the callers in its service's allow_from")


class GuardedTasks(NamedTuple):
    """Of one service."""

    tasks: tuple[TaskId, ...]
    open_ports: tuple[int, ...]
    nodes: tuple[NodeId, ...]
    """Those that may ask for its other ports."""


class RelayHeader(NamedTuple):
    """What the header of a relay says."""

    task: TaskId
    target_port: int
    protocol: str = TCP
    client: str = ""
    """Its address; empty where the task is to see this node."""
    caller: str = ""
    """The service whose task calls by a name or a task's own address."""
    idle_s: float = 0.0
    """Of UDP flows, where their service names a time."""


def encode_header(asked: RelayHeader) -> bytes:
    return msgpack.packb(trimmed(asked))


def decode_header(header: bytes) -> RelayHeader:
    """Raises `RelayRefused` for what no proxy sends."""
    try:
        found = msgpack.unpackb(header, use_list=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise RelayRefused("?", "the relay's header is not msgpack") from error
    match found:
        case (str(task), int(target_port)):
            return RelayHeader(TaskId(task), target_port)
        case (str(task), int(target_port), "udp"):
            return RelayHeader(TaskId(task), target_port, UDP)
        case (str(task), int(target_port), "tcp", str(client)) if is_ip_address(client):
            return RelayHeader(TaskId(task), target_port, TCP, client)
        case (str(task), int(target_port), "tcp", str(client), str(caller)) if is_ip_address(client):
            return RelayHeader(TaskId(task), target_port, TCP, client, caller)
        case (str(), int(), "udp", "", str()) | (str(), int(), "udp", "", str(), float()):
            return RelayHeader(*found)
    raise RelayRefused("?", BAD_HEADER)


def encode_onward(node: NodeId, header: bytes) -> bytes:
    """Of a relay that is for somebody whom its sender doesn't reach."""
    return msgpack.packb((node, header))


def decode_onward(header: bytes) -> tuple[NodeId, bytes] | None:
    """None where it is for this node, or for nobody."""
    try:
        found = msgpack.unpackb(header, use_list=False)
    except (ValueError, msgpack.UnpackException):
        return None
    match found:
        case (str(node), bytes(inner)):
            return NodeId(node), inner
    return None


class RelayServer:
    """It is itself the relay handler: `network.on_relay(server)`."""

    def __init__(
        self,
        local_endpoint: Callable[[TaskId, int, str], Address | None],
        budget: ConnectionBudget,
        tasks_here: TasksHere | None = None,
        open_relay: OpenRelay | None = None,
    ) -> None:
        """`local_endpoint`: where a task's port answers, by its protocol. `open_relay`: to other nodes, for those who
        don't reach them."""
        self._open_relay = open_relay
        self._local_endpoint, self._tasks_here = local_endpoint, tasks_here or TasksHere()
        self._account = budget.relays
        self._near_side = NearSide(self._tasks_here, budget.datagrams, lambda: len(self._datagrams), self._drop_answer)
        self._datagrams: WeakSet[NearTask] = WeakSet()
        self._datagrams_passed_on: WeakSet[Pipe] = WeakSet()
        self._limits = TimeLimits()
        self._pipes: dict[Pipe, Grant] = {}
        self._closed = False
        self.accepted = 0
        self.refused = 0
        self.answers_dropped = 0
        """Datagrams of tasks for which their relays had no room."""
        self.admits: Callable[[RelayHeader, str], bool] = lambda _asked, _client: True
        self.guarded: Callable[[], tuple[GuardedTasks, ...]] = tuple

    @property
    def active(self) -> int:
        return len(self._pipes)

    def pipes(self) -> list[Pipe]:
        """Those to local tasks."""
        return list(self._pipes)

    async def __call__(self, sender: NodeId, header: bytes) -> asyncio.Protocol:
        try:
            protocol = await self._connect(sender, header)
        except (RelayRefused, RunsNoCaller):
            self.refused += 1
            raise
        self.accepted += 1
        return protocol

    def end_datagrams(self) -> None:
        """Their clients go on by another process, which knows where tasks are from now on."""
        for near in list(self._datagrams):
            near.close()
        for far in list(self._datagrams_passed_on):
            far.reset()

    async def close(self) -> None:
        """Ends all relays to local tasks."""
        self._closed = True
        self.end_datagrams()
        for pipe in self.pipes():
            pipe.reset()
        # The transports tell their ends in the next turn of the loop.
        await asyncio.sleep(0)

    async def _connect(self, sender: NodeId, header: bytes) -> asyncio.Protocol:
        if (onward := decode_onward(header)) is not None:
            return await self._pass_on(sender, *onward)
        asked = self._checked(sender, header)
        task, target_port, protocol, client = asked[:4]
        address = self._local_endpoint(task, target_port, protocol)
        if address is None:
            raise RelayRefused(task, f"does not serve port {target_port} on this node")
        if self._closed:
            raise RelayRefused(task, "this process is stopping")
        if protocol == UDP:
            find = partial(self._local_endpoint, task, target_port, protocol)
            admits = partial(self.admits, asked)
            near = NearTask(self._near_side, find, admits, asked.idle_s)
            self._datagrams.add(near)
            return near
        if not self.admits(asked, client):
            raise RelayRefused(task, NOT_ALLOWED)
        local = self._paid_pipe(task)
        try:
            await self._limits.within(CONNECT_TIMEOUT_S, self._tasks_here.connect(address, local, client))
        except BaseException as error:
            self._lost(local)
            if isinstance(error, OSError):
                reason = NOBODY_LISTENS if isinstance(error, ConnectionRefusedError) else error.strerror or "no answer"
                raise RelayRefused(task, f"{address}: {reason}") from error
            raise
        return Pipe(lambda _: None, waits_for=local, buffer_bytes=local.buffer_bytes)

    def _checked(self, sender: NodeId, header: bytes) -> RelayHeader:
        asked = decode_header(header)
        for each in self.guarded():
            if sender not in each.nodes and asked.target_port not in each.open_ports and asked.task in each.tasks:
                raise RunsNoCaller(asked.task, sender)
        return asked

    def _drop_answer(self) -> None:
        self.answers_dropped += 1

    def _paid_pipe(self, task: str) -> Pipe:
        """Raises `RelayRefused`."""
        grant = self._account.take(1, asyncio.get_running_loop().time())
        if grant is None:
            raise RelayRefused(task, "this node has no descriptor left for another relay")
        pipe = Pipe(self._lost, buffer_bytes=buffer_bytes(len(self._pipes)))
        self._pipes[pipe] = grant
        return pipe

    async def _pass_on(self, sender: NodeId, node: NodeId, header: bytes) -> asyncio.Protocol:
        """To where its sender does not get. Nobody passes it on from there."""
        if self._open_relay is None or self._closed or decode_onward(header) is not None:
            raise NotPassedOn(node, "this is not the place")
        try:
            protocol, far = self._checked(sender, header).protocol, self._paid_pipe("?")
        except RelayRefused as error:
            raise NotPassedOn(node, error.reason) from None
        if protocol == UDP:
            self._datagrams_passed_on.add(far)
        try:
            await self._open_relay(node, header, lambda: far, CONNECT_TIMEOUT_S)
        except BaseException:
            self._lost(far)
            raise
        return Pipe(lambda _: None, waits_for=far, buffer_bytes=far.buffer_bytes)

    def _lost(self, local: Pipe) -> None:
        grant = self._pipes.pop(local, None)
        if grant is not None:
            grant.let_go()
