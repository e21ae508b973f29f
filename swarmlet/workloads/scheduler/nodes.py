"""What the rules look at: one task that wants a place, one node with what is assigned to it, and all nodes together.

Only `book` changes a `NodeAccount`; everything else about it stays as it is for as long as the account is used. A task
that is `leaving` (told to stop, or about to be replaced) takes its room until it is gone, but is no part of the spread
and keeps nobody away.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Self

from msgspec import Struct, field

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import ARCHITECTURE, HOSTNAME, LABEL_PREFIX, NODE_ID, OS, ROLE, Placement, Taint
from swarmlet.model.spec import ALL_DEVICES, Resources

Allocated = Mapping[str, tuple[str, ...]]
"""By kind, the ids of things of which each is one task's at a time."""

NOTHING_RESERVED = Resources()
ANYWHERE = Placement()


class PlacementRequest(Struct, frozen=True):
    service: ServiceId
    reservations: Resources = NOTHING_RESERVED
    placement: Placement = ANYWHERE
    priority: int = 0
    image: str = ""
    volumes: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    """Of its node, which it writes to."""
    host_ports: tuple[int, ...] = ()
    """Bound on the node itself, which has each of them once."""
    allocated: Allocated = field(default_factory=dict)
    """Of a task that has a place: what is its own."""
    on_every_node: bool = False
    """It is a global service's and for its node's own sake: a cordon does not keep it away."""
    is_single: bool = False
    """Its service has no other task, which could have the same volumes on another node."""
    data_nodes: frozenset[NodeId] = frozenset()
    """The nodes that hold its data. With one it can run only there; with several, nowhere."""

    @property
    def repels(self) -> list[tuple[str, ServiceId]]:
        """What it does not bear beside it: the attribute that makes a place, and the service."""
        return [
            (wish.per, ServiceId(wish.service)) for wish in self.placement.affinities if wish.away and wish.required
        ]


class NodeAccount(Struct):
    id: NodeId
    name: str
    status: NodeStatus
    liveness: Liveness | None
    """None: the failure detector here has not heard of it yet."""
    capacity: Resources | None
    """None: its facts have not arrived yet."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Those in effect: its own, with those that people set over them, and `zone` from its configuration."""
    role: str = ""
    os: str = ""
    architecture: str = ""
    taints: tuple[Taint, ...] = ()
    cordoned: bool = False
    too_old: bool = False
    """It does not understand the cluster's feature level."""
    disk_failed: bool = False
    downs: int = 0
    """How often it went down of late."""
    images: frozenset[str] = frozenset()
    images_missed: frozenset[str] = frozenset()
    """Those that it has tried to get of late, and could not."""
    volumes: frozenset[str] = frozenset()
    """And paths that tasks have written to."""
    reserved_cpus: float = 0.0
    reserved_memory_bytes: int = 0
    reserved_devices: dict[str, int] = field(default_factory=dict)
    device_ids: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Of the kinds that it names."""
    held: dict[tuple[str, str], int] = field(default_factory=dict)
    """By kind and id, to how many tasks it is allocated; to more than one after a mishap."""
    unnamed_devices: dict[str, int] = field(default_factory=dict)
    """By kind, how many tasks reserve some of which nobody here can say which they are."""
    host_ports: dict[int, int] = field(default_factory=dict)
    """How many want each: tasks, and the host itself; more than one after a mishap."""
    tasks: int = 0
    tasks_of: dict[ServiceId, int] = field(default_factory=dict)
    """Per service, the tasks that are to stay."""
    repelled: dict[tuple[str, ServiceId], int] = field(default_factory=dict)
    """How many of its tasks keep a service away, by the attribute that makes a place."""
    bookings: int = 0
    """How often something was assigned or released: whether it is as it was when somebody looked."""

    def devices(self, kind: str) -> int:
        """How many it has, whoever has reserved them."""
        return self.capacity.devices.get(kind, 0) if self.capacity else 0

    def attribute(self, name: str) -> str:
        """Empty where the node has nothing to say there."""
        if name.startswith(LABEL_PREFIX):
            return self.labels.get(name[len(LABEL_PREFIX) :], "")
        own = {NODE_ID: self.id, HOSTNAME: self.name, ROLE: self.role, OS: self.os, ARCHITECTURE: self.architecture}
        return own.get(name, "")

    def book(self, request: PlacementRequest, count: int = 1, leaving: bool = False) -> None:
        """Count one more task (1), or one less (-1), which is the exact inverse."""
        reserved = request.reservations
        self.bookings += 1
        self.reserved_cpus += count * reserved.cpus
        self.reserved_memory_bytes += count * reserved.memory_bytes
        self.tasks += count
        for kind, wanted in reserved.devices.items():
            number = self.devices(kind) if wanted == ALL_DEVICES else wanted
            self.reserved_devices[kind] = self.reserved_devices.get(kind, 0) + count * number
            if kind not in request.allocated:
                self.unnamed_devices[kind] = self.unnamed_devices.get(kind, 0) + count
        for kind, ids in request.allocated.items():
            for each in ids:
                self.held[kind, each] = self.held.get((kind, each), 0) + count
        for port in request.host_ports:
            self.host_ports[port] = self.host_ports.get(port, 0) + count
        if not leaving:
            self.tasks_of[request.service] = self.tasks_of.get(request.service, 0) + count
            if request.placement.affinities:
                for place in request.repels:
                    self.repelled[place] = self.repelled.get(place, 0) + count

    def with_tasks_of(self, account: "NodeAccount") -> Self:
        """Count what another account of the same node does, and go on from there alone."""
        self.reserved_cpus, self.reserved_memory_bytes = account.reserved_cpus, account.reserved_memory_bytes
        self.reserved_devices, self.held = dict(account.reserved_devices), dict(account.held)
        self.unnamed_devices, self.host_ports = dict(account.unnamed_devices), dict(account.host_ports)
        self.tasks, self.tasks_of, self.repelled = account.tasks, dict(account.tasks_of), dict(account.repelled)
        return self

    def find_device(self, kind: str, wanted: str) -> str:
        """The id that is meant by what a task asks for: the same, or a CDI name that ends so. Empty: there is none."""
        ids = self.device_ids.get(kind, ())
        return wanted if wanted in ids else next((each for each in ids if each.endswith(f"={wanted}")), "")

    def is_held(self, kind: str, id_: str) -> bool:
        return self.held.get((kind, id_), 0) > 0


Counts = dict[str, int]
"""By the value of the attribute that makes a place."""


class Places(Struct, frozen=True):
    """One attribute's values, and how many tasks of one kind are in each place. Live."""

    of: Mapping[NodeId, str]
    counts: Counts

    def count(self, node: NodeAccount) -> int:
        return self.counts.get(self.of[node.id], 0)


