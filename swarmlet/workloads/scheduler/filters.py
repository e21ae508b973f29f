"""Scheduler filters. Each takes a task's request and yields checks that return why a node rejects the task, or None.

As in Kubernetes, anti-affinity is symmetric: a task is never placed beside one that excludes it. A service's own tasks
count only for an anti-affinity to itself.
"""

from collections.abc import Callable, Iterator

from swarmlet.model.host_devices import list_missing_devices
from swarmlet.model.ids import ServiceId, stack_of
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.model.service.placement import (
    LABEL_PREFIX,
    NODE_ID,
    ServiceAffinity,
    split_platform,
)
from swarmlet.workloads.scheduler.devices import CAPACITY_UNKNOWN, devices_fit
from swarmlet.workloads.scheduler.nodes import ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.rules import NodeFilter

CPU_TOLERANCE = 1e-6
"""Tolerance for floating-point sums of CPU fractions such as 0.1."""
MIB = 1024 * 1024
GIB = 1024 * MIB
LACKS_LOG = "does not receive the cluster's log"
ENGINE_DAMAGED = "has a damaged container engine"
DISK_FAILED = "has a disk that is not writable, or recently was not"

NodeFilters = Iterator[NodeFilter]


def data_locality(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that do not hold all of the task's data, where it would start on an empty or stale copy."""
    data_nodes = request.data_nodes

    def refusal(node: SchedulerNode) -> str | None:
        if node.id not in data_nodes:
            return "does not have its data"
        is_data_split = len(data_nodes) > 1  # the task's volumes are on different nodes, so no node has them all
        return "has only part of its data" if is_data_split else None

    if data_nodes:
        yield NodeFilter(refusal)


def placement_group(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that do not suit the other tasks with which this task shares new volumes.

    Those tasks must all run on one node. The caller has already worked out which nodes are unsuitable, and why.
    """
    if refusals := request.group_refusals:
        yield NodeFilter(lambda node: refusals.get(node.id))


# Node status, cordons and taints


def node_is_up(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that the cluster state records as down or as having left."""
    reasons = {NodeStatus.DOWN: "is down", NodeStatus.LEFT: "has left"}
    yield NodeFilter(lambda node: reasons.get(node.status), is_static=True)


def node_is_alive(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that the failure detector does not currently see as alive."""
    reasons = {
        None: "has not reported yet",
        Liveness.SUSPECT: "is not responding (suspected down)",
        Liveness.DEAD: "is not responding",
        Liveness.LEFT: "is not responding",
    }
    yield NodeFilter(lambda node: reasons.get(node.liveness), is_static=True)


def node_version(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes whose software is too old for the features in use, since they might not decode the task."""
    yield NodeFilter(
        lambda node: "runs an older version than the cluster needs" if node.is_below_feature_level else None,
        is_static=True,
    )


def node_cordon(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject cordoned nodes, except for global services and resumed tasks."""
    if not request.is_global and not request.has_container:
        yield NodeFilter(lambda node: "is cordoned" if node.cordoned else None, is_static=True)


def taint_toleration(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes with a taint that the task does not tolerate."""
    if request.has_container:
        return  # a task is never resumed on a node whose taint would evict it
    placement = request.placement

    def refusal(node: SchedulerNode) -> str | None:
        for taint in node.taints:
            if not placement.tolerates(taint):
                return f"has the taint {taint}, which is not tolerated"
        return None

    yield NodeFilter(refusal, is_static=True)


# Node attributes


def platform_matches(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes whose operating system or architecture differs from the service's `platform`."""
    if not request.placement.platform:
        return
    os, architecture = split_platform(request.placement.platform)

    def refusal(node: SchedulerNode) -> str | None:
        # An empty architecture means that the service names only an operating system.
        if node.os == os and architecture in ("", node.architecture):
            return None
        platform = f"is {node.os}/{node.architecture}" if node.os else "has a platform that is not known yet"
        return f"{platform}, not {request.placement.platform}"

    yield NodeFilter(refusal, is_static=True)


def image_architecture(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes of an architecture that the image is not built for."""
    architectures = request.placement.architectures
    if architectures is None:
        return

    def refusal(node: SchedulerNode) -> str | None:
        if node.architecture and node.architecture not in architectures:
            return f"is {node.os}/{node.architecture}, which the image is not built for"
        return None

    yield NodeFilter(refusal, is_static=True)


def placement_constraints(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that violate any of `deploy.placement.constraints`."""
    constraints = request.placement.constraints

    def refusal(node: SchedulerNode) -> str | None:
        for constraint in constraints:
            value = node.attribute(constraint.attribute)
            if constraint.is_satisfied_by(value):
                continue
            if value:
                return f"{constraint} is not satisfied: it is {value}"
            if constraint.attribute.startswith(LABEL_PREFIX):
                return f"{constraint} is not satisfied: it has no such label"
            return f"{constraint} is not satisfied: that is not known yet"
        return None

    if constraints:
        yield NodeFilter(refusal, is_static=True)


def host_devices_exist(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that are known to lack one of the task's paths below /dev."""

    def refusal(node: SchedulerNode) -> str | None:
        missing_paths = list_missing_devices(request.device_paths, node.reported_paths)
        return f"has no {format_name_list(missing_paths)}" if missing_paths else None

    if request.device_paths:
        yield NodeFilter(refusal, is_static=True)


# Affinity and anti-affinity


def service_affinity(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that violate a required affinity to another service."""
    for affinity in request.placement.affinities:
        if affinity.required and not affinity.anti:
            count = build_affinity_counter(affinity, cluster)
            yield _build_presence_filter(count, f"no task of {affinity.service}", affinity.per, reject_if_present=False)


def service_anti_affinity(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that violate a required anti-affinity to a service."""
    for affinity in request.placement.affinities:
        if affinity.required and affinity.anti:
            count = build_affinity_counter(affinity, cluster)
            yield _build_presence_filter(count, f"a task of {affinity.service}", affinity.per, reject_if_present=True)


def existing_anti_affinity(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes where an existing task has a required anti-affinity to this service."""
    for topology_key, domain_counts in cluster.anti_affinity_counts(request.service).items():
        yield _build_presence_filter(
            domain_counts.count, "a task with an anti-affinity to it", topology_key, reject_if_present=True
        )


def build_affinity_counter(affinity: ServiceAffinity, cluster: ClusterTopology) -> Callable[[SchedulerNode], int]:
    """Return a function that counts the tasks of the affinity's service in a node's topology domain (zone or node)."""
    service = ServiceId(affinity.service)
    if affinity.per == NODE_ID:
        return lambda node: node.task_count_by_service.get(service, 0)
    return cluster.task_counts_by_domain(affinity.per, service).count


def _build_presence_filter(
    count: Callable[[SchedulerNode], int], subject: str, topology_key: str, *, reject_if_present: bool
) -> NodeFilter:
    """Build a filter that rejects a node depending on whether certain tasks run in its topology domain.

    Args:
        count: Returns the number of those tasks in a node's domain.
        subject: The start of the rejection message, such as "a task of shop.db".
        topology_key: The node attribute that defines the domain, such as the zone.
        reject_if_present: True to reject domains with such tasks (anti-affinity), False to reject those without.
    """

    def refusal(node: SchedulerNode) -> str | None:
        has_such_tasks = count(node) > 0
        is_rejected = has_such_tasks if reject_if_present else not has_such_tasks
        return f"{subject} is {describe_domain(topology_key, node)}" if is_rejected else None

    return NodeFilter(refusal, topology_key)


def describe_domain(topology_key: str, node: SchedulerNode) -> str:
    """Describe a node's topology domain for a message: "there" for the node itself, or "where ATTRIBUTE is VALUE"."""
    return (
        "there" if topology_key == NODE_ID else f"where {topology_key} is {node.attribute(topology_key) or 'not set'}"
    )


# Remaining capacity


def per_node_limit(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that have reached the service's `max_replicas_per_node`."""
    limit = request.placement.per_node_max
    service = request.service

    def refusal(node: SchedulerNode) -> str | None:
        count = node.task_count_by_service.get(service, 0)
        return None if count < limit else f"has {count} of its tasks, and the limit per node is {limit}"

    if limit:
        yield NodeFilter(refusal)


def image_available(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that recently failed to pull the task's image and still lack it.

    Only failures in the task's own stack count. Otherwise another stack could keep this task off a node by failing on
    purpose, for example with `pull_policy: never`.
    """
    image = request.image
    stack = stack_of(request.service)

    def refusal(node: SchedulerNode) -> str | None:
        has_failed = (stack, image) in node.failed_pulls and image not in node.images
        return "could not pull the image" if has_failed else None

    # A task whose volumes are on one node cannot run elsewhere, so that node has to try the pull again.
    if not request.data_nodes and any(node.failed_pulls for node in cluster.nodes.values()):
        yield NodeFilter(refusal)


def engine_intact(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes whose engine cannot run the task's image, unless the task is global or its volumes are there."""

    def refusal(node: SchedulerNode) -> str | None:
        return ENGINE_DAMAGED if request.image in node.damaged_images else None

    is_tied_to_node = request.is_global or request.data_nodes
    if not is_tied_to_node and any(node.damaged_images for node in cluster.nodes.values()):
        yield NodeFilter(refusal)


def disk_writable(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes with a failed disk, unless the task has no alternative: it is global or its volumes are there."""

    def refusal(node: SchedulerNode) -> str | None:
        return DISK_FAILED if node.disk_failed else None

    is_tied_to_node = request.is_global or request.data_nodes
    if not is_tied_to_node and any(node.disk_failed for node in cluster.nodes.values()):
        yield NodeFilter(refusal)


def receives_log(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes that do not receive the Raft log, because they would never learn of the task.

    Global tasks and tasks with local volumes are exempt, because they cannot run on another node.
    """

    def refusal(node: SchedulerNode) -> str | None:
        return LACKS_LOG if node.lacks_log else None

    is_tied_to_node = request.is_global or request.data_nodes
    if not is_tied_to_node and any(node.lacks_log for node in cluster.nodes.values()):
        yield NodeFilter(refusal)


def host_ports_free(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes on which a host port of the task (`network_mode: host`) is already in use."""
    ports = request.host_ports

    def refusal(node: SchedulerNode) -> str | None:
        for port in ports:
            if node.host_ports.get(port, 0):
                return f"port {port} is in use on the node"
        return None

    if ports:
        yield NodeFilter(refusal)


def resources_fit(request: PlacementRequest, cluster: ClusterTopology) -> NodeFilters:
    """Reject nodes without enough unreserved CPU or memory for the task's reservations."""
    cpus = request.reservations.cpus
    memory_bytes = request.reservations.memory_bytes
    if not cpus and not memory_bytes:
        return

    def refusal(node: SchedulerNode) -> str | None:
        capacity = node.capacity
        if capacity is None:
            return CAPACITY_UNKNOWN
        free_cpus = capacity.cpus - node.reserved_cpus
        free_bytes = capacity.memory_bytes - node.reserved_memory_bytes
        lacks_cpus = cpus and cpus > free_cpus + CPU_TOLERANCE
        lacks_memory = memory_bytes and memory_bytes > free_bytes
        if not lacks_cpus and not lacks_memory:
            return None

        shortages = []
        if lacks_cpus:
            unit = "CPU" if cpus == 1 else "CPUs"
            shortages.append(f"needs {_format_cpus(cpus)} {unit}, {_format_cpus(max(free_cpus, 0))} free")
        if lacks_memory:
            shortages.append(f"needs {format_size(memory_bytes)} of memory, {format_size(max(free_bytes, 0))} free")
        return " and ".join(shortages)

    yield NodeFilter(refusal)


def _format_cpus(value: float) -> str:
    """Format a CPU count with at most two decimals and no trailing zeros."""
    return f"{value:.2f}".rstrip("0").rstrip(".")


ELIGIBILITY_FILTERS = (platform_matches, image_architecture, placement_constraints, host_devices_exist)
"""The filters on a node's static attributes, regardless of load, liveness, cordons and taints."""

FILTERS = (
    data_locality,
    node_is_up,
    node_is_alive,
    node_version,
    node_cordon,
    taint_toleration,
    *ELIGIBILITY_FILTERS,
    placement_group,
    service_affinity,
    service_anti_affinity,
    existing_anti_affinity,
    per_node_limit,
    image_available,
    engine_intact,
    disk_writable,
    receives_log,
    host_ports_free,
    devices_fit,
    resources_fit,
)
"""In evaluation order: the first rejection is reported. Operator decisions come before transient conditions."""
