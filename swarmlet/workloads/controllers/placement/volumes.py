"""Decide where a new task's volumes allow it to run, and assign them in the transaction that creates it.

- A replica whose volumes are assigned goes to their node or waits, and so does its pod.
- A replica whose volumes are not assigned follows the rest of its placement group. The first member placed picks a node
  that suits the whole group. If the group has host paths, it picks a node on which they have content.
- A volume is assigned once it is provisioned, and before that as long as a task that should run was created with it.
- A pass assigns a volume at most once. Other tasks of its group follow in the next pass, which that write triggers.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, cached_property

from msgspec import Struct, field

from swarmlet.model.ids import NO_NODE, NodeId, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volume_claims import (
    PlacementGroup,
    Replica,
    VolumeClaim,
    blocking_operation,
    claims_of,
    host_path_of,
    is_node_local,
)
from swarmlet.model.volumes import Volume, VolumeClass, VolumeRef
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.nodes.records import build_placement_request
from swarmlet.workloads.controllers.placement.groups import group_refusals
from swarmlet.workloads.controllers.placement.reservations import CapacityReservations
from swarmlet.workloads.controllers.services.plan import MissingTask, Plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord
from swarmlet.workloads.controllers.view.volumes import excludes_earlier_writers
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.controllers.volumes.companions import find_destination, list_companion_names
from swarmlet.workloads.controllers.volumes.provisioning import build_volume
from swarmlet.workloads.controllers.volumes.writers import find_earlier_writer
from swarmlet.workloads.scheduler import PlacementRequest


class VolumeNeeds(Struct):
    """The volumes that a new task will mount, and how they restrict the choice of its node."""

    service: Service
    claims: Sequence[VolumeClaim]
    """The task's mounts, each with the name of the volume behind it."""
    group: PlacementGroup
    """The volumes and replicas that must be on the same node as the task, because they share volumes or a pod."""
    assigned: Sequence[Volume] = ()
    """The volumes that already have a node, on which the task must therefore run."""
    refusals: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes on which the group's volumes must not be created, with reasons."""


