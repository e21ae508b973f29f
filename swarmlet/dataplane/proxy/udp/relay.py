"""UDP to tasks on other nodes. All clients of a port share one relay, and each datagram carries a flow number.

A relay is an encrypted byte stream. Datagrams that do not fit in its buffer are dropped and counted. Every datagram to
the task starts with the client's IPv4 or pseudo address, because the task's node may evict a flow at any time.
"""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple, cast

from swarmlet._util.connection_budget import DescriptorQuota, DescriptorReservation
from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.protocol.callers import pseudo_ipv4
from swarmlet.dataplane.proxy.local_connector import LocalTaskConnector
from swarmlet.dataplane.proxy.udp.flows import UdpFlowTable
from swarmlet.dataplane.proxy.udp.sockets import UdpTaskSocket
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address

FRAME_HEADER = struct.Struct("!IH")
"""Frame header: flow number and datagram length."""
REFUSED = 0xFFFF
"""An impossible length that signals that the task is not listening."""
FLOW_NUMBER_LIMIT = 1 << 32
ADDRESS_BYTES = 4
# Datagrams queued while the relay opens. All clients arrive at once after a task stops or scales from zero.
WAITING_MAX = 2_000
WAITING_BYTES_MAX = 1 << 20
TICK_S = 5.0


class DatagramFraming(asyncio.Protocol):
    """Base class for a relay end that frames datagrams on a byte stream."""

    def __init__(self, on_dropped: Callable[[], None]) -> None:
        self._on_dropped = on_dropped
        self._transport: asyncio.Transport | None = None
        self._is_write_buffer_full = False
        self._incomplete_frame = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the relay's transport."""
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget the relay's transport."""
        self._transport = None

    def pause_writing(self) -> None:
        """Start dropping outgoing datagrams."""
        self._is_write_buffer_full = True

    def resume_writing(self) -> None:
        """Stop dropping outgoing datagrams."""
        self._is_write_buffer_full = False

    def data_received(self, data: bytes) -> None:
        """Split the stream into datagrams and pass each to `on_datagram`."""
        for flow_number, datagram in self._parse_frames(data):
            self.on_datagram(flow_number, datagram)

    def _parse_frames(self, data: bytes) -> Iterator[tuple[int, bytes | None]]:
        """Yield (flow number, datagram) for each complete frame, with None for a refusal. Buffers the remainder."""
        buffer = self._incomplete_frame + bytes(data)
        offset = 0
        while len(buffer) - offset >= FRAME_HEADER.size:
            flow_number, length = FRAME_HEADER.unpack_from(buffer, offset)
            end = offset + FRAME_HEADER.size + (0 if length == REFUSED else length)
            if len(buffer) < end:
                break
            yield flow_number, None if length == REFUSED else buffer[offset + FRAME_HEADER.size : end]
            offset = end
        self._incomplete_frame = buffer[offset:]

    def send_frame(self, flow_number: int, datagram: bytes | None) -> None:
        """Send a flow's datagram, or a refusal if `datagram` is None. Drops it if the relay is full."""
        if self._transport is not None and not self._is_write_buffer_full:
            head = FRAME_HEADER.pack(flow_number, REFUSED if datagram is None else len(datagram))
            self._transport.write(head + (datagram or b""))
        elif datagram is not None:
            self._on_dropped()

    def close(self) -> None:
        """Abort the relay."""
        if self._transport is not None:
            self._transport.abort()

    def on_datagram(self, flow_number: int, datagram: bytes | None) -> None:
        """Handle a flow's datagram, or a refusal if `datagram` is None."""
        raise NotImplementedError


OpenRelay = Callable[[Callable[[], asyncio.Protocol]], Awaitable[None]]


