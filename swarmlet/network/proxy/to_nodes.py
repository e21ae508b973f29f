"""The way to another node's traffic process: straight, or by a third one where that is cut off."""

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
    def __init__(self, own: NodeId, living: Callable[[], Collection[NodeId]]) -> None:
        """`living`: nodes whose tasks serve."""
        self._detours, self._living = Detours(own, Random()), living  # nosec B311 # no secret
        self.addresses: dict[NodeId, Address] = {}
        """Where each node's traffic process accepts relays. Nodes that left stay in it: some bytes each."""
        self.open_straight: OpenRelay
        """`PeerNetwork.open_relay`, of the network that reads `addresses`."""

    async def open_relay(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """Raises `SwarmletError`."""
        until = time.monotonic() + timeout_s
        if self._detours.is_needed(node, time.monotonic()) and node in (living := self._living()):
            for third in self._detours.thirds(node, self.addresses, living, time.monotonic()):
                left_s = max(until - time.monotonic(), 0.0)
                try:
                    found = await self._straight(third, encode_onward(node, header), factory, left_s * 0.8)
                except RemoteError as refused:
                    if refused.code == RelayRefused.__name__:
                        raise  # the node itself has said so
                except SwarmletError:
                    continue  # the next one may reach it
                else:
                    self._detours.reached(node, third)
                    return found
        self._detours.try_again(node, time.monotonic())
        return await self._straight(node, header, factory, max(until - time.monotonic(), 0.0))

    async def pass_on(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        """For another node, which does not get there itself. Raises `SwarmletError`."""
        if self._detours.is_needed(node, time.monotonic()):
            raise NotPassedOn(node, "it is not reached from here either")
        self._detours.try_again(node, time.monotonic())
        return await self._straight(node, header, factory, timeout_s)

    async def _straight(self, node: NodeId, header: bytes, factory: Factory, timeout_s: float) -> asyncio.Transport:
        try:
            found = await self.open_straight(node, header, factory, timeout_s)
        except RemoteError:
            self._detours.reached(node)
            raise
        except PeerUnavailable as error:  # not a time-out: a task that hangs may be the reason
            if not lacks_resources(error):
                self._detours.failed(node, time.monotonic())
            raise
        self._detours.reached(node)
        return found