class VolumeAssigner:
    """The assigner of volumes to the new tasks of one reconcile pass."""

    def __init__(self, view: ClusterView, reservations: CapacityReservations, pods: Mapping[PodKey, NodeId]) -> None:
        """Prepare for one pass. `pods` maps each pod instance to its node, and the caller keeps it up to date."""
        self._view = view
        self._reservations = reservations
        self._pod_nodes = pods
        self._assigned_in_this_pass: dict[str, NodeId] = {}
        """The nodes that this pass has already chosen for new volumes, by their names and host paths."""
        # Cache these lookups. All replicas of a service may be in one placement group, and computing it again for each
        # replica would take quadratic time.
        self._group_of = cache(view.volumes.usage.group_of)
        self._host_paths = cache(self._find_host_paths)
        self._companion_names = cache(lambda stack: list_companion_names(view.state, list_services(view.state, stack)))

    def needs_of(self, plan: Plan, missing_task: MissingTask) -> VolumeNeeds | None:
        """Return the volume requirements of a new task, or None if it cannot be created in this pass.

        If the task has to wait for longer than one pass, the reason is added to the plan's report.
        """
        view = self._view
        state = view.state
        # The missing task may be of an older revision, of which only the task template applies. All other settings come
        # from the current service.
        service = state.services[missing_task.service.id].value
        replica_index, node = missing_task.key
        is_global = service.spec.mode is ServiceMode.GLOBAL  # its replicas are identified by node instead of by index
        replica = Replica(service.id, slot=0, node=node) if is_global else Replica(service.id, replica_index)
        is_job_or_one_off = bool(plan.run_id)

        # Find the task's claims: its mounts, each with the name of the volume behind it.
        claims = claims_of(state, service, replica_index, node, missing_task.service.spec.template)
        if is_job_or_one_off:
            # These tasks get their anonymous volumes from the container engine.
            claims = [claim for claim in claims if not claim.is_anonymous]

        # Find the task's placement group: all the replicas and volumes that must be on the same node because they are
        # connected through node-local volumes.
        local_names = tuple(claim.name for claim in claims if is_node_local(state, claim))
        group = self._group_of(local_names)
        if replica not in group.replicas:
            # The volumes' group lacks this replica, as when it mounts no local volume. Add it, with its pod.
            group = self._group_of(local_names, (replica,))
        needs = VolumeNeeds(service, claims, group)
        volume_names = [*group.volumes, *(claim.name for claim in claims)]

        if self._is_any_assigned_in_this_pass(volume_names):
            # This reconcile pass has just chosen a node for one of the volumes. Committing that choice triggers another
            # pass, which places this task on the same node.
            return None
        if obstacle := waits.describe_unusable_claim(state, claims):
            plan.blocked_reason = f"{describe_vacancy(view, missing_task)} waits, {obstacle}"
            plan.report.add_message(plan.blocked_reason)
            return None

        # Find the volumes that already have a node. Those of the pod's other members count, as a pod runs on one node.
        needs.assigned = self._find_assigned([*local_names, *self._volumes_of_pod_partners(missing_task)])

        # The task waits while an operation such as a move is using a volume, or while an old task may still write to
        # a volume.
        wait_reason = blocking_operation(state, volume_names)
        if not wait_reason:
            replaced_replica = None if is_job_or_one_off else replica  # a job's task or a command replaces no task
            wait_reason = self._describe_earlier_writer(claims, replaced_replica)
        if wait_reason:
            self._report_wait(plan, missing_task, wait_reason)
            return None

        # A global service's task has a fixed node, so only the names of its volumes remain to be chosen.
        if replica.node:
            needs.claims = [self._first_copy_if_suitable(claim, node) for claim in claims]
            return needs
        # Nothing more is needed if the task's volumes have decided its node, or if no local volume is involved.
        if needs.assigned or not group.volumes:
            return needs

        # None of the task's own volumes has a node yet, so the rest of its group restricts the choice.
        if self._assigned_in_this_pass.keys() & self._host_paths(group):
            return None  # this pass has just chosen a node for one of the group's host paths; the next pass continues
        if wait_reason := self._restrict_to_group(needs):
            self._report_wait(plan, missing_task, wait_reason)
            return None
        return needs

    def find_companion_nodes(self, needs: VolumeNeeds) -> frozenset[NodeId]:
        """Return the nodes of the volumes that should fail over together with a task's new ones."""
        names = self._companion_names(needs.service.stack)
        if names.isdisjoint(needs.group.volumes):
            return frozenset()
        nodes = {find_destination(self._view.state, volume) for volume in self._find_assigned(names)}
        nodes.update(self._assigned_in_this_pass[name] for name in names if name in self._assigned_in_this_pass)
        return frozenset(nodes)

    def _report_wait(self, plan: Plan, missing_task: MissingTask, reason: str) -> None:
        """Add the reason why a task cannot be created yet to its service's problem report."""
        plan.report.add_message(f"{describe_vacancy(self._view, missing_task)} waits: {reason}")

    def assign(self, needs: VolumeNeeds, node: NodeId) -> tuple[dict[str, VolumeRef], Transaction]:
        """Assign volumes to a new task on `node`.

        Returns the volumes by mount target, and a transaction that creates the new ones and requires the existing ones
        to be unchanged.
        """
        state = self._view.state
        step = Transaction((), ())
        volumes: dict[str, Volume] = {}
        # Each claim is one mount. A task may mount a volume several times, but the volume is handled only once.
        claims_by_name = {claim.name: claim for claim in needs.claims}
        for name, claim in claims_by_name.items():
            stored = state.volumes.get(name)
            if stored and (stored.value.is_provisioned or self._find_assigned([name])):
                # The volume exists (is provisioned), or its node is about to create it. Require it to be unchanged, so
                # that a leader with outdated state cannot start the task on a node from which it has since moved.
                volumes[name] = stored.value
                guards = [stored.unchanged_precondition]
                # The progress of an operation on the volume is stored separately, so it needs its own guard.
                if operation := state.volume_operations.get(stored.value.operation):
                    guards.append(operation.unchanged_precondition)
                step = step.with_preconditions(*guards)
            else:
                # The volume is new or holds no data yet, so it is created on the task's node.
                volumes[name] = build_volume(needs.service, claim, node, self._view.now)
                step = step.merge(build_write(volumes[name], stored))
                self._assigned_in_this_pass[name] = node
                if claim.host_path:
                    self._assigned_in_this_pass[claim.host_path] = node

        # If other replicas must share these new volumes' node (the placement group), keep room for them there.
        is_first_of_group = not needs.assigned and len(needs.group.replicas) > 1
        creates_volumes = bool(step.operations)
        if is_first_of_group and creates_volumes:
            self._reserve_for_other_members(needs, node)
        volumes_by_target = {claim.mount.target: volumes[claim.name].ref for claim in needs.claims}
        return volumes_by_target, step

    def _is_any_assigned_in_this_pass(self, volume_names: Iterable[str]) -> bool:
        """Return whether this pass has already chosen a node for one of the named volumes."""
        for name in volume_names:
            # A global service has a copy of its volume on each node, called NAME~node-ID. One of the copies may be
            # called just NAME instead (see `_first_copy_if_suitable`), so both names are checked.
            plain_name = name.partition("~node-")[0]
            if name in self._assigned_in_this_pass or plain_name in self._assigned_in_this_pass:
                return True
        return False

    def _restrict_to_group(self, needs: VolumeNeeds) -> str:
        """Restrict `needs` to the nodes that suit the task's placement group, when its own volumes have no node yet.

        The group consists of the replicas that must share a node because they share volumes or a pod. Returns why the
        task must wait, or an empty string if it can be placed.
        """
        group = needs.group
        # The group's node is decided as soon as one of its volumes or pods has a node.
        group_volumes = self._find_assigned(group.volumes)
        if group_volumes:
            group_node = group_volumes[0].node
            needs.assigned = [volume for volume in group_volumes if volume.node == group_node]
            return ""
        pod_node = self._node_of_pods(group)
        if pod_node is not None:
            other_nodes = self._view.nodes.keys() - {pod_node}
            needs.refusals = dict.fromkeys(other_nodes, "does not run the pod that needs its volumes")
            return ""

        # No member of the group has a node yet, so this task's node will be the node of all members. Rule out the nodes
        # that lack the content of the group's host paths, and the nodes without room for the whole group.
        refusals, wait_reason = self._host_path_refusals(group)
        if not wait_reason:
            refusals = self._capacity_refusals(group, refusals)
        needs.refusals = refusals
        return wait_reason

    def _capacity_refusals(self, group: PlacementGroup, refusals: dict[NodeId, str]) -> dict[NodeId, str]:
        """Return `refusals` plus the nodes that cannot run the whole group, each with a reason.

        The resources of lower-priority tasks count as available only if no node would be left otherwise.
        """
        if len(group.replicas) == 1:
            return refusals  # the scheduler checks a single task itself
        state = self._view.state
        capacity = self._reservations.ledger
        allocations = self._reservations.allocations.all(self._view)  # the resources that existing tasks occupy
        refusals_without_preemption = group_refusals(state, group, capacity, allocations, may_preempt=False) | refusals
        some_node_accepts = len(refusals_without_preemption) < len(self._view.nodes)
        if some_node_accepts:
            return refusals_without_preemption
        return group_refusals(state, group, capacity, allocations, may_preempt=True) | refusals

    def _host_path_refusals(self, group: PlacementGroup) -> tuple[dict[NodeId, str], str]:
        """Rule out nodes for a group that mounts host paths, so that it runs where those paths have their content.

        Returns the rejected nodes with their reasons, and a reason to wait if nodes have yet to report (otherwise
        empty).
        """
        view = self._view
        paths = self._host_paths(group)
        if not paths:
            return {}, ""
        refusals = self._nodes_with_another_copy(group, paths)

        # Each node reports whether the host paths have content on it. Collect the reports of all eligible nodes.
        specs = [view.state.services[service].value.spec for service in group.services]
        reports: dict[NodeId, Mapping[str, bool]] = {}  # for each node, whether each path has content
        for node, record in view.nodes.items():
            if not record.is_up or node in refusals:
                continue
            violates_constraints = any(view.eligibility.ineligibility_reason(spec, node) for spec in specs)
            if not violates_constraints:
                reports[node] = record.observed.host_paths if record.observed else {}

        # With several eligible nodes, wait until each has reported on all paths, since the content may be on any of
        # them.
        unreported_nodes = [view.node_name(node) for node, report in reports.items() if not paths.issubset(report)]
        if unreported_nodes and len(reports) > 1:
            return {}, f"{waits.list_names(unreported_nodes)} must first report whether {min(paths)} has content there"

        # Accept only the nodes on which the most paths have content.
        content_counts: dict[NodeId, int] = {}
        for node, report in reports.items():
            content_counts[node] = sum(report.get(path, False) for path in paths)
        highest_count = max(content_counts.values(), default=0)
        if highest_count:
            best_nodes = [view.node_name(node) for node, count in content_counts.items() if count == highest_count]
            path_names = waits.list_names(sorted(paths))
            reason = f"lacks the content of {path_names}, which is on {waits.list_names(best_nodes)}"
            for node, count in content_counts.items():
                if count < highest_count:
                    refusals[node] = reason
        return refusals, ""

    def _nodes_with_another_copy(self, group: PlacementGroup, paths: frozenset[str]) -> dict[NodeId, str]:
        """Return the nodes on which another replica already uses one of the host paths for its own copy of a volume.

        Placing the group there would make two replicas share a directory that each should have to itself.
        """
        # When each replica has its own copy of a volume, the first is called NAME and the others NAME~INDEX. Strip the
        # index to recognize copies of the same volume.
        plain_names = set()
        for name in group.volumes:
            prefix, _, suffix = name.rpartition("~")
            plain_names.add(prefix if suffix.isdigit() else name)

        # Look for such a copy that is outside this group and uses one of the paths.
        refusals = {}
        for name, stored in self._view.state.volumes.items():
            volume = stored.value
            if volume.path not in paths or name in group.volumes:
                continue
            is_first_copy = name in plain_names
            name_without_index, _, _ = name.rpartition("~")
            is_later_copy = volume.slot > 1 and name_without_index in plain_names  # `slot` is the replica index
            if is_first_copy or is_later_copy:
                refusals[volume.node] = f"has {volume.path} as the copy of another replica"
        return refusals

    def _find_host_paths(self, group: PlacementGroup) -> frozenset[str]:
        """Return the host paths that the group's replicas mount."""
        paths = set()
        for replica in group.replicas:
            for claim in self._view.volumes.usage.claims.get(replica, ()):
                if claim.host_path:
                    paths.add(claim.host_path)
        return frozenset(paths)

    def _first_copy_if_suitable(self, claim: VolumeClaim, node: NodeId) -> VolumeClaim:
        """Choose the name of a global service's volume on one node: NAME if possible, otherwise the per-node name.

        A global service has a separate copy of the volume on each node, and only one copy can be called NAME. Other
        services that mount NAME must run on that copy's node. So this node's copy gets the name only if it is still
        free and the node accepts all those services.
        """
        view = self._view
        free_plain_name = claim.first_copy
        if not free_plain_name:
            return claim  # there is no choice of name, for example because another node already has NAME
        dependent_services = view.volumes.usage.group_of([free_plain_name]).services
        for service in dependent_services:
            spec = view.state.services[service].value.spec
            if not view.eligibility.accepts_new_tasks(node, spec):
                return claim
        return claim.as_first_copy()

    def _reserve_for_other_members(self, needs: VolumeNeeds, node: NodeId) -> None:
        """Reserve capacity on the node for the group's other members, so that no other service takes it first."""
        for replica in needs.group.replicas:
            template = self._view.state.services[replica.service].value.spec.template
            # Pod members are skipped, because their capacity is reserved when their pod is placed.
            if replica.service != needs.service.id and not template.pod:
                request = build_placement_request(replica.service, template)
                # The placeholder takes only the member's resources and host ports.
                resources = PlacementRequest(replica.service, request.reservations, host_ports=request.host_ports)
                self._reservations.hold_capacity((replica.service, replica.slot), node, resources)

    def _volumes_of_pod_partners(self, missing_task: MissingTask) -> list[str]:
        """Return the names of the volumes that the other members of the missing task's pod instance mount."""
        pod = missing_task.pod
        if pod is None:
            return []
        names: list[str] = []
        for member in self._view.pods.members.get((pod.stack, pod.pod), ()):
            if member.id != missing_task.service.id:
                claims = self._view.volumes.usage.claims.get(Replica(member.id, pod.slot), ())
                names += [claim.name for claim in claims]
        return names

    def _node_of_pods(self, group: PlacementGroup) -> NodeId | None:
        """Return the node of a pod instance in the group that already has tasks, if any."""
        for replica in group.replicas:
            service = self._view.state.services[replica.service].value
            pod = PodKey(service.stack, service.spec.template.pod, replica.slot)
            if pod in self._view.pods.leaving:
                continue  # the instance is being evicted from its node
            # An instance is on the node of its oldest task. Without any, it may have been placed earlier in this pass.
            oldest_task = self._view.pods.anchors.get(pod)
            node = oldest_task.task.node if oldest_task else self._pod_nodes.get(pod)
            if node:
                return node
        return None

    def _find_assigned(self, names: Iterable[str]) -> list[Volume]:
        """Return the named volumes whose node is settled. Network volumes have no node and are skipped."""
        assigned = []
        for name in dict.fromkeys(names):
            stored = self._view.state.volumes.get(name)
            if stored is None or stored.value.volume_class is VolumeClass.NETWORK:
                continue
            volume = stored.value
            # A volume that its node has not created (provisioned) yet holds no data. It may still be given to another
            # node, unless an operation uses it or a task is about to create it.
            if (
                volume.is_provisioned
                or volume.operation
                or _is_needed_by_starting_task(volume, self._tasks_by_volume[volume.name])
            ):
                assigned.append(volume)
        return assigned

    def _describe_earlier_writer(self, claims: Iterable[VolumeClaim], replica: Replica | None) -> str:
        """Describe an old task that may still write to a volume of the new task; empty if there is none.

        `claims` are the new task's mounts. `replica` is its replica, or None for a job's task or a one-off command.
        """
        view = self._view
        for claim in claims:
            if not excludes_earlier_writers(view.state, claim):
                continue  # the mount is read-only, or a network share that allows concurrent writers
            # A task can reach the same files by the volume's name or by its host path. The index has both as keys.
            tasks = self._tasks_by_volume[claim.name] + self._tasks_by_volume[claim.host_path]
            fixed_node = replica.node if replica is not None else NO_NODE  # set only for a global service
            if fixed_node and is_node_local(view.state, claim):
                # A global service has a separate copy of the volume on each node, so other nodes' tasks do not matter.
                tasks = [record for record in tasks if record.task.node == fixed_node]
            if writer := find_earlier_writer(view, claim, replica, tasks, self._tasks_stopped_in_this_pass):
                location = f"{writer.task.service} on {view.node_name(writer.task.node)}"
                return f"task {writer.id} of {location} may still write to volume {claim.name}"
        return ""

    @cached_property
    def _tasks_by_volume(self) -> Mapping[str, list[TaskRecord]]:
        """The tasks that mount each volume, by its name and by its host path."""
        # Collect the tasks of both services and job runs.
        tasks_with_volumes: list[TaskRecord] = []
        for records in (*self._view.tasks.values(), *self._view.run_tasks.values()):
            tasks_with_volumes += [record for record in records if record.task.volumes]
        tasks_with_volumes.sort(key=lambda record: record.id)

        tasks_by_volume = defaultdict[str, list[TaskRecord]](list)
        for record in tasks_with_volumes:
            task = record.task
            names = {ref.name for ref in task.volumes.values()}
            host_paths = {host_path_of(mount, task.slot) for mount in task.template.mounts}
            host_paths.discard("")  # stands for a mount without a host path
            for name_or_path in host_paths | names:
                tasks_by_volume[name_or_path].append(record)
        return tasks_by_volume

    @cached_property
    def _tasks_stopped_in_this_pass(self) -> frozenset[TaskId]:
        """The tasks that this pass has decided to stop."""
        return self._reservations.plans.collect_stopped_tasks()


