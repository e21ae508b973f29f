"""The ports that this node leaves to other programs, such as the host's own nginx on port 80.

The data plane retries a busy port every second, so it would take the port while that program restarts. A port is
therefore ceded once another program is seen to listen on it, and stays so across reboots. A free port does not show
that the program is gone for good. Only a deploy of a stack that uses the port, at a time when it is free, reclaims it.

If the program has the port only on loopback addresses, only those and the wildcard are ceded. The service's port is
then opened on each of the host's other addresses (`model.listen_addresses`).
"""

import asyncio
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import structlog
from msgspec import MsgspecError, json

from swarmlet._util.atomic_file import write_atomically
from swarmlet.dataplane.protocol.table import TCP, UDP, PublishedAddress, RoutesByPort
from swarmlet.model.ids import NodeId
from swarmlet.model.listen_addresses import is_loopback, is_wildcard, list_free_addresses, overlaps
from swarmlet.model.state import ClusterState
from swarmlet.network.floating_ips.interfaces import list_addresses
from swarmlet.node.runtime.listeners import UDP_TABLES, UDP_UNCONNECTED, listening_sockets, read_proc_listeners

FILE_NAME = "ceded-ports.json"
LOOPBACK_FILE_NAME = "ceded-loopback-addresses.json"

log = structlog.get_logger()


class CededLoopback(NamedTuple):
    """A ceded port, and the loopback addresses to which the other program is limited."""

    port: PublishedAddress
    addresses: tuple[str, ...]


