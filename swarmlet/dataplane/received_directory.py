"""Assembles the service discovery directory from the agent's separate messages about services, tasks and nodes."""

from collections.abc import Iterable
from ipaddress import IPv4Network

from swarmlet.dataplane.protocol.directory import ServiceDirectory, ServiceEntry
from swarmlet.dataplane.protocol.table import StateVersion, should_accept_version, trim_default_fields
from swarmlet.model.ids import ServiceId


class ReceivedServiceDirectory:
    """The service discovery directory, as assembled from the agent's latest messages."""

    def __init__(self, initial: ServiceDirectory, ranges: tuple[IPv4Network, ...]) -> None:
        """Create the directory. `ranges` are the cluster's address ranges for services and tasks."""
        self.directory = initial
        self.clients: dict[str, ServiceId] = {}
        """The service of each local task, by the task's address."""
        self.has_all_clients = False
        """Whether an agent has ever sent the complete list of local tasks. A starting agent knows only some."""
        self.subnet = ""
        """The subnet of this node's containers."""
        self._one_off_ips: frozenset[str] = frozenset()
        self._ranges = ranges
        self._version: StateVersion | None = None
        self._services: tuple[ServiceEntry, ...] = ()
        self._nodes: dict[str, str] = {}

    def set_services(
        self, version: StateVersion, is_up_to_date: bool, services: tuple[tuple[object, ...], ...]
    ) -> bool:
        """Replace the services, unless the message is outdated. Return whether it was accepted."""
        if not should_accept_version(self._version, version, is_up_to_date):
            return False
        self._version = version
        self._services = tuple(ServiceEntry(*fields) for fields in services)  # type: ignore[arg-type]
        self._rebuild()
        return True

    def set_clients(
        self, clients: dict[str, ServiceId], is_complete: bool, subnet: str, one_off_ips: Iterable[str]
    ) -> None:
        """Replace the local tasks, or add to them if the mapping is incomplete."""
        # A newly started agent may not know the subnet yet, so only a complete update can clear it.
        if subnet or is_complete:
            self.subnet = subnet
        self.has_all_clients |= is_complete
        self.clients = clients if is_complete else {**self.clients, **clients}
        unmentioned_ips = self.clients.keys() - clients.keys()
        self._one_off_ips = self._one_off_ips.intersection(unmentioned_ips).union(one_off_ips)
        self._rebuild()

    def set_nodes(self, nodes: dict[str, str]) -> None:
        """Replace the mapping of node names to addresses."""
        self._nodes = nodes
        self._rebuild()

    def export_for_successor(self) -> tuple[tuple[object, ...], ...]:
        """Return the services, local tasks and nodes, for handover to the next process.

        Empty before any services arrive.
        """
        if self._version is None:
            return ()
        services = tuple(trim_default_fields(service) for service in self._services)
        # These are the payloads of the control messages SERVICES, LOCAL_TASKS and NODES.
        is_up_to_date = False  # so that this copy never replaces newer services that the successor already has
        return (
            (self._version, is_up_to_date, services),
            (self.clients, self.has_all_clients, self.subnet, tuple(sorted(self._one_off_ips))),
            (self._nodes,),
        )

    def _rebuild(self) -> None:
        self.directory = ServiceDirectory(self._services, self.clients, self._nodes, self._ranges, self._one_off_ips)