class UdpRelayClient(DatagramFraming):
    """The client end of a UDP relay to a remote task, shared by all flows of one published port."""

    def __init__(self, open_relay: OpenRelay, scope: TaskScope, on_dropped: Callable[[], None]) -> None:
        super().__init__(on_dropped)
        self._last_flow_number = 0
        self._waiting_bytes = 0
        self._flows: dict[int, RemoteUdpFlow] = {}
        self._waiting: list[tuple[int, bytes, bytes]] | None = []
        """The (flow number, client address, datagram) entries queued while the relay opens, or None once it is open."""
        self._opening = scope.spawn(self._open(open_relay))
        self.is_closed = False

    @property
    def is_idle(self) -> bool:
        """True if no flow uses the relay."""
        return not self._flows

    def open_flow(
        self, client: str, on_answer: Callable[[bytes], None], on_refused: Callable[[], None]
    ) -> "RemoteUdpFlow":
        """Open a flow for a client address."""
        self._last_flow_number = (self._last_flow_number + 1) % FLOW_NUMBER_LIMIT
        flow = RemoteUdpFlow(self, self._last_flow_number, client, on_answer, on_refused)
        self._flows[self._last_flow_number] = flow
        return flow

    def remove_flow(self, flow_number: int) -> None:
        """Remove a flow."""
        self._flows.pop(flow_number, None)

    def send(self, flow_number: int, address: bytes, datagram: bytes) -> None:
        """Send a datagram prefixed with the client's address, queuing it while the relay opens."""
        if self._waiting is None:  # the relay is open
            self.send_frame(flow_number, address + datagram)
        elif len(self._waiting) < WAITING_MAX and self._waiting_bytes < WAITING_BYTES_MAX:
            self._waiting.append((flow_number, address, datagram))
            self._waiting_bytes += len(datagram)
        else:
            self._on_dropped()

    def on_datagram(self, flow_number: int, datagram: bytes | None) -> None:
        """Deliver a reply or refusal to its flow."""
        if (flow := self._flows.get(flow_number)) is None:
            return
        if datagram is None:
            flow.on_refused()
        else:
            flow.on_answer(datagram)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all flows of the relay."""
        super().connection_lost(exc)
        self._fail_flows()

    def close(self) -> None:
        """Abort the relay, or cancel opening it."""
        self.is_closed = True
        self._opening.cancel()
        super().close()

    async def _open(self, open_relay: OpenRelay) -> None:
        """Open the relay and send the queued datagrams, or fail all flows if it cannot be opened."""
        try:
            await open_relay(lambda: self)
        except (OSError, SwarmletError):
            self._fail_flows()
            return
        waiting = self._waiting or []
        self._waiting = None
        for queued in waiting:
            self.send(*queued)  # with `_waiting` set to None, this writes instead of queuing

    def _fail_flows(self) -> None:
        """Report a refusal to every flow, so that each selects another task."""
        self.is_closed = True
        flows, self._flows = self._flows, {}
        for flow in flows.values():
            flow.on_refused()


class RemoteUdpFlow:
    """A UDP flow to a remote task, with the same interface as `UdpTaskSocket`."""

    def __init__(
        self,
        relay: UdpRelayClient,
        flow_number: int,
        client: str,
        on_answer: Callable[[bytes], None],
        on_refused: Callable[[], None],
    ) -> None:
        self._relay = relay
        self._flow_number = flow_number
        # Each relayed datagram carries a four-byte client address, so an IPv6 client is mapped to an IPv4 address.
        self._address = socket.inet_aton(pseudo_ipv4(client) if ":" in client else client)
        self.on_answer = on_answer
        self.on_refused = on_refused

    def send(self, data: bytes) -> None:
        """Send a datagram to the task."""
        self._relay.send(self._flow_number, self._address, data)

    def close(self) -> None:
        """Remove the flow from its relay."""
        self._relay.remove_flow(self._flow_number)


class LocalUdpFlow(NamedTuple):
    """A relayed UDP flow to a local task."""

    address: Address
    socket: UdpTaskSocket
    reservation: DescriptorReservation

    def close(self) -> None:
        """Close the flow's socket and release its descriptor."""
        self.socket.close()
        self.reservation.release()


class UdpRelayResources(NamedTuple):
    """Resources shared by all incoming UDP relays of this node."""

    tasks: LocalTaskConnector
    account: DescriptorQuota
    on_dropped: Callable[[], None]


class UdpRelayServer(DatagramFraming):
    """The server end of a UDP relay, which delivers the flows of one port on another node to a local task."""

    def __init__(
        self,
        resources: UdpRelayResources,
        find_address: Callable[[], Address | None],
        admits: Callable[[str], bool],
        idle_s: float,
        stack: str,
    ) -> None:
        """Create the relay end.

        `find_address` returns the task's current address, which changes when its container restarts. `admits` decides
        whether a client address may start a flow. The flows use the file descriptor share of `stack`.
        """
        super().__init__(resources.on_dropped)
        self._resources = resources
        self._find_address = find_address
        self._admits = admits
        self._stack = stack
        self._flows: UdpFlowTable[int, LocalUdpFlow] = UdpFlowTable(idle_s)
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the timer that expires idle flows."""
        super().connection_made(transport)
        self._tick()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop the timer and close all flows."""
        super().connection_lost(exc)
        if self._timer is not None:
            self._timer.cancel()
        while (flow := self._flows.pop_least_recently_used()) is not None:
            flow.close()

    def on_datagram(self, flow_number: int, datagram: bytes | None) -> None:
        """Deliver a datagram to the task, opening a flow if needed, or send back a refusal."""
        if datagram is None or len(datagram) < ADDRESS_BYTES:
            return  # malformed: the client's end never sends a refusal, and always prefixes an address

        now = asyncio.get_running_loop().time()
        address = self._find_address()
        flow = self._flows.touch(flow_number, now)
        # The task's address changes when its container restarts, and the flow must then be opened again.
        if flow is not None and flow.address != address:
            self._close_flow(flow_number)
            flow = None
        if flow is None and address is not None:
            client = socket.inet_ntoa(datagram[:ADDRESS_BYTES])
            flow = self._open_flow(flow_number, address, client, now) if self._admits(client) else None
        if flow is not None:
            flow.socket.send(datagram[ADDRESS_BYTES:])
        else:
            self.send_frame(flow_number, None)  # a refusal

    def _open_flow(self, flow_number: int, address: Address, client: str, now: float) -> LocalUdpFlow | None:
        """Open a flow, or return None if no descriptor is available."""
        reservation = self._flows.reserve_descriptor(self._resources.account, now, self._stack, LocalUdpFlow.close)
        if reservation is None:
            return None
        try:
            task_socket = UdpTaskSocket(
                self._resources.tasks.open_udp_socket(address, client),
                partial(self._on_reply, flow_number),
                partial(self._on_refused, flow_number),
            )
        except OSError:
            reservation.release()
            return None
        flow = LocalUdpFlow(address, task_socket, reservation)
        self._flows.add(flow_number, flow, now)
        return flow

    def _on_reply(self, flow_number: int, data: bytes) -> None:
        self._flows.touch(flow_number, asyncio.get_running_loop().time())
        self.send_frame(flow_number, data)

    def _on_refused(self, flow_number: int) -> None:
        """Close a flow and tell the client's node to select another task."""
        self._close_flow(flow_number)
        self.send_frame(flow_number, None)

    def _close_flow(self, flow_number: int) -> None:
        if (flow := self._flows.end(flow_number)) is not None:
            flow.close()

    def _tick(self) -> None:
        """Close the expired flows, and schedule the next run."""
        loop = asyncio.get_running_loop()
        for flow in self._flows.pop_expired(loop.time()):
            flow.close()
        self._timer = loop.call_later(TICK_S, self._tick)
