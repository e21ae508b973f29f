"""The way to a task, wherever it is: on this node straight to it, else by a relay of its own node."""

import asyncio
import errno
from collections.abc import Callable

from swarmlet.cluster.transport import RemoteError
from swarmlet.cluster.transport.time_limits import TimeLimits
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.network.protocol.table import TCP, UDP, RoutedEndpoint
from swarmlet.network.proxy.call_notes import Reason
from swarmlet.network.proxy.relay import NOBODY_LISTENS, OpenRelay, RelayHeader, encode_header
from swarmlet.network.proxy.tasks_here import TasksHere


class ToTasks:
    def __init__(self, open_relay: OpenRelay) -> None:
        self._open_relay = open_relay
        self._limits = TimeLimits()
        self.here = TasksHere()
        self.on_use: Callable[[ServiceId], None] = lambda _service: None
        """Told of each use of a service that sleeps otherwise."""
        self.on_refused: Callable[[str, str, int, Reason, int], None] = lambda *_refusal: None
        """As `CallNotes.refused`."""
        self.caller_at: Callable[[str], str] = lambda _address: ""
        """The service whose task on this node has an address."""

    async def connect(
        self, endpoint: RoutedEndpoint, protocol: asyncio.Protocol, client: str, timeout_s: float
    ) -> None:
        """`client`: the address as which to connect; empty for this node itself.

        Raises `SwarmletError` and `OSError`: `ConnectionRefusedError` where the task does not listen there. After a
        time-out the protocol may have seen a connection come and go.
        """
        if endpoint.local_address is not None:
            await self._limits.within(timeout_s, self.here.connect(endpoint.local_address, protocol, client))
        else:
            asked = RelayHeader(endpoint.task, endpoint.target_port, TCP, client, self._caller(endpoint, client))
            try:
                await self._open_relay(endpoint.node, encode_header(asked), lambda: protocol, timeout_s)
            except RemoteError as refused:
                if NOBODY_LISTENS in refused.message:
                    raise ConnectionRefusedError(errno.ECONNREFUSED, refused.message) from refused
                raise

    def datagrams_header(self, endpoint: RoutedEndpoint, client: str, idle_s: float) -> RelayHeader:
        """Clients with equal headers share a relay."""
        caller = self._caller(endpoint, client)
        return RelayHeader(endpoint.task, endpoint.target_port, UDP, "", caller, idle_s)

    async def open_datagrams(
        self, node: NodeId, asked: RelayHeader, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> None:
        """Raises `SwarmletError` and `OSError`."""
        await self._open_relay(node, encode_header(asked), factory, timeout_s)

    def _caller(self, endpoint: RoutedEndpoint, client: str) -> str:
        """Nobody at published ports, whose endpoints have no own address: callers need no common network there."""
        return self.caller_at(client) if endpoint.own_address else ""
