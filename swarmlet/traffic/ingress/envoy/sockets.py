"""Unix sockets at which Envoy reaches the traffic process: its embedded engine, and each task on another node.

Bytes for a task elsewhere take the same encrypted relay as those of a published port. Envoy takes a connection to the
socket for one to the task, so it would not try another task with a POST. The socket does that in its place.
"""

import errno
import os
import socket
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from swarmlet.model.ids import Address, ServiceId
from swarmlet.traffic.connecting import ProxyListener, TcpPort
from swarmlet.traffic.ingress.envoy.clusters import EMBEDDED_SOCKET
from swarmlet.traffic.ingress.port import FrontPort
from swarmlet.traffic.table import Route, RoutedEndpoint
from swarmlet.transport.sockets import ACCEPT_BACKLOG

if TYPE_CHECKING:
    from swarmlet.traffic.ingress.engine import Ingress

STAND_INS = 2


class EnvoySockets:
    def __init__(self, ingress: "Ingress", directory: Path) -> None:
        """Raises `OSError`."""
        self._ingress, self._directory = ingress, directory
        self._embedded = self._listen(EMBEDDED_SOCKET, FrontPort(ingress, None))
        self._relays: dict[str, TcpPort] = {}
        self._draining: list[TcpPort] = []

    def places(self, service: ServiceId, endpoints: Sequence[RoutedEndpoint]) -> dict[str, Address | str]:
        """Where Envoy finds each task. Raises `OSError`."""
        found: dict[str, Address | str] = {}
        for number, each in enumerate(endpoints):
            others = [*endpoints[number + 1 :], *endpoints[:number]][:STAND_INS]
            route = Route(service, (each, *(other._replace(is_far=True) for other in others)))
            found[each.task] = each.local_address or self._relay(f"{each.task}-{each.target_port}.sock", route)
        return found

    def keep(self, places: Collection[Address | str]) -> None:
        """Closes the sockets of all other tasks. Their connections go on."""
        for name in self._relays.keys() - places:
            self._draining.append(self._relays.pop(name))
            self._draining[-1].stop_accepting()
            (self._directory / name).unlink()
        self._draining = [each for each in self._draining if each.active]

    def close(self) -> None:
        for each in (self._embedded, *self._relays.values(), *self._draining):
            each.abort()

    def _relay(self, name: str, route: Route) -> str:
        if name not in self._relays:
            ingress = self._ingress
            port = ProxyListener(route, 0, ingress.tasks, ingress.scope, ingress.account, ingress.counters)
            self._relays[name] = self._listen(name, port)
        elif self._relays[name].route != route:
            self._relays[name].update(route)
        return name

    def _listen(self, name: str, port: TcpPort) -> TcpPort:
        listener = socket.create_server(str(self._directory / name), family=socket.AF_UNIX, backlog=ACCEPT_BACKLOG)
        listener.setblocking(False)
        grant = self._ingress.account.take(1, time.monotonic())
        if grant is None:
            listener.close()
            (self._directory / name).unlink()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        port.listen(listener, grant, lambda _client: False, lambda _address: None)
        return port
