"""This node's Prometheus metrics, read from its state at scrape time instead of being counted separately."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from swarmlet._util.counters import Counters
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.schema import RaftRole
from swarmlet.dataplane.ingress.route_metrics import LATENCY_BUCKETS_S, RouteMetrics
from swarmlet.features.backup_records.records import records_of
from swarmlet.features.backup_records.schedules import is_left_behind
from swarmlet.features.volumes.core.health import find_faults, find_latest_operations, replica_lag_s
from swarmlet.model.ids import stack_of
from swarmlet.model.machines import MachineState
from swarmlet.model.observed import Liveness
from swarmlet.model.spec import get_autoscale_settings
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import REPOSITORY_WATCHES
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.network.routing.reports import DataPlaneReports

VOLUME_METRICS = {
    "used_bytes": "Size of a volume's copy on this node, without snapshots",
    "free_bytes": "Free space of the file system that holds the copy",
    "capacity_bytes": "Size of the file system that holds the copy",
    "lag_seconds": "Upper bound on the age of a replica on this node",
}


class AgentMetricsCollector(Collector):
    """The Prometheus collector for an agent's Raft, store, task and ingress metrics."""

    def __init__(self, agent: AgentContext, counters: Counters) -> None:
        self._agent = agent
        self._counters = counters

    def describe(self) -> Iterable[Metric]:
        """Return no descriptions, so that registration does not trigger a collection."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics."""
        consensus = self._agent.consensus
        yield _gauge("swarmlet_raft_term", "Raft term", consensus.raft.term)
        yield _gauge("swarmlet_raft_commit_index", "Raft commit index", consensus.raft.commit_index)
        yield _gauge("swarmlet_raft_applied_index", "Index applied to the store", consensus.applied_index)
        is_leader = self._agent.raft_roles().get(self._agent.node_id) is RaftRole.LEADER
        yield _gauge("swarmlet_raft_leader", "1 while this node leads", int(is_leader))
        yield _gauge("swarmlet_storage_failed", "1 while the disk takes no writes", int(not consensus.is_participating))
        lost_tail = consensus.raft.lost_tail is not None
        yield _gauge("swarmlet_storage_lost_tail", "1 while the log lacks what was acknowledged", int(lost_tail))
        stalled = consensus.raft.disk_is_stalled
        yield _gauge("swarmlet_storage_stalled", "1 while a write has been under way for seconds", int(stalled))
        yield _gauge("swarmlet_store_revision", "Store revision", consensus.store.revision)
        yield _gauge("swarmlet_store_objects", "Objects in the store", consensus.store.object_count)
        yield _gauge("swarmlet_store_size_bytes", "Size of all objects", consensus.store.size_bytes)
        yield _gauge("swarmlet_store_size_bytes_max", "What is allowed of it", consensus.quota.size_bytes_max)
        yield _gauge("swarmlet_snapshots_taken", "Snapshots taken of the store", consensus.snapshots.taken)
        longest_step_s = consensus.snapshots.longest_step_s
        yield _gauge(
            "swarmlet_snapshot_longest_step_seconds", "Longest hold of the event loop by a snapshot", longest_step_s
        )
        is_diverged = int(consensus.machine.is_diverged)
        yield _gauge("swarmlet_store_diverged", "1 while this node's state differs from the majority's", is_diverged)
        yield _gauge("swarmlet_asyncio_tasks", "Tasks of the agent's event loop", len(asyncio.all_tasks()))
        yield from _observed_metrics(self._agent)
        yield _autoscaling_metrics(self._agent.consensus.replica.state)
        yield from _pool_metrics(self._agent)
        yield from _volume_metrics(self._agent)
        yield from _backup_metrics(self._agent.consensus.replica.state)
        yield _update_metrics(self._agent.consensus.replica.state)
        counter_family = CounterMetricFamily(
            "swarmlet_events", "Internal events by component and name", labels=["component", "name"]
        )
        for component, counters in self._counters().items():
            for name, value in counters.items():
                counter_family.add_metric([component, name], value)
        yield counter_family
        yield from _ingress_metrics(self._agent.get(DataPlaneReports).ingress_metrics)


def _gauge(name: str, help_text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, help_text, value=value)


def render_metrics(agent: AgentContext, counters: Counters) -> bytes:
    """Render all metrics in the Prometheus text format 0.0.4."""
    registry = CollectorRegistry()
    registry.register(AgentMetricsCollector(agent, counters))
    # These two collectors add themselves to the registry.
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    return generate_latest(registry)


