"""The scheduler's data model: a placement request, a node's resource account and the whole cluster.

Only `update_reservations` modifies a `SchedulerNode`. A task that is `leaving` (stopping or about to be replaced) holds
its resources until it is gone, but does not count for spreading or anti-affinity.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Self

from msgspec import Struct, field

from swarmlet.model.ids import NodeId, ServiceId, StackName, stack_of
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import ARCHITECTURE, HOSTNAME, LABEL_PREFIX, NODE_ID, OS, ROLE, Placement, Taint
from swarmlet.model.spec import ALL_DEVICES, Resources

AllocatedDevices = Mapping[str, tuple[str, ...]]
"""The ids of exclusively assigned devices, by kind."""

NOTHING_RESERVED = Resources()
UNCONSTRAINED_PLACEMENT = Placement()


class PlacementRequest(Struct, frozen=True):
    """The resources and placement rules of a task to be scheduled."""

    service: ServiceId
    reservations: Resources = NOTHING_RESERVED
    placement: Placement = UNCONSTRAINED_PLACEMENT
    priority: int = 0
    image: str = ""
    host_ports: tuple[int, ...] = ()
    """Ports that the task binds directly on its node."""
    allocated: AllocatedDevices = field(default_factory=dict)
    """The devices assigned to an already placed task."""
    is_global: bool = False
    """The task belongs to a global service, so it ignores cordons."""
    data_nodes: frozenset[NodeId] = frozenset()
    """The nodes that hold its data. With one it can run only there; with several, nowhere."""
    group_refusals: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes on which the new volumes of its placement group must not be created, with reasons."""

    @property
    def anti_affinities(self) -> list[tuple[str, ServiceId]]:
        """The required anti-affinities, as (topology key, service)."""
        anti_affinities = []
        for affinity in self.placement.affinities:
            if affinity.anti and affinity.required:
                anti_affinities.append((affinity.per, ServiceId(affinity.service)))
        return anti_affinities


class SchedulerNode(Struct):
    """The scheduler's view of a node: its attributes, capacity and reserved resources."""

    id: NodeId
    name: str
    status: NodeStatus
    liveness: Liveness | None
    """None if the local failure detector has not seen the node yet."""
    capacity: Resources | None
    """None: its facts have not arrived yet."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The node's own labels and configured `zone`, overridden by those that operators set."""
    role: str = ""
    os: str = ""
    architecture: str = ""
    taints: tuple[Taint, ...] = ()
    cordoned: bool = False
    too_old: bool = False
    """The node is below the cluster's feature level."""
    disk_failed: bool = False
    lacks_log: bool = False
    recent_failures: int = 0
    """The number of recent failures."""
    images: frozenset[str] = frozenset()
    images_missed: frozenset[tuple[str, str]] = frozenset()
    """Images that the node recently failed to pull."""
    distances_ms: Mapping[NodeId, int] = field(default_factory=dict)
    """The round-trip times that the node has measured to its distant peers."""
    stacks_with_data: frozenset[StackName] = frozenset()
    """The stacks that use a volume on this node."""
    reserved_cpus: float = 0.0
    reserved_memory_bytes: int = 0
    reserved_devices: dict[str, int] = field(default_factory=dict)
    device_ids: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Device ids by kind, for the kinds that have ids."""
    held: dict[tuple[str, str], int] = field(default_factory=dict)
    """The number of tasks holding each (kind, id). More than one only after a fault."""
    unnamed_devices: dict[str, int] = field(default_factory=dict)
    """By kind, the number of tasks that reserve devices with unknown ids."""
    host_ports: dict[int, int] = field(default_factory=dict)
    """The number of users of each port, including the host. More than one only after a fault."""
    tasks: int = 0
    tasks_of: dict[ServiceId, int] = field(default_factory=dict)
    """The task count per service, excluding leaving tasks."""
    anti_affinity_counts: dict[tuple[str, ServiceId], int] = field(default_factory=dict)
    """The number of tasks here with an anti-affinity, by (topology key, service)."""
    bookings: int = 0
    """A counter of assignments and releases, used to detect changes."""

    def device_count(self, kind: str) -> int:
        """Return the node's total number of devices of a kind, reserved or not."""
        return self.capacity.devices.get(kind, 0) if self.capacity else 0

    def attribute(self, name: str) -> str:
        """Return a label or built-in attribute by its constraint name; empty if unset."""
        if name.startswith(LABEL_PREFIX):
            return self.labels.get(name[len(LABEL_PREFIX) :], "")
        built_in = {
            NODE_ID: self.id,
            HOSTNAME: self.name,
            ROLE: self.role,
            OS: self.os,
            ARCHITECTURE: self.architecture,
        }
        return built_in.get(name, "")

    def update_reservations(self, request: PlacementRequest, count: int = 1, leaving: bool = False) -> None:
        """Reserve (`count` 1) or release (-1) a task's resources on this node."""
        reserved = request.reservations
        self.bookings += 1
        self.reserved_cpus += count * reserved.cpus
        self.reserved_memory_bytes += count * reserved.memory_bytes
        self.tasks += count
        for kind, requested in reserved.devices.items():
            number = self.device_count(kind) if requested == ALL_DEVICES else requested
            self.reserved_devices[kind] = self.reserved_devices.get(kind, 0) + count * number
            if kind not in request.allocated:
                self.unnamed_devices[kind] = self.unnamed_devices.get(kind, 0) + count
        for kind, ids in request.allocated.items():
            for id_ in ids:
                self.held[kind, id_] = self.held.get((kind, id_), 0) + count
        for port in request.host_ports:
            self.host_ports[port] = self.host_ports.get(port, 0) + count
        if not leaving:
            self.tasks_of[request.service] = self.tasks_of.get(request.service, 0) + count
            if request.placement.affinities:
                for place in request.anti_affinities:
                    self.anti_affinity_counts[place] = self.anti_affinity_counts.get(place, 0) + count

    def copy_reservations_from(self, account: "SchedulerNode") -> Self:
        """Copy the tasks' resource reservations from another record of the same node, and return `self`."""
        self.reserved_cpus = account.reserved_cpus
        self.reserved_memory_bytes = account.reserved_memory_bytes
        self.reserved_devices = dict(account.reserved_devices)
        self.held = dict(account.held)
        self.unnamed_devices = dict(account.unnamed_devices)
        self.host_ports = dict(account.host_ports)
        self.tasks = account.tasks
        self.tasks_of = dict(account.tasks_of)
        self.anti_affinity_counts = dict(account.anti_affinity_counts)
        return self

    def find_device(self, kind: str, requested: str) -> str:
        """Resolve a device id or CDI name suffix to the node's device id; empty if there is no match."""
        ids = self.device_ids.get(kind, ())
        if requested in ids:
            return requested
        for id_ in ids:
            if id_.endswith(f"={requested}"):
                return id_
        return ""

    def is_device_in_use(self, kind: str, id_: str) -> bool:
        """Return whether a task holds this device."""
        return self.held.get((kind, id_), 0) > 0


