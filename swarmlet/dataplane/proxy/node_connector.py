"""Relays to another node's data plane, either direct or through an intermediate node."""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from random import Random

from swarmlet.cluster.transport import PeerUnavailable, RemoteError
from swarmlet.cluster.transport.sockets import is_resource_exhaustion
from swarmlet.dataplane.proxy.detours import RelayDetours
from swarmlet.dataplane.proxy.relay import (
    OpenRelay,
    RelayNotForwarded,
    RelayRefused,
    TaskNotListening,
    encode_forwarded_header,
)
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NO_ADDRESS, Address, NodeId

Factory = Callable[[], asyncio.Protocol]


class NodeConnector:
    """Opens relays to other nodes, using a detour if the direct path is down."""

    def __init__(
        self,
        own_node: NodeId,
        list_live_nodes: Callable[[], Collection[NodeId]],
        open_direct_relay: OpenRelay,
        has_path: Callable[[NodeId], bool],
        addresses: Mapping[NodeId, Address],
    ) -> None:
        """Create the connector.

        `list_live_nodes` returns the nodes that have serving tasks. `has_path` returns whether `open_direct_relay` can
        reach a node at all. `addresses` holds each node's relay address, and its owner keeps it current.
        """
        self._detours = RelayDetours(own_node, Random())  # nosec B311 # no secret
        self._list_live_nodes = list_live_nodes
        self._open_direct_relay = open_direct_relay
        self._has_path = has_path
        self._addresses = addresses

    async def open_relay(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """Open a relay to a node, through an intermediate node if necessary. Raises `SwarmletError`."""
        deadline = time.monotonic() + timeout_s
        # Failed direct connections justify a detour only if the node still has serving tasks.
        should_detour = not self._has_path(node) or (
            self._detours.needs_detour(node, time.monotonic()) and node in self._list_live_nodes()
        )
        if should_detour:
            dialable = (peer for peer, address in self._addresses.items() if address != NO_ADDRESS)
            for intermediate in self._detours.select_intermediates(
                node, dialable, self._list_live_nodes(), time.monotonic()
            ):
                # An attempt gets only 80% of the remaining time, which leaves some for the next attempt.
                remaining_s = max(deadline - time.monotonic(), 0.0)
                try:
                    transport = await self._open_direct(
                        intermediate, encode_forwarded_header(node, header), factory, remaining_s * 0.8
                    )
                except RemoteError as refused:
                    if refused.code in (RelayRefused.__name__, TaskNotListening.__name__):
                        raise  # the destination itself refused
                    continue  # only this intermediate node refused, so try the next
                except SwarmletError:
                    continue  # the next intermediate node may reach it
                else:
                    self._detours.record_success(node, intermediate)
                    return transport
        # No detour was needed, or none has worked.
        self._detours.record_direct_attempt(node, time.monotonic())
        return await self._open_direct(node, header, factory, max(deadline - time.monotonic(), 0.0))

    async def forward_relay(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """Open a direct relay on behalf of a peer that cannot reach the node. Raises `SwarmletError`."""
        if not self._has_path(node) or self._detours.needs_detour(node, time.monotonic()):
            raise RelayNotForwarded(node, "it is unreachable from this node too")
        self._detours.record_direct_attempt(node, time.monotonic())
        return await self._open_direct(node, header, factory, timeout_s)

    async def _open_direct(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """Open a relay without an intermediate node, and record whether the node was reachable."""
        try:
            transport = await self._open_direct_relay(node, header, factory, timeout_s)
        except RemoteError:
            self._detours.record_success(node)  # the node has responded, so the path to it works
            raise
        except PeerUnavailable as error:  # not timeouts, which a hung task could cause
            if not is_resource_exhaustion(error):
                self._detours.record_failure(node, time.monotonic())
            raise
        self._detours.record_success(node)
        return transport