def _observed_metrics(agent: AgentContext) -> Iterator[Metric]:
    """Yield node and task metrics. Only local tasks are included, so that scraping all nodes counts none twice."""
    observed = agent.membership.observed()
    local_node = observed.nodes.get(agent.node_id)
    tasks = local_node.tasks if local_node else {}
    problems = local_node.problems if local_node else {}

    # Each gauge is built from a mapping whose keys are tuples of label values. Every liveness is listed, even with 0.
    nodes = Counter[tuple[str, ...]]({(liveness,): 0 for liveness in Liveness})
    nodes.update((node.liveness,) for node in observed.nodes.values())
    yield _labeled_gauge("swarmlet_nodes", "Nodes by liveness, as seen from here", "liveness", nodes)

    needs_reboot = bool(local_node and local_node.facts and local_node.facts.reboot_reason)
    yield GaugeMetricFamily("swarmlet_reboot_required", "Whether this host needs a reboot", value=int(needs_reboot))

    round_trips_s: dict[tuple[str, ...], float] = {}
    for node in observed.nodes.values():
        # Only distant nodes have a distance other than 0.
        if distance_ms := observed.distance_ms(agent.node_id, node.id):
            round_trips_s[(node.name,)] = distance_ms / 1000
    yield _labeled_gauge("swarmlet_peer_round_trip_seconds", "Round-trip time to a distant node", "peer", round_trips_s)

    phases = Counter[tuple[str, ...]]((status.phase,) for status in tasks.values())
    yield _labeled_gauge("swarmlet_tasks", "Tasks of this node by phase", "phase", phases)

    unplaceable_counts = Counter[tuple[str, ...]]()
    for service, problem in problems.items():
        if agent.consensus.replica.state.is_temporary_clone(stack_of(service)):
            continue
        for unplaceable in problem.unplaceable:
            unplaceable_counts[service, unplaceable.reason] += unplaceable.count
    help_text = "Tasks that no node can take, by the rule that refuses the closest ones; told by the leader"
    yield _labeled_gauge("swarmlet_unplaceable_tasks", help_text, "service reason", unplaceable_counts)

    cpus = dict[tuple[str, ...], float]()
    memory = dict[tuple[str, ...], float]()
    for task, status in tasks.items():
        if (usage := observed.usage_of(agent.node_id, task)) is not None:
            cpus[task, status.service] = usage.cpu_milli / 1000
            memory[task, status.service] = usage.memory_bytes
    yield _labeled_gauge("swarmlet_task_cpus", "Processors in use by a task of this node", "task service", cpus)
    yield _labeled_gauge("swarmlet_task_memory_bytes", "Memory in use by a task of this node", "task service", memory)


def _ingress_metrics(routes: Iterable[RouteMetrics]) -> Iterator[Metric]:
    """Yield the ingress request metrics of each route."""
    labels = ["host", "path", "service"]
    help_text = "Requests to the ingress, by class of their response"
    counter_family = CounterMetricFamily("swarmlet_ingress_requests", help_text, labels=[*labels, "status"])
    help_text = "Time until the ingress began to respond"
    latency_family = HistogramMetricFamily("swarmlet_ingress_response_seconds", help_text, labels=labels)
    for route in routes:
        route_labels = (route.host, route.path, route.service)
        for status_class, count in enumerate(route.by_status, 1):
            counter_family.add_metric([*route_labels, f"{status_class}xx"], count)
        bounds = [*map(str, LATENCY_BUCKETS_S), "+Inf"]
        latency_family.add_metric(
            route_labels, list(zip(bounds, accumulate(route.by_time), strict=True)), route.seconds
        )
    yield counter_family
    yield latency_family


def _autoscaling_metrics(state: ClusterState) -> Metric:
    replicas: dict[tuple[str, ...], float] = {}
    for id_, service in state.services.items():
        if (scaling := get_autoscale_settings(service.value.spec)) is not None:
            replicas[id_, "current"] = service.value.spec.replicas
            replicas[id_, "min"] = scaling.replicas_min
            replicas[id_, "max"] = scaling.replicas_max
    help_text = "Replicas of an autoscaled service, and their bounds"
    label_names = "service kind"  # separated by spaces, in the order of each key's parts
    return _labeled_gauge("swarmlet_autoscaled_replicas", help_text, label_names, replicas)


def _update_metrics(state: ClusterState) -> Metric:
    check_times: dict[tuple[str, ...], float] = {}
    for repository, watch in state.tables[REPOSITORY_WATCHES].objects.items():
        check_times[(repository,)] = watch.value.checked_at
    help_text = "When an upstream repository was last checked for updates with success"
    return _labeled_gauge("swarmlet_update_check_timestamp_seconds", help_text, "repository", check_times)