Counts = dict[str, int]
"""Task counts by topology domain."""


class TopologyCounts(Struct, frozen=True):
    """A live view of task counts per topology domain, with each node's domain."""

    domain_by_node: Mapping[NodeId, str]
    counts: Counts

    def count(self, node: SchedulerNode) -> int:
        """Return the task count in the node's topology domain."""
        return self.counts.get(self.domain_by_node[node.id], 0)


class ClusterTopology:
    """All node accounts, with task counts per topology domain (nodes that share an attribute value).

    Counts are computed on first use and updated by `update_reservations`.
    """

    def __init__(self, nodes: Iterable[SchedulerNode]) -> None:
        self.nodes = {node.id: node for node in nodes}
        self.recent_failures_max = max((node.recent_failures for node in self.nodes.values()), default=0)
        self.has_distances = any(node.distances_ms for node in self.nodes.values())
        self._total: Counter[ServiceId] = Counter()
        """Non-leaving tasks per service, to skip counting for services that have none."""
        self._values: dict[str, dict[NodeId, str]] = {}
        self._tasks: dict[ServiceId, dict[str, Counts]] = defaultdict(dict)
        self._repelled: dict[ServiceId, dict[str, Counts]] = defaultdict(dict)
        for node in self.nodes.values():
            self._total.update(node.tasks_of)
            for (per, service), count in node.anti_affinity_counts.items():
                self._repel(node, per, service, count)

    def attribute_by_node(self, per: str) -> Mapping[NodeId, str]:
        """Return every node's value of an attribute."""
        if per not in self._values:
            self._values[per] = {node.id: node.attribute(per) for node in self.nodes.values()}
        return self._values[per]

    def find_stack_neighbours(self, service: ServiceId) -> dict[ServiceId, list[SchedulerNode]]:
        """Return the other services of a service's stack, each with the nodes of its non-leaving tasks."""
        prefix = f"{stack_of(service)}."
        sibling_ids = []
        for id_, count in self._total.items():
            if count and id_ != service and id_.startswith(prefix):
                sibling_ids.append(id_)

        nodes_by_service = {}
        for id_ in sorted(sibling_ids):
            nodes_by_service[id_] = [node for node in self.nodes.values() if node.tasks_of.get(id_)]
        return nodes_by_service

    def task_counts_by_domain(self, per: str, service: ServiceId) -> TopologyCounts:
        """Count the service's non-leaving tasks per topology domain."""
        domain_by_node = self.attribute_by_node(per)
        if per not in self._tasks[service]:
            counts: Counts = {}
            if self._total[service]:
                for node in self.nodes.values():
                    if count := node.tasks_of.get(service, 0):
                        domain = domain_by_node[node.id]
                        counts[domain] = counts.get(domain, 0) + count
            self._tasks[service][per] = counts
        return TopologyCounts(domain_by_node, self._tasks[service][per])

    def anti_affinity_counts(self, service: ServiceId) -> dict[str, TopologyCounts]:
        """Return, by topology key, the counts of tasks with an anti-affinity to the service."""
        counts_by_key = {}
        for per, counts in self._repelled.get(service, {}).items():
            counts_by_key[per] = TopologyCounts(self.attribute_by_node(per), counts)
        return counts_by_key

    def update_reservations(self, node: SchedulerNode, request: PlacementRequest, count: int, leaving: bool) -> None:
        """Add or remove a task on a node and update the per-domain counts."""
        node.update_reservations(request, count, leaving)
        if leaving:
            return
        self._total[request.service] += count
        if request.service in self._tasks:
            for per, counts in self._tasks[request.service].items():
                value = self._values[per][node.id]
                counts[value] = counts.get(value, 0) + count
        if request.placement.affinities:
            for per, service in request.anti_affinities:
                self._repel(node, per, service, count)

    def _repel(self, node: SchedulerNode, per: str, service: ServiceId, count: int) -> None:
        counts = self._repelled[service].setdefault(per, {})
        value = self.attribute_by_node(per)[node.id]
        counts[value] = counts.get(value, 0) + count
