"""Connections to any task: direct on this node, or through a relay to the task's node."""

import asyncio
import errno
from collections.abc import Callable

from swarmlet.cluster.transport import RemoteError
from swarmlet.cluster.transport.time_limits import CoarseTimeouts
from swarmlet.dataplane.protocol.table import TCP, UDP, RoutedEndpoint
from swarmlet.dataplane.proxy.call_log import Reason
from swarmlet.dataplane.proxy.local_connector import LocalTaskConnector, probe_port
from swarmlet.dataplane.proxy.relay import PROBE, OpenRelay, RelayHeader, TaskNotListening, encode_header
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId, ServiceId

LISTENING_MAX = 4_096

RecordRefusal = Callable[[str, str, int, Reason, int], None]
"""(client IP, destination, port, reason, change of the count): `TaskNetworkLog.record_refusal`."""


class TaskConnector:
    """Connector to local and remote tasks."""

    def __init__(
        self,
        open_relay: OpenRelay,
        on_use: Callable[[ServiceId], None],
        on_refused: RecordRefusal,
        caller_at: Callable[[str], str],
    ) -> None:
        self._open_relay = open_relay
        self._timeouts = CoarseTimeouts()
        self._known_listening: set[RoutedEndpoint] = set()
        """The distant endpoints that have accepted a probe, and have neither changed nor failed a connection since."""
        self.here = LocalTaskConnector()
        """The connector to tasks on this node."""
        self.on_use = on_use
        self.on_refused = on_refused
        self.caller_at = caller_at

    async def connect(
        self, endpoint: RoutedEndpoint, protocol: asyncio.Protocol, client: str, timeout_s: float
    ) -> None:
        """Connect a protocol to an endpoint from the address `client`, or from the node if that is empty.

        Raises `SwarmletError` and `OSError`, specifically `ConnectionRefusedError` if the task is not listening. After
        a timeout, the protocol may have seen a connection open and close.
        """
        if endpoint.local_address is not None:
            await self._timeouts.wait_for(timeout_s, self.here.connect(endpoint.local_address, protocol, client))
            return
        try:
            await self._open_tcp_relay(endpoint, TCP, protocol, client, timeout_s)
        except (OSError, SwarmletError):
            self._known_listening.discard(endpoint)
            raise

    async def probe(self, endpoint: RoutedEndpoint, client: str, timeout_s: float) -> None:
        """Check that `connect` would succeed, without the task seeing a connection. Raises the same errors.

        A distant endpoint is not probed again until a connection to it fails, since each probe costs a round trip.
        """
        if endpoint in self._known_listening:
            return
        if endpoint.local_address is not None:
            await self._timeouts.wait_for(timeout_s, probe_port(endpoint.local_address))
            return
        await self._open_tcp_relay(endpoint, PROBE, asyncio.Protocol(), client, timeout_s)
        is_distant = endpoint.distance_ms > 0
        if is_distant:
            if len(self._known_listening) >= LISTENING_MAX:
                self._known_listening.clear()
            self._known_listening.add(endpoint)

    async def _open_tcp_relay(
        self, endpoint: RoutedEndpoint, kind: str, protocol: asyncio.Protocol, client: str, timeout_s: float
    ) -> None:
        """Open a relay to a remote task for a connection or a probe, and attach `protocol` to it."""
        request = RelayHeader(endpoint.task, endpoint.target_port, kind, client, self._caller(endpoint, client))
        try:
            await self._open_relay(endpoint.node, encode_header(request), lambda: protocol, timeout_s)
        except RemoteError as refused:
            if refused.code == TaskNotListening.__name__:
                raise ConnectionRefusedError(errno.ECONNREFUSED, refused.message) from refused
            raise

    def udp_relay_header(self, endpoint: RoutedEndpoint, client: str, idle_s: float) -> RelayHeader:
        """Build the relay header for a UDP flow. Flows with equal headers share a relay."""
        caller = self._caller(endpoint, client)
        no_client = ""  # so that the flows of different clients can share the relay
        return RelayHeader(endpoint.task, endpoint.target_port, UDP, no_client, caller, idle_s)

    async def open_udp_relay(
        self, node: NodeId, request: RelayHeader, factory: Callable[[], asyncio.Protocol], timeout_s: float
    ) -> None:
        """Open a UDP relay to a node. Raises `SwarmletError` and `OSError`."""
        await self._open_relay(node, encode_header(request), factory, timeout_s)

    def _caller(self, endpoint: RoutedEndpoint, client: str) -> str:
        """Return the calling service, or "" for published ports, where callers need no shared network."""
        # An endpoint has its task's IP (`own_address`) only in the route of a service IP.
        is_published_port = not endpoint.own_address
        return "" if is_published_port else self.caller_at(client)
