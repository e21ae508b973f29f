"""The scheduler's data model: a task's placement request, a node's resources, and task counts per topology domain.

Only `update_reservations` modifies a `SchedulerNode`. A task that is `leaving` (stopping or about to be replaced) holds
its resources until it is gone, but does not count for spreading or anti-affinity.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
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
    """The hash of the image's name, in the form in which nodes report their cached images."""
    host_ports: tuple[int, ...] = ()
    """Ports that the task binds directly on its node."""
    device_paths: tuple[str, ...] = ()
    """Paths below /dev that must exist on the task's node. Other tasks may use them too."""
    allocated: AllocatedDevices = field(default_factory=dict)
    """The devices assigned to an already placed task."""
    is_global: bool = False
    """Whether the task belongs to a global service (one task per node), which ignores cordons."""
    has_container: bool = False
    """Whether the task is resumed on the node of its container. Like a running task, it ignores cordons and taints."""
    data_nodes: frozenset[NodeId] = frozenset()
    """The nodes that store the task's volumes; empty if no volume ties it to a node.

    The task can run only where all its volumes are, so with more than one such node it cannot run at all.
    """
    companion_nodes: frozenset[NodeId] = frozenset()
    """The nodes with the volumes that should fail over together with the task's new ones."""
    group_refusals: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes that are ruled out, each with a reason, because they do not suit the task's placement group.

    A placement group is a set of tasks that share local volumes and must therefore run on the same node.
    """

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
    """The node's total resources, or None if it has not reported its hardware yet."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The node's own labels and configured `zone`, overridden by those that operators set."""
    role: str = ""
    os: str = ""
    architecture: str = ""
    taints: tuple[Taint, ...] = ()
    cordoned: bool = False
    is_below_feature_level: bool = False
    """Whether the node's software is too old for the features that the cluster has enabled."""
    disk_failed: bool = False
    lacks_log: bool = False
    """Whether the node does not receive the Raft log, and so would not learn of a task assigned to it."""
    recent_failures: int = 0
    """How often the node went down recently."""
    damaged_images: frozenset[str] = frozenset()
    """The name hashes of the images that the node cannot run, because its container engine is damaged."""
    images: frozenset[str] = frozenset()
    """The name hashes of the images that the node has cached."""
    failed_pulls: frozenset[tuple[str, str]] = frozenset()
    """The (stack, image name hash) pairs for which a pull recently failed on this node."""
    reported_paths: Collection[str] = ()
    """The host paths that the node has reported, from which `list_missing_devices` tells the devices that it lacks."""
    distances_ms: Mapping[NodeId, int] = field(default_factory=dict)
    """The round-trip times that the node has measured to its distant peers."""
    stacks_with_data: frozenset[StackName] = frozenset()
    """The stacks that use a volume on this node."""
    reserved_cpus: float = 0.0
    reserved_memory_bytes: int = 0
    reserved_devices: dict[str, int] = field(default_factory=dict)
    """The number of reserved devices of each kind, such as "gpu"."""
    device_ids: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Device ids by kind, for the kinds that have ids."""
    device_holder_counts: dict[tuple[str, str], int] = field(default_factory=dict)
    """The number of tasks assigned to each device, by (kind, id). It exceeds 1 only after a fault."""
    tasks_without_device_ids: dict[str, int] = field(default_factory=dict)
    """By device kind, the number of tasks that reserve such devices without having been assigned specific ids."""
    host_ports: dict[int, int] = field(default_factory=dict)
    """The number of users of each host port: tasks, the agent or other programs. It exceeds 1 only after a fault."""
    task_count: int = 0
    task_count_by_service: dict[ServiceId, int] = field(default_factory=dict)
    """The number of tasks of each service, without tasks that are stopping or about to be replaced."""
    anti_affinity_counts: dict[tuple[str, ServiceId], int] = field(default_factory=dict)
    """The number of tasks here with an anti-affinity, by (topology key, service)."""
    reservation_version: int = 0
    """A counter that every reservation and release increments, so that cached results can be invalidated."""

    def device_count(self, kind: str) -> int:
        """Return the node's total number of devices of a kind, reserved or not."""
        return self.capacity.devices.get(kind, 0) if self.capacity else 0

    def attribute(self, name: str) -> str:
        """Return a label or built-in attribute by its constraint name; empty if unset."""
        if name.startswith(LABEL_PREFIX):
            return self.labels.get(name.removeprefix(LABEL_PREFIX), "")
        built_in = {
            NODE_ID: self.id,
            HOSTNAME: self.name,
            ROLE: self.role,
            OS: self.os,
            ARCHITECTURE: self.architecture,
        }
        return built_in.get(name, "")

    def update_reservations(self, request: PlacementRequest, count: int = 1, leaving: bool = False) -> None:
        """Reserve or release a task's resources on this node.

        Args:
            request: The task's resources and placement rules.
            count: 1 to reserve, or -1 to release.
            leaving: Whether the task is stopping or about to be replaced. Such a task still occupies its resources, but
                does not count for spreading or affinities.
        """
        reserved = request.reservations
        self.reservation_version += 1
        self.reserved_cpus += count * reserved.cpus
        self.reserved_memory_bytes += count * reserved.memory_bytes
        self.task_count += count

        # Count the devices by kind, and also individually if the task was assigned specific ids.
        for kind, requested in reserved.devices.items():
            number = self.device_count(kind) if requested == ALL_DEVICES else requested
            self.reserved_devices[kind] = self.reserved_devices.get(kind, 0) + count * number
            if kind not in request.allocated:
                self.tasks_without_device_ids[kind] = self.tasks_without_device_ids.get(kind, 0) + count
        for kind, ids in request.allocated.items():
            for id_ in ids:
                self.device_holder_counts[kind, id_] = self.device_holder_counts.get((kind, id_), 0) + count

        for port in request.host_ports:
            self.host_ports[port] = self.host_ports.get(port, 0) + count

        # Update the counts that spreading and affinity rules read.
        if not leaving:
            self.task_count_by_service[request.service] = self.task_count_by_service.get(request.service, 0) + count
            if request.placement.affinities:
                for anti_affinity in request.anti_affinities:
                    previous_count = self.anti_affinity_counts.get(anti_affinity, 0)
                    self.anti_affinity_counts[anti_affinity] = previous_count + count

    def copy_reservations_from(self, source: "SchedulerNode") -> Self:
        """Copy the tasks' resource reservations from another record of the same node, and return `self`."""
        self.reserved_cpus = source.reserved_cpus
        self.reserved_memory_bytes = source.reserved_memory_bytes
        self.reserved_devices = dict(source.reserved_devices)
        self.device_holder_counts = dict(source.device_holder_counts)
        self.tasks_without_device_ids = dict(source.tasks_without_device_ids)
        self.host_ports = dict(source.host_ports)
        self.task_count = source.task_count
        self.task_count_by_service = dict(source.task_count_by_service)
        self.anti_affinity_counts = dict(source.anti_affinity_counts)
        return self

    def find_device(self, kind: str, requested: str) -> str:
        """Return the full id of the node's device that the user means by `requested`; empty if there is none."""
        ids = self.device_ids.get(kind, ())
        if requested in ids:
            return requested
        # A Container Device Interface (CDI) name such as "nvidia.com/gpu=0" may be shortened to "0".
        for id_ in ids:
            if id_.endswith(f"={requested}"):
                return id_
        return ""

    def is_device_in_use(self, kind: str, id_: str) -> bool:
        """Return whether a task holds this device."""
        return self.device_holder_counts.get((kind, id_), 0) > 0


