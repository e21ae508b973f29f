"""Forwarding of client datagrams to tasks, and of their replies back.

- A client stays with its task until that task leaves the routing table. It also moves if its last datagram got no reply
  and the task's node is unreachable.
- If a task is not listening, the last unanswered datagram is resent to another task immediately. A task that was just
  scaled up from zero may start listening a moment later.
- When the descriptor budget is exhausted, a new client evicts the least recently used one. Clients beyond their
  service's limit get no reply.
- Each client has an account in the memory budget, because its unanswered datagram can have 64 kB.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

from swarmlet._util.connection_budget import DescriptorQuota, DescriptorReservation
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.protocol.callers import unmap_ipv4
from swarmlet.dataplane.protocol.port_stats import EndpointStats
from swarmlet.dataplane.protocol.table import Route, RoutedEndpoint
from swarmlet.dataplane.proxy.balancer import Balancer, EndpointLoad
from swarmlet.dataplane.proxy.relay import RelayHeader
from swarmlet.dataplane.proxy.task_connector import TaskConnector
from swarmlet.dataplane.proxy.tcp_listener import ProxyCounters
from swarmlet.dataplane.proxy.udp.flows import UdpFlowTable
from swarmlet.dataplane.proxy.udp.relay import TICK_S, UdpRelayClient
from swarmlet.dataplane.proxy.udp.sockets import DatagramOrigin, UdpTaskSocket
from swarmlet.model.ids import NodeId, stack_of

RELAY_OPEN_TIMEOUT_S = 3.0
RETRY_DELAY_S = 0.2
"""Retry delay, the same as for TCP connections."""
FLOW_BYTES = 3 << 10
"""The estimated memory of the Python objects of one flow."""
WAITING_MAX = 1_000
WAKE_TIMEOUT_S = 60.0
SendReply = Callable[[bytes, DatagramOrigin], None]
"""Sends a reply datagram to a client. Raises `OSError`."""


class UdpFlow(Protocol):
    """One client's UDP flow to a local or remote task."""

    def send(self, data: bytes) -> None:
        """Send a datagram to the task."""

    def close(self) -> None:
        """Close the flow."""


class DatagramClient:
    """The state of one UDP client: its endpoint and its last unanswered datagram."""

    __slots__ = (
        "_remove",
        "account",
        "flow",
        "is_retry_scheduled",
        "load",
        "origin",
        "reservation",
        "tried",
        "unanswered",
    )

    def __init__(
        self,
        origin: DatagramOrigin,
        reservation: DescriptorReservation,
        memory: MemoryBudget,
        remove: Callable[[DatagramOrigin], None],
    ) -> None:
        """Create a client. `remove` removes it from its forwarder."""
        self.origin = origin
        self.reservation = reservation
        # The allowance leaves room for the `unanswered` datagram besides the flow itself.
        self.account = memory.open_account(self, allowance_bytes=2 * FLOW_BYTES)
        self._remove = remove
        self.load: EndpointLoad | None = None
        # Set later: it is the state of this client, and changes with each endpoint that is tried.
        self.flow: UdpFlow | None = None
        self.tried: set[EndpointLoad] = set()
        """The endpoints to which the current datagram has already been offered."""
        self.unanswered: bytes | None = None
        """The last datagram, kept for a retry until the task replies."""
        self.is_retry_scheduled = False
        """True while a retry is scheduled."""

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the flow holds."""
        return FLOW_BYTES + len(self.unanswered or b"")

    def measure_stall_s(self) -> float:
        """Return 0, because a flow without replies may be a healthy one-way stream."""
        return 0.0

    def shed(self) -> None:
        """End the flow. The client's next datagram starts a new one."""
        self._remove(self.origin)