def node_for_one_off(view: ClusterView, service: Service) -> NodeId:
    """Choose the node for a one-off command of a global service, which determines the volumes that it mounts.

    Nodes that accept new tasks are preferred, and among them those that already run the service.
    """
    nodes_with_task = {record.task.node for record in view.tasks_of(service.id) if record.should_run}

    def suitability(node: NodeId) -> tuple[bool, bool]:
        return view.eligibility.accepts_new_tasks(node, service.spec), node in nodes_with_task

    return max(view.nodes, key=suitability, default=NO_NODE)


def _is_needed_by_starting_task(volume: Volume, tasks: Iterable[TaskRecord]) -> bool:
    """Return whether one of the tasks is about to start with this volume, so that its node will create it."""
    for record in tasks:
        if not record.should_run or record.readiness is TaskReadiness.LOST:
            continue
        # Compare ids rather than names: a volume that is given to another node keeps its name but gets a new id.
        if any(ref.id == volume.id for ref in record.task.volumes.values()):
            return True
    return False


def describe_vacancy(view: ClusterView, missing_task: MissingTask) -> str:
    """Name a missing task for a message: by its node in a global service, otherwise by its replica index."""
    slot, node = missing_task.key
    return f"the task on {view.node_name(node)}" if node else f"replica {slot}"
