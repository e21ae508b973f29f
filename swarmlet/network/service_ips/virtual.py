"""Where connections to virtual addresses arrive, whichever of them and at whatever port (`kernel` sends them here).

A client has to be a task that shares a network with the service, or the node itself: others are refused.
"""

import socket
from collections.abc import Callable
from ipaddress import ip_address

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.accepting import Acceptor
from swarmlet.cluster.transport.sockets import refuse
from swarmlet.model.ids import Address
from swarmlet.network.dns.server import Known, NameServer
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.proxy.sockets import original_destination

WAITING_MAX = 1_000
NAMES_PORT = 53

Take = Callable[[Address, socket.socket], None]


class VirtualAddresses:
    def __init__(self, known: Known, names: NameServer, name_server: str, take: Take) -> None:
        """`take`: who carries an accepted client to the service at an address."""
        self._known, self._names, self._name_server, self._take = known, names, name_server, take
        self._scope = TaskScope("virtual addresses")
        self._acceptor: Acceptor | None = None

    def listen(self, listener: socket.socket) -> None:
        self._acceptor = Acceptor(listener, self._on_accepted)

    def stop_accepting(self) -> None:
        if self._acceptor is not None:
            self._acceptor.close()

    async def close(self) -> None:
        self.stop_accepting()
        await self._scope.close()

    def _on_accepted(self, accepted: socket.socket, source: tuple[str, int]) -> None:
        asked, is_own = original_destination(accepted), ip_address(accepted.getsockname()[0]).is_loopback
        if asked is None:
            refuse(accepted)  # nobody sent it here, or it has gone
            return
        client = self._known.directory.client(source[0])
        if client is not None or is_own:
            self._admit(asked, accepted, source[0], client)
        elif len(self._scope) < WAITING_MAX:
            self._scope.spawn(self._introduce(asked, accepted, source[0]))
        else:
            refuse(accepted)

    async def _introduce(self, asked: Address, accepted: socket.socket, source: str) -> None:
        """Of a task that has just started its node may not have told yet."""
        try:
            client = await self._known.client(source)
        except BaseException:
            accepted.close()
            raise
        if client is None:
            refuse(accepted)
        else:
            self._admit(asked, accepted, source, client)

    def _admit(self, asked: Address, accepted: socket.socket, source: str, client: NamedService | None) -> None:
        """`client`: None for the node itself."""
        asked = self._known.translated(asked, client)
        service = self._known.at(asked.host)
        if service is not None and self._known.may_call(service, asked.port, source, client):
            self._take(asked, accepted)
        elif client is not None and asked == (self._name_server, NAMES_PORT):
            self._scope.spawn(self._names.serve(accepted, client, source))
        else:
            if service is None:
                self._known.notes.refused(source, asked.host, asked.port, "no_service")
            else:
                self._known.notes.refused(source, service.id, asked.port, "not_allowed")
            refuse(accepted)