Counts = dict[str, int]
"""Task counts by topology domain. A domain is one value of a node attribute, such as one zone."""


class TopologyCounts(Struct, frozen=True):
    """Task counts per topology domain, with each node's domain. Later placements update the counts in place."""

    domain_by_node: Mapping[NodeId, str]
    counts: Counts

    def count(self, node: SchedulerNode) -> int:
        """Return the task count in the node's topology domain."""
        return self.counts.get(self.domain_by_node[node.id], 0)


class ClusterTopology:
    """All nodes, with task counts per topology domain for spreading and affinity rules.

    As in Kubernetes, a topology key names a node attribute, such as the zone, and a topology domain is the set of nodes
    with the same value for it. Counts are computed on first use and kept current by `update_reservations`.
    """

    def __init__(self, nodes: Iterable[SchedulerNode]) -> None:
        self.nodes = {node.id: node for node in nodes}
        self.recent_failures_max = max((node.recent_failures for node in self.nodes.values()), default=0)
        self.has_distances = any(node.distances_ms for node in self.nodes.values())
        self._total_task_counts: Counter[ServiceId] = Counter()
        """The cluster-wide number of tasks of each service, without tasks that are stopping or being replaced."""
        self._domains_by_key: dict[str, dict[NodeId, str]] = {}
        """A cache of each node's domain, by topology key."""
        self._domain_task_counts: dict[ServiceId, dict[str, Counts]] = defaultdict(dict)
        """A cache of the number of tasks in each domain, by service and topology key."""
        self._domain_anti_affinity_counts: dict[ServiceId, dict[str, Counts]] = defaultdict(dict)
        """By service and topology key, the number of tasks in each domain that have an anti-affinity to the service."""
        for node in self.nodes.values():
            self._total_task_counts.update(node.task_count_by_service)
            for (topology_key, service), count in node.anti_affinity_counts.items():
                self._count_anti_affinity(node, topology_key, service, count)

    def attribute_by_node(self, topology_key: str) -> Mapping[NodeId, str]:
        """Return each node's value of an attribute such as the zone, which is the node's topology domain."""
        if topology_key not in self._domains_by_key:
            self._domains_by_key[topology_key] = {node.id: node.attribute(topology_key) for node in self.nodes.values()}
        return self._domains_by_key[topology_key]

    def find_stack_neighbours(self, service: ServiceId) -> dict[ServiceId, list[SchedulerNode]]:
        """Return the other services in the same stack as `service`, each with the nodes that run its tasks."""
        prefix = f"{stack_of(service)}."  # a service id has the form STACK.NAME
        sibling_ids = []
        for id_, count in self._total_task_counts.items():
            if count and id_ != service and id_.startswith(prefix):
                sibling_ids.append(id_)

        nodes_by_service = {}
        for id_ in sorted(sibling_ids):
            nodes_by_service[id_] = [node for node in self.nodes.values() if node.task_count_by_service.get(id_)]
        return nodes_by_service

    def task_counts_by_domain(self, topology_key: str, service: ServiceId) -> TopologyCounts:
        """Count the service's tasks in each topology domain, without those that are stopping or being replaced."""
        domain_by_node = self.attribute_by_node(topology_key)
        # Count once. Afterwards `update_reservations` keeps the cached counts current.
        if topology_key not in self._domain_task_counts[service]:
            counts: Counts = {}
            if self._total_task_counts[service]:
                for node in self.nodes.values():
                    if count := node.task_count_by_service.get(service, 0):
                        domain = domain_by_node[node.id]
                        counts[domain] = counts.get(domain, 0) + count
            self._domain_task_counts[service][topology_key] = counts
        return TopologyCounts(domain_by_node, self._domain_task_counts[service][topology_key])

    def anti_affinity_counts(self, service: ServiceId) -> dict[str, TopologyCounts]:
        """Return, by topology key, the counts of tasks with an anti-affinity to the service."""
        counts_by_key = {}
        for topology_key, counts in self._domain_anti_affinity_counts.get(service, {}).items():
            counts_by_key[topology_key] = TopologyCounts(self.attribute_by_node(topology_key), counts)
        return counts_by_key

    def update_reservations(self, node: SchedulerNode, request: PlacementRequest, count: int, leaving: bool) -> None:
        """Add (`count` 1) or remove (`count` -1) a task on a node, and update the cached per-domain counts."""
        node.update_reservations(request, count, leaving)
        if leaving:
            return  # a task that is stopping or being replaced does not count for spreading or affinities
        self._total_task_counts[request.service] += count
        if request.service in self._domain_task_counts:
            for topology_key, counts in self._domain_task_counts[request.service].items():
                domain = self._domains_by_key[topology_key][node.id]
                counts[domain] = counts.get(domain, 0) + count
        if request.placement.affinities:
            for topology_key, service in request.anti_affinities:
                self._count_anti_affinity(node, topology_key, service, count)

    def _count_anti_affinity(self, node: SchedulerNode, topology_key: str, service: ServiceId, count: int) -> None:
        """Add `count` to the number of tasks in the node's domain that have an anti-affinity to `service`."""
        counts = self._domain_anti_affinity_counts[service].setdefault(topology_key, {})
        domain = self.attribute_by_node(topology_key)[node.id]
        counts[domain] = counts.get(domain, 0) + count
