"""Where datagrams to virtual addresses arrive, whichever of them and at whatever port (`kernel` sends them here).

A client has to be a task that shares a network with the service, or the node itself: others get no answer.
"""

from collections.abc import Callable, Collection
from ipaddress import ip_address

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.model.ids import Address
from swarmlet.network.dns.server import Known
from swarmlet.network.host.conntrack import Conntrack
from swarmlet.network.proxy.udp.sockets import ClientSocket, Origin, open_published
from swarmlet.network.proxy.udp_carrier import Answer

WAITING_MAX = 1_000

log = structlog.get_logger()
TakeDatagram = Callable[[Address, bytes, Origin, Answer], None]


class VirtualDatagrams:
    def __init__(self, known: Known, at: Address, take: TakeDatagram, *, shared: Collection[Address]) -> None:
        """`at`: where the kernel sends them. `take`: who carries a datagram to the service at an address.
        `shared`: what a process before this one shares."""
        self._known, self._at, self._take, self._shared = known, at, take, shared
        self._scope = TaskScope("virtual addresses, datagrams")
        self._conntrack: Conntrack | None = None
        self._socket: ClientSocket | None = None

    @property
    def is_open(self) -> bool:
        return self._socket is not None

    def open(self) -> None:
        """Raises `OSError` and `CannotListen`."""
        if self._socket is None:
            self._conntrack = self._conntrack or Conntrack()
            opened = open_published(self._at, is_shared=self._at in self._shared)
            self._socket = ClientSocket(opened, self._on_arrived, self._conntrack.close)

    def share(self) -> list[Address]:
        if self._socket is None:
            return []
        self._socket.share()
        return [self._at]

    def stop_listening(self) -> None:
        if self._socket is not None:
            self._socket.let_go()

    async def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        await self._scope.close()

    def _on_arrived(self, data: bytes, origin: Origin) -> None:
        assert self._conntrack is not None and self._socket is not None, "they are opened together"
        try:
            asked = self._conntrack.meant(Address(*origin.client), Address(origin.asked_host, self._at.port))
        except OSError as error:
            log.warning("datagram_dropped", problem=str(error))
        else:
            if asked is not None:
                self._on_datagram(asked, data, origin, self._socket.answer)

    def _on_datagram(self, asked: Address, data: bytes, origin: Origin, send: Answer) -> None:
        host = origin.client[0]
        client = self._known.directory.client(host)
        asked = self._known.translated(asked, client)
        service = self._known.at(asked.host)
        if service is None:
            return
        if client is not None or ip_address(origin.asked_host).is_loopback:  # it is the node itself
            if self._known.may_call(service, asked.port, host, client):
                self._take(asked, data, origin, send)
        elif len(self._scope) < WAITING_MAX:
            self._scope.spawn(self._introduce(asked, data, origin, send))

    async def _introduce(self, asked: Address, data: bytes, origin: Origin, send: Answer) -> None:
        """Of a task that has just started its node may not have told yet."""
        if await self._known.client(origin.client[0]) is not None:
            self._on_datagram(asked, data, origin, send)
