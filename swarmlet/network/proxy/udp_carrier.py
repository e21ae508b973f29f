"""Forwarding of client datagrams to tasks, and of their replies back.

- A client stays with its task until that task leaves the routing table. It also moves if its last datagram got no reply
  and the task's node is unreachable.
- If a task is not listening, the last unanswered datagram is resent to another task immediately. A task that was just
  scaled up from zero may start listening a moment later.
- When the descriptor budget is exhausted, a new client evicts the least recently used one. Clients beyond their
  service's limit get no reply.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

from swarmlet._util.connection_budget import Account, Grant
from swarmlet._util.task_scope import TaskScope
from swarmlet.model.ids import NodeId
from swarmlet.network.protocol.callers import plain
from swarmlet.network.protocol.shown import ShownEndpoint
from swarmlet.network.protocol.table import Route, RoutedEndpoint
from swarmlet.network.proxy.balancer import Balancer, EndpointLoad
from swarmlet.network.proxy.connecting import ProxyCounters
from swarmlet.network.proxy.relay import RelayHeader
from swarmlet.network.proxy.to_tasks import ToTasks
from swarmlet.network.proxy.udp.flows import Flows
from swarmlet.network.proxy.udp.relay import TICK_S, FarTask
from swarmlet.network.proxy.udp.sockets import Origin, TaskSocket

OPEN_WITHIN_S = 3.0
AGAIN_S = 0.2
"""Retry delay, the same as for TCP connections."""
WAITING_MAX, WAITS_S = 1_000, 60.0
Answer = Callable[[bytes, Origin], None]
"""Sends a reply datagram to a client. Raises `OSError`."""


class Talk(Protocol):
    """One client's UDP flow to a local or remote task."""

    def send(self, data: bytes) -> None:
        """Send a datagram to the task."""

    def close(self) -> None:
        """Close the flow."""


class DatagramClient:
    """The state of one UDP client: its endpoint and its last unanswered datagram."""

    __slots__ = ("grant", "is_tried_again", "load", "origin", "talk", "tried", "unanswered")

    def __init__(self, origin: Origin, grant: Grant) -> None:
        self.origin, self.grant = origin, grant
        self.load: EndpointLoad | None = None
        self.talk: Talk | None = None
        self.tried: set[EndpointLoad] = set()
        self.unanswered: bytes | None = None
        self.is_tried_again = False
        """True while a retry is scheduled."""