def _pool_metrics(agent: AgentContext) -> Iterator[Metric]:
    """Yield the machine counts, limits, costs and problems of each node pool."""
    snapshot = agent.take_snapshot()
    pools = snapshot.state.node_pools
    machines = [stored.value for stored in snapshot.state.machines.values()]

    # Every pool is listed in every state, so that no series disappears at 0.
    counts = Counter[tuple[str, ...]]()
    for name in pools:
        for state in MachineState:
            counts[name, state] = 0
    counts.update((machine.pool, machine.state) for machine in machines)
    yield _labeled_gauge("swarmlet_pool_machines", "Machines of a node pool by state", "pool state", counts)

    limits: dict[tuple[str, ...], float] = {(name,): stored.value.max_count for name, stored in pools.items()}
    yield _labeled_gauge("swarmlet_pool_machines_max", "Maximum count of a node pool", "pool", limits)

    costs: dict[tuple[str, ...], float] = {(name,): 0.0 for name in pools}
    for machine in machines:
        costs[(machine.pool,)] += machine.offer.hourly_cost or 0.0
    yield _labeled_gauge(
        "swarmlet_pool_hourly_cost", "Sum of the known prices of a node pool's machines", "pool", costs
    )

    problems = Counter[tuple[str, ...]](
        (decision.pool, decision.problem) for decision in snapshot.pool_decisions if decision.problem
    )
    yield _labeled_gauge(
        "swarmlet_pool_problems", "Problems of a node pool, according to the leader", "pool kind", problems
    )


def _volume_metrics(agent: AgentContext) -> Iterator[Metric]:
    """Yield the size and lag of the volume copies on this node, and the faults of all volumes.

    Every node reports all faults, because the node that holds a faulty volume may be down. The clones of
    rehearsals and backup tests are left out, so that no alert rule fires for them.
    """
    inputs = agent.take_snapshot().reconcile_input
    values: dict[str, dict[tuple[str, ...], float]] = {name: {} for name in VOLUME_METRICS}
    faults: dict[tuple[str, ...], float] = {}
    latest_operations = find_latest_operations(inputs.state)
    usage = VolumeUsage(inputs.state)
    # Keys are tuples of label values: (volume, kind) for a fault, and (volume, role) for a copy on this node.
    for name, stored in inputs.state.volumes.items():
        volume = stored.value
        if inputs.state.is_temporary_clone(volume.stack):
            continue
        for fault in find_faults(inputs, volume, latest_operations.get(volume.id), usage):
            faults[name, fault.kind] = 1
        if report := inputs.observed.copy_report(agent.node_id, volume.id):
            readings = (report.used_bytes, report.free_bytes, report.capacity_bytes, replica_lag_s(inputs, report))
            for metric, value in zip(VOLUME_METRICS, readings, strict=True):
                if value is not None:
                    values[metric][name, report.role] = value
    for metric, help_text in VOLUME_METRICS.items():
        yield _labeled_gauge(f"swarmlet_volume_{metric}", help_text, "volume role", values[metric])
    yield _labeled_gauge(
        "swarmlet_volume_fault", "1 while a volume has a fault, as seen from here", "volume kind", faults
    )

    undelivered: dict[tuple[str, ...], float] = {}
    for name, stored in inputs.state.volumes.items():
        if delivery := stored.value.delivery:
            undelivered[(name,)] = delivery.conflict_count
    help_text = "Changes in a relative directory that its volume has not taken"
    yield _labeled_gauge("swarmlet_volume_undelivered_files", help_text, "volume", undelivered)


def _backup_metrics(state: ClusterState) -> Iterator[Metric]:
    """Yield the time of each volume's newest backup, and whether its last backup, check or test restore failed."""
    last_success_times: dict[tuple[str, ...], float] = {}
    failed: dict[tuple[str, ...], float] = {}
    for name, stored in records_of(state).items():
        if name not in state.volumes:
            continue
        record = stored.value
        volume_id = state.volumes[name].value.id
        newest_backup = record.newest_of(volume_id)
        last_test = record.last_test_of(volume_id)
        last_success_times[(name,)] = newest_backup.created_at if newest_backup else 0
        is_suspect = bool(newest_backup and newest_backup.warning)
        has_failed_test = bool(last_test and last_test.error)
        is_flawed = is_suspect or bool(record.copy_error)
        if (is_flawed or has_failed_test) and is_left_behind(state, state.volumes[name].value, newest_backup):
            is_flawed = has_failed_test = False
        failed[name, "backup"] = bool(record.error) or is_flawed
        failed[name, "check"] = bool(record.check_error or record.missing)
        failed[name, "test"] = has_failed_test

    yield _labeled_gauge(
        "swarmlet_backup_last_success_seconds", "Unix time of a volume's newest backup", "volume", last_success_times
    )
    yield _labeled_gauge(
        "swarmlet_backup_failed", "1 if the last backup, check or test restore failed", "volume step", failed
    )


def _labeled_gauge(
    name: str, help_text: str, labels: str, values: Mapping[tuple[str, ...], float]
) -> GaugeMetricFamily:
    """Build a gauge. `labels` has the label names separated by spaces, and `values` is keyed by the label values."""
    family = GaugeMetricFamily(name, help_text, labels=labels.split())
    for label_values, value in sorted(values.items()):
        family.add_metric(label_values, value)
    return family
