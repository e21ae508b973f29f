"""The indexed view of all nodes and tasks (`view.task`) that a reconcile pass reads."""

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.exclusive import ExclusiveTaskLeases
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, ObservedNode, ObservedState, TaskStatus
from swarmlet.model.service.job import RunId
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned
from swarmlet.model.volume_claims import Replica, claims_of, is_node_local
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.isolation import ServiceFault, wrap_errors_as_service_fault
from swarmlet.workloads.controllers.nodes.eligibility import NodeEligibility, find_eviction_reason, is_stop_first
from swarmlet.workloads.controllers.nodes.records import (
    NodeRecord,
    build_scheduler_node,
    node_records,
    node_startup_grace_deadline,
)
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput
from swarmlet.workloads.controllers.view.pods import (
    PodTasks,
    group_pod_tasks,
    include_pod_members,
    pod_key_of,
)
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord, classify_readiness, occupies_node
from swarmlet.workloads.controllers.view.volumes import VolumeRelations
from swarmlet.workloads.scheduler import SchedulerNode

__all__ = ["ClusterView", "TaskReadiness", "TaskRecord"]


NO_RUN = RunId("")
"""The run id of a service's replicas, as opposed to the tasks of a job run or a one-off command."""
FAILURE_DETECTION_S = 2.0
"""The typical time from a node's last sign of life until it is declared down."""


