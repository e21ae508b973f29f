"""Relays to another node's data plane, either direct or through an intermediate node."""

import asyncio
import time
from collections.abc import Callable, Collection
from random import Random

from swarmlet.cluster.transport import PeerUnavailable, RemoteError
from swarmlet.cluster.transport.sockets import lacks_resources
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address, NodeId
from swarmlet.network.proxy.detours import Detours
from swarmlet.network.proxy.relay import NotPassedOn, OpenRelay, RelayRefused, encode_onward

Factory = Callable[[], asyncio.Protocol]


class ToNodes:
    """Opens relays to other nodes, using a detour if the direct path is down."""

    def __init__(self, own: NodeId, living: Callable[[], Collection[NodeId]]) -> None:
        """Create the connector. `living` returns the nodes that have serving tasks."""
        self._detours, self._living = Detours(own, Random()), living  # nosec B311 # no secret
        self.addresses: dict[NodeId, Address] = {}
        """Each node's relay address. Removed nodes stay in it, at a few bytes each."""
        self.open_straight: OpenRelay
        """`PeerNetwork.open_relay` of the network that uses `addresses`."""

    async def open_relay(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """Open a relay to a node, through an intermediate node if necessary. Raises `SwarmletError`."""
        deadline = time.monotonic() + timeout_s
        if self._detours.is_needed(node, time.monotonic()) and node in (living := self._living()):
            for intermediate in self._detours.thirds(node, self.addresses, living, time.monotonic()):
                left_s = max(deadline - time.monotonic(), 0.0)
                try:
                    transport = await self._straight(intermediate, encode_onward(node, header), factory, left_s * 0.8)
                except RemoteError as refused:
                    if refused.code == RelayRefused.__name__:
                        raise  # the destination itself refused
                except SwarmletError:
                    continue  # the next intermediate node may reach it
                else:
                    self._detours.reached(node, intermediate)
                    return transport
        self._detours.try_again(node, time.monotonic())
        return await self._straight(node, header, factory, max(deadline - time.monotonic(), 0.0))

    async def pass_on(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """Open a direct relay on behalf of a peer that cannot reach the node. Raises `SwarmletError`."""
        if self._detours.is_needed(node, time.monotonic()):
            raise NotPassedOn(node, "it is not reached from here either")
        self._detours.try_again(node, time.monotonic())
        return await self._straight(node, header, factory, timeout_s)

    async def _straight(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        try:
            transport = await self.open_straight(node, header, factory, timeout_s)
        except RemoteError:
            self._detours.reached(node)
            raise
        except PeerUnavailable as error:  # not timeouts, which a hung task could cause
            if not lacks_resources(error):
                self._detours.failed(node, time.monotonic())
            raise
        self._detours.reached(node)
        return transport