class UdpForwarder:
    """Load-balances the datagrams passed to `forward_datagram` across the tasks of one route."""

    def __init__(
        self,
        route: Route,
        rotation_offset: int,
        send_reply: SendReply,
        tasks: TaskConnector,
        scope: TaskScope,
        descriptor_quota: DescriptorQuota,
        memory: MemoryBudget,
        counters: ProxyCounters,
    ) -> None:
        """Create a forwarder whose clients are charged to the descriptor budget `descriptor_quota`."""
        self._send_reply = send_reply
        self._tasks = tasks
        self._scope = scope
        self._descriptor_quota = descriptor_quota
        self._counters = counters
        self._memory = memory
        self._balancer = Balancer(rotation_offset)
        self._clients: UdpFlowTable[DatagramOrigin, DatagramClient] = UdpFlowTable()
        self._waiting: dict[DatagramClient, float] = {}
        """Clients waiting for a service to scale up from zero, with their deadlines."""
        self._relays: dict[tuple[NodeId, RelayHeader], UdpRelayClient] = {}
        self._loop = asyncio.get_running_loop()
        self.update(route)
        self._timer = self._loop.call_later(TICK_S, self._tick)

    @property
    def client_count(self) -> int:
        """The number of current clients."""
        return len(self._clients)

    def update(self, route: Route) -> None:
        """Apply a new route and retry the clients that are waiting for a task."""
        self.route = route
        self._clients.idle_s = route.choice.udp_idle_s
        self._balancer.update(route.endpoints, route.choice)
        waiting, self._waiting = self._waiting, {}
        for client in waiting:
            self._send(client)

    def endpoint_stats(self) -> tuple[EndpointStats, ...]:
        """Return statistics for each endpoint."""
        return self._balancer.endpoint_stats(self._loop.time())

    def stop_accepting(self) -> None:
        """Do nothing, because the forwarder has no listening socket."""

    def abort(self) -> None:
        """Close all flows and relays."""
        self._timer.cancel()
        while (client := self._clients.pop_least_recently_used()) is not None:
            self._remove_client(client)
        for relay in self._relays.values():
            relay.close()
        self._relays.clear()

    # From clients

    def forward_datagram(self, data: bytes, origin: DatagramOrigin) -> None:
        """Forward a client's datagram to its task, selecting one if needed."""
        if self.route.scales_to_zero:
            self._tasks.on_use(self.route.service)
        now = self._loop.time()
        client = self._clients.touch(origin, now) or self._add_client(origin, now)
        if client is None:
            self._counters.datagrams_dropped += 1
            return
        has_task_replied = client.unanswered is None  # to the client's previous datagram
        if client.load is not None and not self._should_keep_endpoint(client.load, has_task_replied):
            self._detach_endpoint(client)
        # `_send` takes the datagram from `unanswered`, where it stays for retries until the task replies.
        client.unanswered = data
        client.tried.clear()
        self._send(client)
        client.account.charge(FLOW_BYTES + len(data))

    def _should_keep_endpoint(self, load: EndpointLoad, has_task_replied: bool) -> bool:
        """Return whether a client should stay with its endpoint.

        A node whose agent is unreachable may still run its tasks. Its clients therefore move only if their last
        datagram got no reply, and only if a ready endpoint exists on a reachable node.
        """
        may_be_down = load.endpoint.is_unready or (load.endpoint.is_unconfirmed and not has_task_replied)
        if load not in self._balancer:
            return False  # the endpoint has left the route
        has_better_endpoint = may_be_down and self._balancer.has_ready_endpoint
        return not has_better_endpoint

    def _add_client(self, origin: DatagramOrigin, now: float) -> DatagramClient | None:
        """Create the state for a new client, or return None at the service's limit or without a free descriptor."""
        is_full = 0 < self.route.choice.connections_max <= len(self._clients)  # a limit of 0 means none
        reservation = None
        if not is_full:
            stack = stack_of(self.route.service)
            reservation = self._clients.reserve_descriptor(self._descriptor_quota, now, stack, self._remove_client)
        if reservation is None:
            self._counters.over_limit += 1
            return None
        client = DatagramClient(origin, reservation, self._memory, self._end_flow)
        self._clients.add(origin, client, now)
        self._counters.datagram_clients += 1
        return client

    # To tasks

    def _send(self, client: DatagramClient) -> None:
        """Send the client's last unanswered datagram. Without a task, drop it or wait for a scale-up from zero."""
        if client.unanswered is None:
            return
        if client.flow is None:
            self._connect_to_endpoint(client)

        if client.flow is not None:
            client.flow.send(client.unanswered)
        elif self.route.scales_to_zero and len(self._waiting) < WAITING_MAX:
            self._waiting.setdefault(client, self._loop.time() + WAKE_TIMEOUT_S)
        else:
            self._counters.datagrams_dropped += 1

    def _connect_to_endpoint(self, client: DatagramClient) -> None:
        """Open a flow from the client to an endpoint that it has not tried yet, if there is one."""
        now = self._loop.time()
        host = unmap_ipv4(client.origin.client[0])
        while client.flow is None and (load := self._balancer.select_endpoint(now, client.tried, host)) is not None:
            client.tried.add(load)
            with suppress(OSError):  # try the next endpoint
                on_answer = partial(self._on_reply, client)
                on_refused = partial(self._on_refused, client, load)
                client.flow = self._open_flow(load.endpoint, host, on_answer, on_refused)
                client.load = load
                load.active += 1
                load.connected += 1

    def _on_refused(self, client: DatagramClient, load: EndpointLoad) -> None:
        """Penalize an endpoint that is not listening, and schedule a retry."""
        if client.load is not load:
            return  # the client has moved to another endpoint meanwhile
        self._balancer.penalize(load, self._loop.time())
        self._detach_endpoint(client)
        # Another task is tried at once. A task that was just scaled up from zero gets time to start listening.
        if not self.route.scales_to_zero:
            self._loop.call_soon(self._send, client)
        elif not client.is_retry_scheduled:  # one retry covers everything sent in the meantime
            client.is_retry_scheduled = True
            self._loop.call_later(RETRY_DELAY_S, self._send_again, client)

    def _send_again(self, client: DatagramClient) -> None:
        """Retry the last datagram, unless a newer one has already found a task."""
        client.is_retry_scheduled = False
        if client.flow is None:
            client.tried.clear()
            self._send(client)

    def _open_flow(
        self,
        endpoint: RoutedEndpoint,
        client: str,
        on_answer: Callable[[bytes], None],
        on_refused: Callable[[], None],
    ) -> UdpFlow:
        """Open a flow to a local or remote endpoint. Raises `OSError`."""
        if endpoint.local_address is not None:
            return UdpTaskSocket(
                self._tasks.here.open_udp_socket(endpoint.local_address, client), on_answer, on_refused
            )
        # All flows to the same remote task with the same relay header share one relay.
        key = endpoint.node, self._tasks.udp_relay_header(endpoint, client, self._clients.idle_s)
        relay = self._relays.get(key)
        if relay is None or relay.is_closed:
            open_relay = partial(self._tasks.open_udp_relay, *key, timeout_s=RELAY_OPEN_TIMEOUT_S)
            relay = UdpRelayClient(open_relay, self._scope, self._counters.drop_datagram)
            self._relays[key] = relay
        return relay.open_flow(client, on_answer, on_refused)

    def _on_reply(self, client: DatagramClient, data: bytes) -> None:
        """Send a task's reply to its client, and keep the flow from expiring."""
        client.unanswered = None
        if client.load is not None:
            client.load.consecutive_failures = 0
        self._clients.touch(client.origin, self._loop.time())
        try:
            self._send_reply(data, client.origin)
        except OSError:
            self._counters.datagrams_dropped += 1  # the send buffer is full, or the client is unreachable

    # Cleanup

    def _detach_endpoint(self, client: DatagramClient) -> None:
        """Detach a client from its task, so that it can select another."""
        load, client.load = client.load, None
        flow, client.flow = client.flow, None
        if load is not None:
            load.active -= 1
        if flow is not None:
            flow.close()

    def _end_flow(self, origin: DatagramOrigin) -> None:
        client = self._clients.end(origin)
        if client is not None:
            self._remove_client(client)

    def _remove_client(self, client: DatagramClient) -> None:
        """Close the flow of a client that has left the flow table, and release its descriptor and memory."""
        self._waiting.pop(client, None)
        client.unanswered = None
        self._detach_endpoint(client)
        client.reservation.release()
        client.account.close()
        self._counters.datagram_clients -= 1

    def _tick(self) -> None:
        """Expire waiting clients, idle flows and unused relays, and schedule the next run."""
        now = self._loop.time()
        self._waiting = {client: deadline for client, deadline in self._waiting.items() if now < deadline}
        for client in self._waiting:
            self._clients.touch(client.origin, now)  # a waiting client must not expire as idle
        for client in self._clients.pop_expired(self._loop.time()):
            self._remove_client(client)
        for key, relay in list(self._relays.items()):
            if relay.is_idle or relay.is_closed:
                del self._relays[key]
                relay.close()
        self._timer = self._loop.call_later(TICK_S, self._tick)
