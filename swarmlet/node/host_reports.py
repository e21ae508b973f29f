"""Publish changes to this host's cached images and occupied ports to its peers.

Images only break scheduling ties, and an idle agent must stay below 1 % of a CPU. They are therefore polled
rarely, and soon after the node's tasks change.

The scheduler uses the ports that programs outside the cluster occupy. Published ports, ports of host-network tasks and
ephemeral ports are excluded. A port must be seen twice in a row, so that one just released is not reported.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from swarmlet._util.ipv6 import list_ipv6_addresses
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import image_name_hash, sort_and_limit_keys
from swarmlet.model.listen_addresses import is_loopback, is_wildcard, overlaps
from swarmlet.model.observed import HostPorts
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import Runtime, log_and_suppress_errors
from swarmlet.node.runtime.listeners import UDP_TABLES, UDP_UNCONNECTED, listening_sockets, read_proc_listeners

CACHE_INTERVAL_S = 10.0
CACHE_IDLE_INTERVAL_S = 300.0

CacheKeys = tuple[str, ...]
"""The sorted hashes of the names of a node's images."""

EPHEMERAL_PORT_MIN = 32_768
PORTS_INTERVAL_S = 5.0

# Limits on reported ports and addresses per host, because every peer stores them.
PORTS_MAX = 256
ADDRESSES_MAX = 8


class ImageCacheLoop:
    """Background loop that publishes which images this node has."""

    def __init__(
        self,
        runtime: Runtime,
        changes: Callable[[], int],
        publish: Callable[[CacheKeys], None],
        clock: Callable[[], float],
    ) -> None:
        """Create the loop. `changes` returns the number of task status changes on this node so far."""
        self._runtime = runtime
        self._get_change_count = changes
        self._publish = publish
        self._clock = clock
        self._published_keys: CacheKeys = ()
        self._last_change_count: int | None = None
        self._refreshed_at = 0.0

    async def run(self) -> None:
        """Refresh periodically until cancelled."""
        while True:
            await self.refresh()
            await asyncio.sleep(CACHE_INTERVAL_S)

    async def refresh(self) -> None:
        """Publish changed images. Skip the query if it ran recently and no task has changed."""
        change_count = self._get_change_count()
        now = self._clock()
        if change_count == self._last_change_count and now < self._refreshed_at + CACHE_IDLE_INTERVAL_S:
            return

        with log_and_suppress_errors("inventory_failed"):
            cache = await self._runtime.image_cache()
            self._last_change_count = change_count
            self._refreshed_at = now
            keys = sort_and_limit_keys(map(image_name_hash, cache.images))
            if keys != self._published_keys:
                self._published_keys = keys
                self._publish(keys)


class HostPortsLoop:
    """Background loop that publishes the host ports occupied by the agent and by unrelated programs."""

    def __init__(
        self,
        agent_ports: Iterable[int],
        allocated_ports: Callable[[], set[int]],
        publish: Callable[[HostPorts], None],
        address: str,
        proxy_uid: int,
    ) -> None:
        """Create the loop.

        Args:
            agent_ports: The agent's own ports.
            allocated_ports: Returns the ports currently allocated to services.
            publish: Receives each change.
            address: The local address on which this node publishes ports.
            proxy_uid: The user that the data plane runs as.
        """
        self._address = address
        self._proxy_uid = proxy_uid
        self._agent_ports = tuple(sorted(set(agent_ports)))
        self._get_allocated_ports = allocated_ports
        self._publish = publish

    async def run(self) -> None:
        """Poll listening ports and publish changes until cancelled."""
        published: HostPorts | None = None
        previous_unallocated = set[int]()
        previous_foreign = set[int]()
        while True:
            with log_and_suppress_errors("host_port_scan_failed"):
                # Find the ports that other programs occupy on the address of published ports. Services' ports can
                # change during the scan, so both the earlier and the later allocations are excluded.
                allocated = self._get_allocated_ports()
                listening = await asyncio.to_thread(listening_ports, self._address)
                unallocated = listening.keys() - allocated - self._get_allocated_ports() - set(self._agent_ports)
                # A port must be seen in two scans in a row, so that a port that was just released is not reported.
                persistent_unallocated = sorted(unallocated & previous_unallocated)[:PORTS_MAX]
                addresses_by_port = {port: listening[port] for port in persistent_unallocated}

                # The unallocated ports are for the scheduler. The "foreign" ports are for the tasks' egress policy: all
                # ports on which anything but the data plane (this node's proxy process) listens, allocated or not.
                foreign = await asyncio.to_thread(foreign_ports, self._proxy_uid)
                # Most ephemeral ports belong to short-lived UDP clients, so they count only if seen in two scans.
                persistent_foreign = sorted(
                    port for port in foreign if port < EPHEMERAL_PORT_MIN or port in previous_foreign
                )

                ipv6_addresses = await asyncio.to_thread(list_ipv6_addresses)
                ports = HostPorts(
                    agent=self._agent_ports,
                    others=tuple(persistent_unallocated),
                    bound_addresses=self._select_bound_addresses(addresses_by_port),
                    foreign=tuple(persistent_foreign[:PORTS_MAX]),
                    ipv6_addresses=tuple(ipv6_addresses[:ADDRESSES_MAX]),
                )
                if ports != published:
                    self._publish(ports)
                    published = ports
                previous_unallocated = unallocated
                previous_foreign = foreign
            await asyncio.sleep(PORTS_INTERVAL_S)

    def _select_bound_addresses(self, addresses_by_port: Mapping[int, set[str]]) -> dict[int, tuple[str, ...]]:
        """Return the addresses of the ports that may still be published on other addresses."""
        # A node that publishes its ports on one loopback address has no other address to move to.
        if is_loopback(self._address):
            return {}
        selected = {}
        for port, addresses in addresses_by_port.items():
            if len(addresses) <= ADDRESSES_MAX and not any(map(is_wildcard, addresses)):
                selected[port] = tuple(sorted(addresses))
        return selected


def allocated_tcp_ports(state: ClusterState, node: NodeId, http_ports: Iterable[int] = ()) -> set[int]:
    """Return the TCP ports of a node that are allocated to services.

    All port numbers of host-network tasks count, even those declared for UDP. `http_ports` are the node's ingress
    ports, which count only while some service has an ingress.
    """
    ports: set[int] = set()
    for service in state.services.values():
        for port in service.value.spec.template.published_ports:
            if port.published and port.protocol == "tcp":
                ports.add(port.published)
    for task in state.tasks_on(node):
        ports.update(task.template.host_ports)
    if any(service.value.spec.served_routes for service in state.services.values()):
        ports.update(http_ports)
    return ports


def foreign_ports(proxy_uid: int) -> set[int]:
    """Return the TCP and UDP ports that are open on a non-loopback address, except the data plane's. Blocks."""
    sockets = (*listening_sockets(), *read_proc_listeners(UDP_TABLES, UDP_UNCONNECTED))
    return {listener.port for listener in sockets if listener.uid != proxy_uid and not listener.address.is_loopback}


def listening_ports(address: str) -> dict[int, set[str]]:
    """Return the ports below the ephemeral range that are taken on a local address, which may be a wildcard.

    Each port comes with the addresses of its listeners.
    """
    wanted = "" if address == "::" else address  # as the node's listen address, it includes IPv4
    ports: dict[int, set[str]] = {}
    for listener in listening_sockets():
        if listener.port < EPHEMERAL_PORT_MIN and overlaps(wanted, str(listener.address)):
            ports.setdefault(listener.port, set()).add(str(listener.address))
    return ports