class CededPorts:
    """The published and ingress ports on which this node's data plane must not listen."""

    def __init__(self, directory: Path, node: NodeId, proxy_uid: int, listen_host: str) -> None:
        """`directory` is the node's data directory, and `proxy_uid` the user that the data plane runs as."""
        self.listen_host = listen_host
        """The node's default address for published ports."""
        self._file = directory / FILE_NAME
        self._loopback_file = directory / LOOPBACK_FILE_NAME
        self._node = node
        self._proxy_uid = proxy_uid
        self.ports = frozenset[PublishedAddress]()
        self._deployed_revisions: dict[PublishedAddress, int] = {}
        """For each ceded port, the store revision of the last deploy that has been considered."""
        self._loopback_addresses: dict[PublishedAddress, tuple[str, ...]] = {}
        """For the ceded ports that are taken on loopback only, the addresses that are left to the other program."""
        self._free_addresses: dict[PublishedAddress, list[str]] = {}
        """For the same ports, the addresses on which the data plane listens."""

    async def load(self) -> None:
        """Read the ports that were ceded before the agent started."""
        try:
            content = await asyncio.to_thread(self._file.read_bytes)
            self.ports = json.decode(content, type=frozenset[PublishedAddress])
            content = await asyncio.to_thread(self._loopback_file.read_bytes)
            entries = json.decode(content, type=list[CededLoopback])
            self._loopback_addresses = {port: addresses for port, addresses in entries if port in self.ports}
        except FileNotFoundError:
            pass
        except (OSError, MsgspecError) as error:
            log.warning("ceded_ports_unreadable", error=str(error))
        await self._refresh_free_addresses()

    def narrow_routes(self, routes: RoutesByPort) -> RoutesByPort:
        """Return the routes, with one for each free address in place of a wildcard that is taken on loopback."""
        narrowed_routes = dict(routes)
        for port, addresses in self._free_addresses.items():
            if port in routes and addresses:
                route = narrowed_routes.pop(port)
                for address in addresses:
                    narrowed_routes.setdefault(port._replace(host_address=address), route)
        return narrowed_routes

    async def update(
        self, state: ClusterState, failing_ports: Collection[PublishedAddress], ingress_ports: Collection[int]
    ) -> bool:
        """Cede the failing ports that other programs use, reclaim others, and return whether anything has changed.

        `state` must be up to date, or an old deploy would count as a new one.
        """
        ports = set()
        undecided_ports = []
        deployed_revisions = {}
        for port in self.ports.union(failing_ports):
            revision = _find_deployed_revision(state, port, ingress_ports)
            if revision is None:
                continue  # no service needs the port
            deployed_revisions[port] = revision
            if port in self.ports and revision <= self._deployed_revisions.get(port, revision):
                ports.add(port)
            elif not any(port.port in task.template.host_ports for task in state.tasks_on(self._node)):
                undecided_ports.append(port)  # a task on the host's network is no other program
        self._deployed_revisions = deployed_revisions

        loopback_addresses = {port: taken for port, taken in self._loopback_addresses.items() if port in ports}
        listeners = await asyncio.to_thread(self._list_foreign_listeners) if undecided_ports else {}
        for port in undecided_ports:
            wanted = self._get_wanted_address(port)
            taken = [address for address in listeners.get((port.port, port.protocol), ()) if overlaps(wanted, address)]
            if taken:
                ports.add(port)
                if is_wildcard(wanted) and all(map(is_loopback, taken)):
                    loopback_addresses[port] = tuple(sorted(taken))

        has_changed = ports != self.ports or loopback_addresses != self._loopback_addresses
        if has_changed:
            self.ports = frozenset(ports)
            self._loopback_addresses = loopback_addresses
            await self._save()
        have_addresses_changed = await self._refresh_free_addresses()
        return has_changed or have_addresses_changed

    async def _save(self) -> None:
        log.info("ceded_ports_changed", ports=sorted(map(str, self.ports)))
        entries = [CededLoopback(port, addresses) for port, addresses in sorted(self._loopback_addresses.items())]
        try:
            # This file comes first, or a power cut could leave a port ceded on all addresses.
            await asyncio.to_thread(write_atomically, self._loopback_file, json.encode(entries))
            await asyncio.to_thread(write_atomically, self._file, json.encode(sorted(self.ports)))
        except OSError as error:
            log.warning("ceded_ports_not_saved", error=str(error))

    async def _refresh_free_addresses(self) -> bool:
        """Follow the host's addresses, such as a floating IP, and return whether the free ones have changed."""
        try:
            own_addresses = await asyncio.to_thread(_list_own_addresses) if self._loopback_addresses else []
        except OSError as error:
            log.warning("own_addresses_unreadable", error=str(error))
            return False
        previous_addresses = self._free_addresses
        self._free_addresses = {
            port: list_free_addresses(self._get_wanted_address(port), own_addresses, taken)
            for port, taken in self._loopback_addresses.items()
        }
        return self._free_addresses != previous_addresses

    def _get_wanted_address(self, port: PublishedAddress) -> str:
        """Return the address on which the data plane tries to open a port, or "" for all of both IP versions."""
        return port.host_address or ("" if self.listen_host == "::" else self.listen_host)

    def _list_foreign_listeners(self) -> dict[tuple[int, str], set[str]]:
        """Return by port number and protocol the addresses on which anything but a data plane listens. Blocks."""
        listeners_by_protocol = {TCP: listening_sockets(), UDP: list(read_proc_listeners(UDP_TABLES, UDP_UNCONNECTED))}
        addresses: dict[tuple[int, str], set[str]] = {}
        for protocol, listeners in listeners_by_protocol.items():
            for listener in listeners:
                if listener.uid != self._proxy_uid:
                    addresses.setdefault((listener.port, protocol), set()).add(str(listener.address))
        return addresses


def _list_own_addresses() -> list[str]:
    """Return the addresses of all interfaces, except link-local ones, which need an interface to bind. Blocks."""
    assigned = (*list_addresses(4), *list_addresses(6))
    return [str(entry.address) for entry in assigned if not entry.address.is_link_local]


def _find_deployed_revision(state: ClusterState, port: PublishedAddress, ingress_ports: Collection[int]) -> int | None:
    """Return the store revision of the last deploy of any stack that uses a port, or None if no stack does."""
    is_ingress_port = port.protocol == TCP and port.port in ingress_ports
    stacks = set()
    for stored in state.services.values():
        spec = stored.value.spec
        is_published = any(published.published == port.port for published in spec.template.published_ports)
        if is_published or (is_ingress_port and spec.served_routes):
            stacks.add(stored.value.stack)
    return max(map(state.last_deploy_revision, stacks), default=None)