class Cluster:
    """All nodes, and what is counted over places: groups of them with one value of an attribute.

    Counts are made when first asked for and kept up to date as tasks are booked through here.
    """

    def __init__(self, nodes: Iterable[NodeAccount]) -> None:
        self.nodes = {node.id: node for node in nodes}
        self.downs_max = max((node.downs for node in self.nodes.values()), default=0)
        self._total: Counter[ServiceId] = Counter()
        """Tasks of each service that are to stay: most services are asked for before they have any."""
        self._values: dict[str, dict[NodeId, str]] = {}
        self._tasks: dict[ServiceId, dict[str, Counts]] = defaultdict(dict)
        self._repelled: dict[ServiceId, dict[str, Counts]] = defaultdict(dict)
        for node in self.nodes.values():
            self._total.update(node.tasks_of)
            for (per, service), count in node.repelled.items():
                self._repel(node, per, service, count)

    def values(self, per: str) -> Mapping[NodeId, str]:
        """The attribute's value on every node."""
        if per not in self._values:
            self._values[per] = {node.id: node.attribute(per) for node in self.nodes.values()}
        return self._values[per]

    def tasks(self, per: str, service: ServiceId) -> Places:
        """Tasks of the service that are to stay."""
        values = self.values(per)
        if per not in self._tasks[service]:
            counts: Counts = {}
            for node in self.nodes.values() if self._total[service] else ():
                if count := node.tasks_of.get(service, 0):
                    counts[values[node.id]] = counts.get(values[node.id], 0) + count
            self._tasks[service][per] = counts
        return Places(values, self._tasks[service][per])

    def repelled(self, service: ServiceId) -> dict[str, Places]:
        """By attribute, the tasks that keep the service away from their places."""
        if service not in self._repelled:
            return {}
        return {per: Places(self.values(per), counts) for per, counts in self._repelled[service].items()}

    def book(self, node: NodeAccount, request: PlacementRequest, count: int, leaving: bool) -> None:
        node.book(request, count, leaving)
        if leaving:
            return
        self._total[request.service] += count
        if request.service in self._tasks:
            for per, counts in self._tasks[request.service].items():
                value = self._values[per][node.id]
                counts[value] = counts.get(value, 0) + count
        if request.placement.affinities:
            for per, service in request.repels:
                self._repel(node, per, service, count)

    def _repel(self, node: NodeAccount, per: str, service: ServiceId, count: int) -> None:
        counts = self._repelled[service].setdefault(per, {})
        value = self.values(per)[node.id]
        counts[value] = counts.get(value, 0) + count
