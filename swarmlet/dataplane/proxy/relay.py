"""The receiving end of a relay, which connects another node's proxy to a task on this node.

The header names the task and target port, which must be serving here according to this node's routing table. The local
connection is made before the relay is accepted, so a refusal lets the proxy try another endpoint. Local connections are
charged to the relay descriptor budget. The calling service (`relay_guard`) and the requesting node (`relay_sources`)
are checked again here.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, cast
from weakref import WeakSet

import msgpack

from swarmlet._util.connection_budget import ConnectionBudget, DescriptorReservation
from swarmlet.cluster.transport.time_limits import CoarseTimeouts
from swarmlet.dataplane.protocol.table import TCP, UDP, trim_default_fields
from swarmlet.dataplane.proxy.local_connector import LocalTaskConnector, probe_port
from swarmlet.dataplane.proxy.pipe import Pipe
from swarmlet.dataplane.proxy.udp.relay import UdpRelayResources, UdpRelayServer
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId, TaskId, is_ip_address

CONNECT_TIMEOUT_S = 2.5
"""Shorter than the requesting node's timeout."""

PROBE = "probe"
"""The protocol of a relay that carries nothing. It is accepted if the task listens on the TCP port."""

NOT_ALLOWED = "the service's network policy denies this client"

OpenRelay = Callable[[NodeId, bytes, Callable[[], asyncio.Protocol], float], Awaitable[asyncio.Transport]]
"""(node, header, protocol factory, timeout in seconds): `PeerNetwork.open_relay`."""


class RelayRefused(SwarmletError):
    """This node refused a relay, so the requesting proxy should try another endpoint."""

    def __init__(self, task: str, reason: str) -> None:
        super().__init__(f"task {task}: {reason}")
        self.task = task
        self.reason = reason


class TaskNotListening(RelayRefused):
    """The task refused the connection, which the client should see as such."""


class RelayNotForwarded(SwarmletError):
    """This node cannot forward a relay to the destination node, but another intermediate node might."""

    def __init__(self, node: NodeId, reason: str) -> None:
        super().__init__(f"can't forward to node {node}: {reason}")


class RelaySourceDenied(SwarmletError):
    """The requesting node runs none of the service's allowed callers.

    Not a `RelayRefused`, because a relay on a detour may still succeed through another node.
    """

    def __init__(self, task: TaskId, node: NodeId) -> None:
        super().__init__(f"task {task}: node {node} runs none of the clients in its service's allow_from")


class RelayRestriction(NamedTuple):
    """The tasks of one service that accept relays only from certain nodes."""

    tasks: tuple[TaskId, ...]
    open_ports: tuple[int, ...]
    nodes: tuple[NodeId, ...]
    """The nodes allowed to open relays to ports other than `open_ports`."""


class RelayHeader(NamedTuple):
    """The header that opens a relay, naming its destination and client."""

    task: TaskId
    target_port: int
    protocol: str = TCP
    client: str = ""
    """The client's IP address, or empty if the task should see this node's address."""
    caller: str = ""
    """The calling service, for connections to a service name or task IP."""
    idle_s: float = 0.0
    """Idle timeout of UDP flows, if the service sets one."""


def encode_header(request: RelayHeader) -> bytes:
    """Serialize a relay header."""
    return msgpack.packb(trim_default_fields(request))


def decode_header(header: bytes) -> RelayHeader:
    """Parse a relay header. Raises `RelayRefused` if it is malformed."""
    try:
        fields = msgpack.unpackb(header, use_list=False)
    except (ValueError, msgpack.UnpackException) as error:
        raise RelayRefused("?", "the relay's header is not msgpack") from error
    # Trailing default values are omitted on the wire, so a valid header has one of these shapes.
    match fields:
        case (str(task), int(target_port)):
            return RelayHeader(TaskId(task), target_port)
        case (str(task), int(target_port), "udp"):
            return RelayHeader(TaskId(task), target_port, UDP)
        case (str(task), int(target_port), "tcp" | "probe" as kind, str(client)) if is_ip_address(client):
            return RelayHeader(TaskId(task), target_port, kind, client)
        case (str(task), int(target_port), "tcp" | "probe" as kind, str(client), str(caller)) if is_ip_address(client):
            return RelayHeader(TaskId(task), target_port, kind, client, caller)
        case (str(), int(), "udp", "", str()) | (str(), int(), "udp", "", str(), float()):
            return RelayHeader(*fields)
    raise RelayRefused("?", "the relay's header is not a task and a port")


