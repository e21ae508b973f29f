"""Opens the proxy's ports, so that one on all addresses can listen beside virtual addresses with the same number.

`"8080:8080"` needs both 0.0.0.0:8080 and 127.x.y.z:8080. Linux allows that where both sockets have SO_REUSEPORT at the
second bind, and then prefers the exact address. Sockets at virtual addresses keep the option. A published port has it
for that moment only, so that other programs still find the port taken.

A virtual address does not take a port that another program has had for long, until it has been free for a while: that
program may only be restarting, and could not bind it again.
"""

import socket
import time
from collections.abc import Callable
from weakref import WeakValueDictionary

from swarmlet.cluster.transport.errors import CannotListen
from swarmlet.cluster.transport.sockets import lacks_resources, open_listener
from swarmlet.model.ids import Address
from swarmlet.model.loopback import is_loopback_vip
from swarmlet.network.protocol.table import UDP, PublishedAddress
from swarmlet.network.proxy.udp.sockets import open_published

WILDCARDS = ("0.0.0.0", "::")
FOREIGN_AFTER_S, LEFT_FOR_S = 10.0, 300.0
"""A process before this one lets go sooner than the first."""


class PortOpener:
    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._taken: dict[tuple[int, str], tuple[float, float]] = {}
        """Ports and protocols that somebody else had: when first, and when last."""
        self._wildcards = WeakValueDictionary[PublishedAddress, socket.socket]()
        self._vips = WeakValueDictionary[PublishedAddress, socket.socket]()

    def open(
        self, published: PublishedAddress, at: Address, inherited: socket.socket | None = None, is_shared: bool = False
    ) -> socket.socket:
        """`inherited`, `is_shared`: from, and by, the process before this one. Raises `CannotListen`."""
        if is_loopback_vip(at.host):
            opened = self._vips[published] = inherited or self._open_if_given_up(published, at)
            return opened
        is_beside = at.host in WILDCARDS and bool(_with_port(self._vips, published))
        opened = inherited or _open(published, at, is_shared or is_beside)
        _share([opened], False)
        if at.host in WILDCARDS:
            self._wildcards[published] = opened
        return opened

    def _open_if_given_up(self, published: PublishedAddress, at: Address) -> socket.socket:
        port, now = (at.port, published.protocol), self._clock()
        first, last = self._taken.get(port, (now, now))
        try:
            opened = self._open_vip(published, at)
        except CannotListen as error:
            if not lacks_resources(error):
                self._taken[port] = first, now
            raise
        if last - first >= FOREIGN_AFTER_S and now < last + LEFT_FOR_S:
            opened.close()
            raise CannotListen(at, f"it is left for {LEFT_FOR_S:g} s to the program that had it")
        self._taken.pop(port, None)
        return opened

    def _open_vip(self, published: PublishedAddress, at: Address) -> socket.socket:
        others = _with_port(self._wildcards, published)
        unshared = [each for each in others if not each.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT)]
        _share(unshared, True)
        try:
            opened = _open(published, at, is_shared=True)
        finally:
            _share(unshared, False)
        _share([opened], True)
        return opened


def _open(published: PublishedAddress, at: Address, is_shared: bool) -> socket.socket:
    if published.protocol == UDP:
        return open_published(at, leaves_ipv4_free=bool(published.host_address), is_shared=is_shared)
    return open_listener(at, leaves_ipv4_free=bool(published.host_address), is_shared=is_shared)


def _with_port(
    sockets: WeakValueDictionary[PublishedAddress, socket.socket], like: PublishedAddress
) -> list[socket.socket]:
    same = (each for at, each in sockets.items() if at.port == like.port and at.protocol == like.protocol)
    return [each for each in same if each.fileno() >= 0]


def _share(sockets: list[socket.socket], is_shared: bool) -> None:
    for each in sockets:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