class DatagramCarrier:
    """Load-balances the datagrams passed to `take` across the tasks of one route."""

    def __init__(
        self,
        route: Route,
        first_turn: int,
        answer: Answer,
        tasks: ToTasks,
        scope: TaskScope,
        account: Account,
        counters: ProxyCounters,
    ) -> None:
        """Create a forwarder whose clients are charged to the descriptor budget `account`."""
        self._send_back, self._tasks, self._scope = answer, tasks, scope
        self._account, self._counters = account, counters
        self._balancer = Balancer(first_turn)
        self._clients: Flows[Origin, DatagramClient] = Flows()
        self._waiting: dict[DatagramClient, float] = {}
        """Clients waiting for a service to scale up from zero, with their deadlines."""
        self._far: dict[tuple[NodeId, RelayHeader], FarTask] = {}
        self._loop = asyncio.get_running_loop()
        self.update(route)
        self._timer = self._loop.call_later(TICK_S, self._tick)

    @property
    def active(self) -> int:
        """The number of current clients."""
        return len(self._clients)

    def update(self, route: Route) -> None:
        """Apply a new route and retry the clients that are waiting for a task."""
        self.route, self._clients.idle_s = route, route.choice.udp_idle_s
        self._balancer.update(route.endpoints, self._loop.time(), route.choice)
        waiting, self._waiting = self._waiting, {}
        for client in waiting:
            self._send(client)

    def show(self) -> tuple[ShownEndpoint, ...]:
        """Return statistics for each endpoint."""
        return self._balancer.show(self._loop.time())

    def stop_accepting(self) -> None:
        """Do nothing, because the forwarder has no listening socket."""

    def abort(self) -> None:
        """Close all flows and relays."""
        self._timer.cancel()
        while (client := self._clients.end_longest_silent()) is not None:
            self._end(client)
        for relay in self._far.values():
            relay.close()
        self._far.clear()

    # From clients

    def take(self, data: bytes, origin: Origin) -> None:
        """Forward a client's datagram to its task, selecting one if needed."""
        if self.route.sleeps:
            self._tasks.on_use(self.route.service)
        now = self._loop.time()
        client = self._clients.said(origin, now) or self._begin(origin, now)
        if client is None:
            self._counters.datagrams_dropped += 1
            return
        if client.load is not None and not self._is_good(client.load, client.unanswered is None):
            self._leave(client)
        client.unanswered = data
        client.tried.clear()
        self._send(client)

    def _is_good(self, load: EndpointLoad, has_answered: bool) -> bool:
        """Return whether a client should stay with its endpoint.

        An unreachable agent may not mean a failed node, so only clients without a reply move, and only to a confirmed
        endpoint.
        """
        is_doubtful = load.endpoint.is_unready or (load.endpoint.is_doubtful and not has_answered)
        return load in self._balancer and not (is_doubtful and self._balancer.has_certain)

    def _begin(self, origin: Origin, now: float) -> DatagramClient | None:
        is_full = 0 < self.route.choice.connections_max <= len(self._clients)
        grant = None if is_full else self._clients.room(self._account, now, self._counters.ports, self._end)
        if grant is None:
            self._counters.over_limit += 1
            return None
        client = DatagramClient(origin, grant)
        self._clients.begin(origin, client, now)
        self._counters.datagram_clients += 1
        return client

    # To tasks

    def _send(self, client: DatagramClient) -> None:
        """Send the client's last unanswered datagram."""
        if client.unanswered is None:
            return
        if client.talk is None:
            self._find_task(client)
        if client.talk is None and self.route.sleeps and len(self._waiting) < WAITING_MAX:
            self._waiting.setdefault(client, self._loop.time() + WAITS_S)
        elif client.talk is None:
            self._counters.datagrams_dropped += 1
        else:
            client.talk.send(client.unanswered)

    def _find_task(self, client: DatagramClient) -> None:
        now, host = self._loop.time(), plain(client.origin.client[0])
        while client.talk is None and (load := self._balancer.choose(now, client.tried, host)) is not None:
            client.tried.add(load)
            with suppress(OSError):  # try the next endpoint
                on_answer, on_refused = partial(self._answer, client), partial(self._refuse, client, load)
                client.talk = self._talk(load.endpoint, host, on_answer, on_refused)
                client.load = load
                load.active += 1
                load.connected += 1

    def _refuse(self, client: DatagramClient, load: EndpointLoad) -> None:
        """Penalize an endpoint that is not listening, and schedule a retry."""
        if client.load is not load:
            return
        self._balancer.penalize(load, self._loop.time())
        self._leave(client)
        if not self.route.sleeps:
            self._loop.call_soon(self._send, client)
        elif not client.is_tried_again:  # one retry covers everything sent in the meantime
            client.is_tried_again = True
            self._loop.call_later(AGAIN_S, self._send_again, client)

    def _send_again(self, client: DatagramClient) -> None:
        """Retry the last datagram, unless a newer one has already found a task."""
        client.is_tried_again = False
        if client.talk is None:
            client.tried.clear()
            self._send(client)

    def _talk(
        self,
        endpoint: RoutedEndpoint,
        client: str,
        on_answer: Callable[[bytes], None],
        on_refused: Callable[[], None],
    ) -> Talk:
        """Open a flow to a local or remote endpoint. Raises `OSError`."""
        if endpoint.local_address is not None:
            return TaskSocket(self._tasks.here.datagrams(endpoint.local_address, client), on_answer, on_refused)
        key = endpoint.node, self._tasks.datagrams_header(endpoint, client, self._clients.idle_s)
        relay = self._far.get(key)
        if relay is None or relay.is_over:
            open_relay = partial(self._tasks.open_datagrams, *key, timeout_s=OPEN_WITHIN_S)
            relay = self._far[key] = FarTask(open_relay, self._scope, self._counters.drop_datagram)
        return relay.talk(client, on_answer, on_refused)

    def _answer(self, client: DatagramClient, data: bytes) -> None:
        client.unanswered = None
        if client.load is not None:
            client.load.in_a_row = 0
        self._clients.said(client.origin, self._loop.time())
        try:
            self._send_back(data, client.origin)
        except OSError:
            self._counters.datagrams_dropped += 1  # the send buffer is full, or the client is unreachable

    # Cleanup

    def _leave(self, client: DatagramClient) -> None:
        """Detach a client from its task, so that it can select another."""
        load, client.load = client.load, None
        flow, client.talk = client.talk, None
        if load is not None:
            load.active -= 1
        if flow is not None:
            flow.close()

    def _end(self, client: DatagramClient) -> None:
        self._waiting.pop(client, None)
        client.unanswered = None
        self._leave(client)
        client.grant.let_go()
        self._counters.datagram_clients -= 1

    def _tick(self) -> None:
        now = self._loop.time()
        self._waiting = {client: until for client, until in self._waiting.items() if now < until}
        for client in self._waiting:
            self._clients.said(client.origin, now)
        for client in self._clients.end_silent(self._loop.time()):
            self._end(client)
        for key, relay in list(self._far.items()):
            if relay.is_idle or relay.is_over:
                del self._far[key]
                relay.close()
        self._timer = self._loop.call_later(TICK_S, self._tick)