def encode_forwarded_header(node: NodeId, header: bytes) -> bytes:
    """Wrap a relay header so that an intermediate node forwards it to `node`."""
    return msgpack.packb((node, header))


def decode_forwarded_header(header: bytes) -> tuple[NodeId, bytes] | None:
    """Unwrap a forwarded header into (destination node, header), or return None if it is not one."""
    try:
        fields = msgpack.unpackb(header, use_list=False)
    except (ValueError, msgpack.UnpackException):
        return None
    match fields:
        case (str(node), bytes(inner)):
            return NodeId(node), inner
    return None


class _EmptyRelay(asyncio.Protocol):
    """The end of a probe's relay. It finishes cleanly, so that the peer connection is reused."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).write_eof()


class RelayServer:
    """The handler for incoming relays. Register it with `network.on_relay(server)`."""

    def __init__(
        self,
        local_endpoint: Callable[[TaskId, int, str], Address | None],
        budget: ConnectionBudget,
        local_connector: LocalTaskConnector,
        open_relay: OpenRelay,
        *,
        admits: Callable[[RelayHeader, str], bool],
        list_restrictions: Callable[[], tuple[RelayRestriction, ...]],
        stack_of_task: Callable[[TaskId], str],
    ) -> None:
        """Create the handler.

        Args:
            local_endpoint: Resolves a task, port and protocol to a local address.
            budget: Limits the descriptors and memory of relays.
            local_connector: Connects to the tasks on this node.
            open_relay: Forwards relays for peers that cannot reach their destination.
            admits: Returns whether the network policy allows a relay from a client IP.
            list_restrictions: Returns the restrictions on which nodes may open relays to which tasks.
            stack_of_task: Returns the stack whose share of the budget a task's relays use.
        """
        self._open_relay = open_relay
        self._local_endpoint = local_endpoint
        self._local_connector = local_connector
        self._admits = admits
        self._list_restrictions = list_restrictions
        self._stack_of_task = stack_of_task
        self._descriptor_quota = budget.relays
        self._memory = budget.memory
        self._udp_resources = UdpRelayResources(self._local_connector, budget.datagrams, self._count_dropped_reply)
        self._udp_relays: WeakSet[UdpRelayServer] = WeakSet()
        self._forwarded_udp_relays: WeakSet[Pipe] = WeakSet()
        self._timeouts = CoarseTimeouts()
        self._pipes: dict[Pipe, DescriptorReservation] = {}
        self._closed = False
        self.accepted = 0
        self.refused = 0
        self.replies_dropped = 0
        """Reply datagrams dropped because their relay's buffer was full."""

    @property
    def connection_count(self) -> int:
        """The number of open relayed connections."""
        return len(self._pipes)

    def pipes(self) -> list[Pipe]:
        """Return the relayed connections to local tasks."""
        return list(self._pipes)

    async def __call__(self, sender: NodeId, header: bytes) -> asyncio.Protocol:
        """Connect an incoming relay to its destination, and return the protocol for the relay's end."""
        try:
            protocol = await self._connect(sender, header)
        except (RelayRefused, RelaySourceDenied):
            self.refused += 1
            raise
        self.accepted += 1
        return protocol

    def close_udp_relays(self) -> None:
        """Close all UDP relays, so that their clients move to the process with the current routing table."""
        for udp_relay in list(self._udp_relays):
            udp_relay.close()
        for forwarded_relay in list(self._forwarded_udp_relays):
            forwarded_relay.reset()

    async def close(self) -> None:
        """Close all relays to local tasks."""
        self._closed = True
        self.close_udp_relays()
        for pipe in self.pipes():
            pipe.reset()
        # The transports call `connection_lost` in the next loop iteration.
        await asyncio.sleep(0)

    async def _connect(self, sender: NodeId, header: bytes) -> asyncio.Protocol:
        """Authorize a relay, connect it to a local task or the next node, and return the protocol for its end."""
        if (onward := decode_forwarded_header(header)) is not None:
            return await self._forward_relay(sender, *onward)
        request = self._decode_and_authorize(sender, header)
        task, target_port, protocol, client = request[:4]
        address = self._local_endpoint(task, target_port, TCP if protocol == PROBE else protocol)
        if address is None:
            raise RelayRefused(task, f"does not serve port {target_port} on this node")
        if self._closed:
            raise RelayRefused(task, "this process is stopping")

        if protocol == UDP:
            find_address = partial(self._local_endpoint, task, target_port, protocol)
            admits = partial(self._admits, request)
            udp_relay = UdpRelayServer(
                self._udp_resources, find_address, admits, request.idle_s, self._stack_of_task(task)
            )
            self._udp_relays.add(udp_relay)
            return udp_relay

        if not self._admits(request, client):
            raise RelayRefused(task, NOT_ALLOWED)

        # The task is connected before the relay is accepted, so that a refusal lets the proxy try another endpoint.
        task_pipe = self._reserve_pipe(task)
        try:
            if protocol == PROBE:
                await self._timeouts.wait_for(CONNECT_TIMEOUT_S, probe_port(address))
                self._release_pipe(task_pipe)
                return _EmptyRelay()
            await self._timeouts.wait_for(CONNECT_TIMEOUT_S, self._local_connector.connect(address, task_pipe, client))
        except BaseException as error:
            self._release_pipe(task_pipe)
            if isinstance(error, ConnectionRefusedError):
                raise TaskNotListening(task, f"{address}: the task does not listen there") from error
            if isinstance(error, OSError):
                raise RelayRefused(task, f"{address}: {error.strerror or 'no response'}") from error
            raise
        # Return the pipe for the sending node's side, which is joined to `task_pipe` once the relay is accepted.
        # Its callback for a lost connection does nothing, because only `task_pipe` holds a descriptor reservation.
        return Pipe(lambda _: None, self._memory, waits_for=task_pipe)

    def _decode_and_authorize(self, sender: NodeId, header: bytes) -> RelayHeader:
        """Parse a relay header. Raises `RelaySourceDenied` if the sending node may not reach that task's port."""
        request = decode_header(header)
        for restriction in self._list_restrictions():
            if (
                sender not in restriction.nodes
                and request.target_port not in restriction.open_ports
                and request.task in restriction.tasks
            ):
                raise RelaySourceDenied(request.task, sender)
        return request

    def _count_dropped_reply(self) -> None:
        self.replies_dropped += 1

    def _reserve_pipe(self, task: TaskId) -> Pipe:
        """Create a pipe with a descriptor reservation. Raises `RelayRefused`."""
        reservation = self._descriptor_quota.reserve(1, asyncio.get_running_loop().time(), self._stack_of_task(task))
        if reservation is None:
            raise RelayRefused(task, "this node has no file descriptor left for another relay")
        pipe = Pipe(self._release_pipe, self._memory)
        self._pipes[pipe] = reservation
        return pipe

    async def _forward_relay(self, sender: NodeId, node: NodeId, header: bytes) -> asyncio.Protocol:
        """Forward a relay to a node that its sender cannot reach. Only one intermediate hop is allowed."""
        if self._closed or decode_forwarded_header(header) is not None:
            raise RelayNotForwarded(node, "this node can't forward the relay")
        try:
            request = self._decode_and_authorize(sender, header)
            onward_pipe = self._reserve_pipe(request.task)
        except RelayRefused as error:
            raise RelayNotForwarded(node, error.reason) from None
        if request.protocol == UDP:
            self._forwarded_udp_relays.add(onward_pipe)
        try:
            await self._open_relay(node, header, lambda: onward_pipe, CONNECT_TIMEOUT_S)
        except BaseException:
            self._release_pipe(onward_pipe)
            raise
        # Return the pipe for the sending node's side, which is joined to `onward_pipe` once the relay is accepted.
        # Its callback for a lost connection does nothing, because only `onward_pipe` holds a descriptor reservation.
        return Pipe(lambda _: None, self._memory, waits_for=onward_pipe)

    def _release_pipe(self, pipe: Pipe) -> None:
        """Forget a pipe that has closed or failed to connect, and release its file descriptor reservation."""
        reservation = self._pipes.pop(pipe, None)
        if reservation is not None:
            reservation.release()