class ClusterView(Struct):
    """Desired and observed state, joined and indexed for a reconcile pass, with the pass's wake-up timers."""

    now: float
    settings: ControllerSettings
    state: ClusterState
    nodes: Mapping[NodeId, NodeRecord]
    voters: Container[NodeId]
    """The nodes that vote in Raft, for `node.role` constraints."""
    eligibility: NodeEligibility
    """Which nodes may run which services, ignoring capacity."""
    volumes: VolumeRelations
    quarantined: frozenset[ServiceId] = frozenset()
    """The services that this pass leaves unchanged because reconciling them failed (see `isolation`)."""
    clock_jumped_at: float = 0.0
    """The time just after the clock last jumped. Deadlines that were running restart from it."""
    tasks: dict[ServiceId, list[TaskRecord]] = field(default_factory=dict)
    """Each service's tasks, oldest first."""
    run_tasks: dict[RunId, list[TaskRecord]] = field(default_factory=dict)
    """Each job run's tasks, oldest first."""
    pods: PodTasks = field(default_factory=PodTasks)
    wake_times: dict[ServiceId | None, float] = field(default_factory=dict)
    """When each service must be reconciled again even if nothing changes. The key None stands for all services."""
    unfinished_drains: frozenset[NodeId] = frozenset()
    """Draining nodes that still run non-global tasks."""
    node_names: dict[NodeId, str] = field(default_factory=dict)
    """Display names: the node's name if it is unique, else its id."""
    services_lacking_images: set[ServiceId] = field(default_factory=set)
    """Services with tasks whose image cannot be pulled."""
    services_in_pods: set[ServiceId] = field(default_factory=set)
    """Services with tasks that share pods."""
    services_with_leases: set[ServiceId] = field(default_factory=set)
    """Services with tasks that must never run twice, and so run under a lease: a time-limited permission to run."""
    services_with_new_successes: set[ServiceId] = field(default_factory=set)
    """Services with tasks whose successful exit is not stored yet."""
    _current_service: ServiceId | None = None
    """The service that is being reconciled (see `service_scope`), to which new timers belong."""
    _runs_by_job: dict[ServiceId, set[RunId]] = field(default_factory=dict)
    """Each job's runs that have tasks."""

    @classmethod
    def from_input(cls, inputs: ReconcileInput) -> "ClusterView":
        """Build the view from a reconcile pass's inputs and set the node-related timers."""
        state = inputs.state
        nodes = node_records(inputs)
        # A quarantined service is left unchanged, because reconciling it has failed. So is the rest of its pod.
        quarantined = include_pod_members(state, inputs.quarantined)
        scheduler_nodes = _build_scheduler_nodes(nodes, inputs.voters, inputs.now, state.active_feature_level)
        volumes = VolumeRelations.of(state)
        view = cls(
            now=inputs.now,
            settings=inputs.settings,
            state=state,
            nodes=nodes,
            voters=inputs.voters,
            eligibility=NodeEligibility(scheduler_nodes, volumes.pinned),
            volumes=volumes,
            quarantined=quarantined,
            clock_jumped_at=inputs.clock_jumped_at,
            node_names=_choose_display_names(nodes),
        )

        # Pods and drains are derived from the task records, so those come first.
        services_with_tasks = {task.value.service for task in state.tasks.values()}
        view.refresh_tasks(services_with_tasks, inputs.observed, inputs.leases)
        view.pods = group_pod_tasks(state, view.tasks, quarantined)
        view.unfinished_drains = frozenset(view.nodes_still_draining())
        view._schedule_node_timers(inputs.listening_since)
        return view

    def _schedule_node_timers(self, listening_since: float | None) -> None:
        """Request a reconcile pass for each time at which a node or its tasks change state without an event."""
        # Some tasks may run only while their node renews a lease. If the node's agent has stopped, nothing renews it,
        # and the task counts as lost when the lease ends.
        for records in self.tasks.values():
            for task in records:
                has_agent_stopped = task.node is not None and task.node.node.status is NodeStatus.LEFT
                if task.lease_end and has_agent_stopped:  # `lease_end` is 0 for a task without a lease
                    self.schedule_reconcile(task.lease_end)

        for record in self.nodes.values():
            node = record.node
            if node.drain is not None and node.drain.deadline is not None:
                self.schedule_reconcile(node.drain.deadline)
            # The tasks of a stopped agent count as lost when its grace period ends.
            if node.status is NodeStatus.LEFT:
                self.schedule_reconcile(node.status_since + self.settings.agent_grace_s)
            # A node that is stored as UP but was never heard from gets some time to start before it is marked down.
            # That time runs only while the leader receives gossip, which it has done since `listening_since`.
            if listening_since is not None and record.is_up and record.observed is None:
                self.schedule_reconcile(node_startup_grace_deadline(node, listening_since, self.settings))

    def data_of(self, service: Service, slot: int) -> list[Volume]:
        """Return the existing local volumes that tie the replica with index `slot` to a node, if any."""
        if service.spec.mode is ServiceMode.GLOBAL:
            # A global service has separate volumes on each node, so they never restrict where it runs.
            return []
        claims = claims_of(self.state, service, slot)
        local_names = {claim.name for claim in claims if is_node_local(self.state, claim)}
        volumes = []
        for name in sorted(local_names):
            stored = self.state.volumes.get(name)
            if stored and stored.value.is_provisioned:
                volumes.append(stored.value)
        return volumes

    def requires_stop_first(self, service: Service) -> bool:
        """Return whether a replica's old task must have stopped before its replacement starts."""
        writes_to_volume = service.id in self.volumes.writers
        is_tied_to_local_volume = service.id in self.volumes.pinned
        return is_stop_first(service.spec) or writes_to_volume or is_tied_to_local_volume

    def _is_pinned_by_volumes(self, service: Service, task: Task, node: NodeRecord | None) -> bool:
        """Return whether the task's volumes would force its replacement onto the same node."""
        if not self.volumes.concerns(service.id):
            return False
        if self.data_of(service, task.slot):
            return True

        # The replica has no volume with data yet. It is still tied to the node if it shares volumes or a pod with other
        # replicas.
        replica = Replica(service.id, task.slot)
        colocated_replicas = self.volumes.usage.group_of(replicas=[replica]).replicas  # includes this replica
        if len(colocated_replicas) > 1:
            return True

        # It is also tied to the node if it mounts a host path that has content there.
        has_content_by_path = node.observed.host_paths if node and node.observed else {}
        mounts = self.volumes.usage.claims.get(replica, ())
        return any(has_content_by_path.get(mount.host_path) for mount in mounts)

    def refresh_tasks(
        self, services: Iterable[ServiceId], observed: ObservedState, leases: ExclusiveTaskLeases
    ) -> None:
        """Rebuild the task records of the given services. The caller must then recompute `pods`."""
        for service in sorted(services):
            self._forget_tasks(service)

            # Group the tasks by the run (one execution of a job or one-off command) that they belong to, oldest first.
            records_by_run: dict[RunId, list[TaskRecord]] = defaultdict(list)
            for stored in self.state.all_tasks_of(service):
                record = self._build_task_record(stored, observed, leases)
                records_by_run[stored.value.run].append(record)
                self._index_task(service, record)
            for records in records_by_run.values():
                records.sort(key=lambda record: (record.task.created_at, record.id))

            # Tasks that belong to no run are the service's replicas.
            if NO_RUN in records_by_run:
                self.tasks[service] = records_by_run.pop(NO_RUN)
            if records_by_run:
                self.run_tasks |= records_by_run
                self._runs_by_job[service] = set(records_by_run)

    def _forget_tasks(self, service: ServiceId) -> None:
        """Remove a service's task records from the view and from all its indexes."""
        self.tasks.pop(service, None)
        for run in self._runs_by_job.pop(service, ()):
            del self.run_tasks[run]
        for index in (
            self.services_lacking_images,
            self.services_in_pods,
            self.services_with_leases,
            self.services_with_new_successes,
        ):
            index.discard(service)

    def _index_task(self, service: ServiceId, record: TaskRecord) -> None:
        """Add the task's service to each index that applies, so that such services are found without a scan."""
        task = record.task
        if record.status and record.status.missing_image:
            self.services_lacking_images.add(service)
        if pod_key_of(task):
            self.services_in_pods.add(service)
        if task.template.needs_lease:
            self.services_with_leases.add(service)
        # A successful exit must be stored, so that the work is not repeated if the node fails. Until that has happened,
        # the stored task says that it `may_start`. A job's task is left out, since its run records its outcome.
        is_replica = task.run == NO_RUN
        if is_replica and record.succeeded and task.may_start:
            self.services_with_new_successes.add(service)

    def _build_task_record(
        self, stored: Versioned[Task], observed: ObservedState, leases: ExclusiveTaskLeases
    ) -> TaskRecord:
        """Join a stored task with its node, its reported status and its lease."""
        task = stored.value
        node = self.nodes.get(task.node)
        status = observed.status_of(task)
        # A task that must never run twice runs under a lease, and is killed on its node when the lease ends.
        lease_end = leases.expiry_of(task.id) if task.template.needs_lease else 0.0
        has_lease_ended = lease_end <= self.now
        readiness = classify_readiness(task, node, status, has_lease_ended)

        # A task that has exited is not evicted, because its replacement would repeat the finished work. Nor is the task
        # of a quarantined service, which is left unchanged because reconciling it has failed.
        eviction_reason = ""
        if readiness is not TaskReadiness.ENDED and task.service not in self.quarantined:
            try:
                eviction_reason = self._decide_eviction(task, node, status)
            except Exception as error:
                # Attribute the error to this service, so that the pass can be repeated without it.
                raise ServiceFault(task.service, error) from error

        is_stopped_by_lease = task.desired is DesiredTaskState.STOP and has_lease_ended
        return TaskRecord(task, stored, status, readiness, node, eviction_reason, lease_end, is_stopped_by_lease)

    def _decide_eviction(self, task: Task, node: NodeRecord | None, status: TaskStatus | None) -> str:
        """Return why the task must leave its node; empty if it may stay."""
        stored_service = self.state.services.get(task.service)
        service = stored_service.value if stored_service else None
        reason = find_eviction_reason(task, node, service, self.eligibility, self.now)
        if reason or service is None:
            return reason

        # A task also leaves a node that cannot start it, for example because of a failed disk. That is pointless if its
        # volumes would send the replacement to the same node.
        reason = self.eligibility.cannot_start_reason(task, service.spec, status)
        if reason and self._is_pinned_by_volumes(service, task, node):
            return ""
        return reason

    def update_observed_nodes(self, nodes: Mapping[NodeId, ObservedNode]) -> None:
        """Replace the observed state of the given nodes, whose hardware and labels must be unchanged."""
        records = {id_: replace(self.nodes[id_], observed=node) for id_, node in nodes.items() if id_ in self.nodes}
        self.nodes = {**self.nodes, **records}

        # Update the scheduler's copy of the nodes too, in which only the list of cached images can have changed.
        scheduler_nodes = _build_scheduler_nodes(records, self.voters, self.now, self.state.active_feature_level)
        self.eligibility.update_cached_images(scheduler_nodes)

    def nodes_still_draining(self) -> Iterator[NodeId]:
        """Yield the draining nodes that still run non-global tasks, possibly repeatedly."""
        draining_nodes = {id_ for id_, record in self.nodes.items() if record.node.drain is not None}
        if not draining_nodes:
            return
        for records in (*self.tasks.values(), *self.run_tasks.values()):
            # All records in one list belong to the same service.
            service = self.state.services.get(records[0].task.service)
            if service is not None and service.value.spec.mode is ServiceMode.GLOBAL:
                # Global tasks are not counted. They leave a node last, because other tasks may depend on them.
                continue
            for record in records:
                if record.task.node not in draining_nodes or not occupies_node(record.task, record.status):
                    continue
                # A node's last report may be out of date, for example if the node has been lost since.
                if not record.is_gone and not self.is_task_dead(record):
                    yield record.task.node

    @contextmanager
    def service_scope(self, service: ServiceId) -> Iterator[None]:
        """Mark the block as reconciling one service: its timers belong to that service, and so do its exceptions."""
        outer_service = self._current_service
        self._current_service = service
        try:
            with wrap_errors_as_service_fault(service):
                yield
        finally:
            self._current_service = outer_service

    def schedule_reconcile(self, moment: float) -> None:
        """Ask to reconcile the current service again at `moment`, unless that is past or an earlier time is set.

        Outside of `service_scope`, the request applies to all services.
        """
        if moment > self.now and moment < self.wake_times.get(self._current_service, math.inf):
            self.wake_times[self._current_service] = moment

    def clear_reconcile_timers(self, services: Iterable[ServiceId]) -> None:
        """Clear the services' timers before they are reconciled again."""
        for id_ in services:
            self.wake_times.pop(id_, None)

    def replace_after_s(self, service: Service) -> float:
        """Return how long a node may be silent before the service's tasks on it are replaced."""
        declared_s = service.spec.replace_after_s
        return self.settings.replace_after_s if declared_s is None else declared_s

    def is_overdue(self, record: NodeRecord | None, service: Service) -> bool:
        """Return whether the service should stop waiting for a failed node and replace its tasks there.

        `record` is None if the node was removed from the cluster.
        """
        if record is None:
            return True
        if not record.is_lost:
            return False
        has_agent_stopped = record.node.status is NodeStatus.LEFT
        if has_agent_stopped and service.spec.replace_after_s is None:
            # Such a node counts as lost only after `agent_grace_s`, so the default wait is not added to that.
            return True
        # The wait counts from the node's last sign of life, which was shortly before it was declared down.
        silent_since = record.node.status_since - FAILURE_DETECTION_S
        due_at = silent_since + self.replace_after_s(service)
        self.schedule_reconcile(due_at)
        return self.now >= due_at

    def is_task_dead(self, task: TaskRecord) -> bool:
        """Return whether a task that should stop can be regarded as stopped.

        That is so if its node confirms the stop, is lost, or has not mentioned the task for a long time.
        """
        return not task.should_run and (task.is_gone or self._is_unknown_to_its_node(task))

    def _is_unknown_to_its_node(self, task: TaskRecord) -> bool:
        """Return whether a live node still reports no status for a task, long after the task was marked to stop."""
        if task.status is not None:
            return False
        if task.node is None or task.node.liveness is not Liveness.ALIVE:
            return False
        if task.task.template.needs_lease:
            # Such a task must never run twice, so it counts as stopped only with proof: its node says so, or its lease
            # (a time-limited permission to run) has expired.
            return False
        node_report = task.node.observed.facts if task.node.observed else None
        if node_report is None or node_report.is_new:
            return False  # an agent that has just started may not have reported all its tasks yet
        unknown_at = task.task.stopped_at + self.settings.unknown_after_s
        self.schedule_reconcile(unknown_at)
        return self.now >= unknown_at

    def tasks_of(self, service: ServiceId) -> list[TaskRecord]:
        """Return the service's replica tasks, oldest first."""
        return self.tasks.get(service, [])

    def run_tasks_of(self, job: ServiceId) -> Iterator[TaskRecord]:
        """Yield the tasks of all of a job's runs."""
        for run in sorted(self._runs_by_job.get(job, ())):
            yield from self.run_tasks[run]

    def services_with_tasks(self) -> set[ServiceId]:
        """Return the services and jobs that have tasks, including removed ones."""
        return self.tasks.keys() | self._runs_by_job.keys()

    def node_name(self, node: NodeId) -> str:
        """Return a node's display name. A removed node keeps the name of its identity."""
        if node in self.node_names:
            return self.node_names[node]
        identity = self.state.identities.get(node)
        return identity.value.name if identity else node

    def up_nodes(self) -> list[NodeRecord]:
        """Return the nodes whose status is UP."""
        return [record for record in self.nodes.values() if record.is_up]

    def global_service_nodes(self, service: Service) -> list[NodeRecord]:
        """Return the nodes on which a global service should have a task."""
        if service.is_skipped and service.spec.job is None:
            return []  # this revision has already run to completion on the current data

        # A node may keep a task that it already has, even where it would not accept a new one.
        nodes_with_task = {record.task.node for record in self.tasks_of(service.id) if record.should_run}
        nodes = []
        for record in self.up_nodes():
            has_task = record.node.id in nodes_with_task
            if self.eligibility.allows_service(record.node, service.spec, has_task=has_task):
                nodes.append(record)
        return nodes


def _build_scheduler_nodes(
    nodes: Mapping[NodeId, NodeRecord], voters: Container[NodeId], now: float, feature_level: int
) -> dict[NodeId, SchedulerNode]:
    """Convert node records to the scheduler's representation, without any tasks."""
    return {
        id_: build_scheduler_node(node.node, node.observed, voters, now, feature_level) for id_, node in nodes.items()
    }


def _choose_display_names(nodes: Mapping[NodeId, NodeRecord]) -> dict[NodeId, str]:
    """Return each node's name, or its id if another node has the same name."""
    ids_by_name: dict[str, list[NodeId]] = defaultdict(list)
    for record in nodes.values():
        ids_by_name[record.node.name].append(record.node.id)
    display_names: dict[NodeId, str] = {}
    for name, node_ids in ids_by_name.items():
        for node_id in node_ids:
            display_names[node_id] = name if len(node_ids) == 1 else node_id
    return display_names
