"""The way to a task, wherever it is: on this node straight to it, else by a relay of its own node."""

import asyncio
import errno
from collections.abc import Awaitable, Callable

from swarmlet.model.ids import ServiceId
from swarmlet.traffic.relay import BAD_HEADER, NOBODY_LISTENS, OpenRelay, RelayHeader, encode_header
from swarmlet.traffic.table import UDP, RoutedEndpoint
from swarmlet.traffic.tasks_here import TasksHere
from swarmlet.transport import RemoteError
from swarmlet.transport.time_limits import TimeLimits


class ToTasks:
    def __init__(self, open_relay: OpenRelay) -> None:
        self._open_relay = open_relay
        self._limits = TimeLimits()
        self.here = TasksHere()
        self.on_use: Callable[[ServiceId], None] = lambda _service: None
        """Told of each use of a service that sleeps otherwise."""
        self.tells_clients = False
        """Whether all nodes understand whose connection a relay is for."""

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
            asked = RelayHeader(endpoint.task, endpoint.target_port, client=client if self.tells_clients else "")
            try:
                await self._open_relay(endpoint.node, encode_header(asked), lambda: protocol, timeout_s)
            except RemoteError as refused:
                if NOBODY_LISTENS in refused.message:
                    raise ConnectionRefusedError(errno.ECONNREFUSED, refused.message) from refused
                if not asked.client or BAD_HEADER not in refused.message:
                    raise
                # Its traffic process is of the release before, which has yet to find a successor.
                header = encode_header(asked._replace(client=""))
                await self._open_relay(endpoint.node, header, lambda: protocol, timeout_s)

    def open_datagrams(
        self, endpoint: RoutedEndpoint, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> Awaitable[object]:
        """To a task elsewhere, for all clients."""
        header = encode_header(RelayHeader(endpoint.task, endpoint.target_port, UDP))
        return self._open_relay(endpoint.node, header, factory, timeout_s)
