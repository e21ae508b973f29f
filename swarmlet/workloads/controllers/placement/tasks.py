"""Choose a node for each missing task of a reconcile pass, and build the transaction that creates the task.

Replicas without any task are placed before any rollout, by priority. Tasks that do not fit may reserve capacity (see
`reservations`). Each creation is guarded by its service, its node and the absence of its key. Volumes restrict the
choice of node and are assigned in the same step (see `volumes`).

All members of a pod instance run on one node:

- The first member placed picks a node that fits the whole pod and satisfies every member. Capacity is then held there
  for members that are pending (`depends_on`) or being replaced.
- Later members join that node even if it is cordoned. Nothing is added while the pod is being evicted.

A replica with a stopped task tries that task's node first, and resumes the task there (see `kept_containers`).

Task ids are deterministic: two leaders that see the same empty slot derive the same id, and the store rejects the
second creation. The id includes the slot's previous task, which is always kept (see `dead_tasks`), so later tasks get
new ids.
"""

import hashlib
from collections.abc import Container, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import NO_NODE, NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import TASKS, Service, Task
from swarmlet.model.observed import UnplaceableTasks
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import RevisionPrecondition, Transaction, build_write
from swarmlet.model.volumes import VolumeRef
from swarmlet.workloads.controllers.nodes.records import NodeRecord, build_placement_request, merge_pod_request
from swarmlet.workloads.controllers.placement.reservations import CapacityReservations
from swarmlet.workloads.controllers.placement.volumes import (
    VolumeAssigner,
    VolumeNeeds,
    describe_vacancy,
    node_for_one_off,
)
from swarmlet.workloads.controllers.services import eviction, kept_containers, revision_history
from swarmlet.workloads.controllers.services.plan import MissingTask, Plan, ServicePlan, TaskCreation
from swarmlet.workloads.controllers.services.revision_history import TIMESTAMP_STEP_S
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey, pod_key_of
from swarmlet.workloads.controllers.view.task import TaskRecord
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.controllers.volumes.provisioning import lease_anonymous_volumes
from swarmlet.workloads.scheduler import PlacementRequest, SuccessfulPlacement, Unplaceable
from swarmlet.workloads.scheduler.filters import data_locality, placement_group
from swarmlet.workloads.scheduler.rules import rule_display_name

TASK_ID_CHARACTERS = 12
COLLISIONS_MAX = 100
"""The limit on attempts to derive an unused task id. Ids have 48 bits, so reaching it indicates a bug."""


class _PlacementResults(Struct):
    """The scheduler's results for a group of identical tasks."""

    placed: list[tuple[MissingTask, SuccessfulPlacement]] = field(default_factory=list)
    waiting_count: int = 0
    """The number of tasks that do not fit yet, but have reserved the capacity that stopping tasks will free."""
    refusals: list[Unplaceable] = field(default_factory=list)
    """The nodes' reasons from each failed attempt. Identical tasks after a failure are not attempted."""
    unplaced_count: int = 0
    """The number of tasks that found neither a node nor a reservation."""

    def add(self, other: "_PlacementResults") -> None:
        """Add the waiting and unplaced tasks of `other` to these results. Its placed tasks are not copied."""
        self.waiting_count += other.waiting_count
        self.unplaced_count += other.unplaced_count
        self.refusals += other.refusals


class TaskPlacer:
    """The placer that assigns one reconcile pass's new tasks to nodes."""

    def __init__(self, view: ClusterView, reservations: CapacityReservations) -> None:
        self.view = view
        self.reservations = reservations
        self._pod_nodes: dict[PodKey, NodeId] = {}
        """The current or planned node of each pod instance (the tasks that share one network namespace)."""
        self._pod_guards: dict[PodKey, RevisionPrecondition] = {}
        """For each running pod instance, the precondition that one of its tasks is unchanged.

        The creation of a new member includes it, so that the member cannot join an instance that was stopped meanwhile.
        """
        self._volumes = VolumeAssigner(view, reservations, self._pod_nodes)
        for pod, oldest_task in view.pods.anchors.items():
            self._register_existing_pod(pod, oldest_task.task.node)

    def _register_existing_pod(self, pod: PodKey, node: NodeId) -> None:
        """Record the node of a running pod instance, and reserve capacity there for its members that have no task."""
        plans = self.reservations.plans.services
        members = self.view.pods.members.get((pod.stack, pod.pod), ())
        if any(member.id not in plans for member in members):
            # This is an incremental pass that does not cover the pod. Nothing needs to be reserved then, because any
            # pass that places a task covers all pods.
            return

        # Find the instance's tasks that stay on the node. A plan's `slots` holds each replica's tasks, without those
        # that this pass stops. Its keys are (replica index, node), where only a global service sets the node.
        slot_key = (pod.slot, NO_NODE)
        remaining_tasks: list[TaskRecord] = []
        for member in members:
            for record in plans[member.id].slots.get(slot_key, ()):
                is_in_pod = pod_key_of(record.task) == pod
                if is_in_pod and record.task.node == node:
                    remaining_tasks.append(record)
        if not remaining_tasks:
            # No task ties the instance to this node any more, so it may be placed on any node.
            return

        self._pod_nodes[pod] = node
        self._pod_guards[pod] = remaining_tasks[0].unchanged_precondition
        # A missing member can run nowhere else, so other services must not fill the node before it is placed.
        for member in members:
            has_task = slot_key in plans[member.id].slots
            is_desired_replica = pod.slot <= member.spec.replicas  # replica indexes start at 1
            if is_desired_replica and not has_task:
                self._reserve_placeholder(pod, member)

    def place_missing_tasks(self, plan: ServicePlan, *, surge: bool) -> None:
        """Choose nodes for a service's new tasks, and report those that do not fit.

        A surge task starts alongside the old task that it replaces. `surge` selects whether this call places the surge
        tasks or all the others.
        """
        # Group the missing tasks by revision, because tasks are placed in batches with identical requirements. A pod
        # instance that is being evicted gets no new members.
        missing_by_revision: dict[RevisionHash, list[MissingTask]] = {}
        for missing_task in plan.vacancies:
            is_surge_task = missing_task.overlaps_old_task
            is_pod_evicted = missing_task.pod in self.view.pods.leaving
            if is_surge_task == surge and not is_pod_evicted:
                missing_by_revision.setdefault(missing_task.service.revision, []).append(missing_task)
        for missing_tasks in missing_by_revision.values():
            # Stopped tasks come first, so that no new task takes their room.
            missing_tasks.sort(key=lambda missing_task: missing_task.stopped_task is None)
            self.place(plan, missing_tasks, f"{plan.desired_replicas} tasks")

    def place(self, plan: Plan, missing_tasks: Sequence[MissingTask], total_text: str) -> None:
        """Place new tasks with identical requirements on nodes.

        `total_text` completes messages such as "2 of 5 tasks can't be placed", where it is "5 tasks".
        """
        if not missing_tasks:
            return
        service = missing_tasks[0].service
        request = build_placement_request(service.id, service.spec.template, service.spec)
        may_use_volumes = bool(service.spec.template.mounts) or self.view.volumes.concerns(service.id)
        if not may_use_volumes:
            self._place_anywhere(plan, missing_tasks, request, total_text)
            return

        # Each replica may have volumes of its own, and thus its own choice of nodes.
        unrestricted: list[MissingTask] = []
        failures = _PlacementResults()
        for unbound_task in missing_tasks:
            missing_task = self._bind_global_one_off(unbound_task)
            volume_needs = self._volumes.needs_of(plan, missing_task)
            if volume_needs is None:
                # The task's volumes are not available yet, so a later pass places it.
                continue
            has_volumes_on_a_node = bool(volume_needs.assigned)
            # New volumes matter if the task mounts them (`claims`), or if those of related tasks rule out nodes.
            is_affected_by_new_volumes = bool(volume_needs.claims or volume_needs.refusals)
            if has_volumes_on_a_node:
                self._place_with_existing_volumes(plan, missing_task, request, volume_needs)
            elif is_affected_by_new_volumes:
                results = self._place_with_new_volumes(plan, missing_task, request, volume_needs)
                failures.add(results)
            else:
                unrestricted.append(missing_task)
        example_task = missing_tasks[-1]  # the tasks are identical, so any one stands for all in the report
        self._report_unplaced(plan, example_task, request, failures, total_text)
        if unrestricted:
            self._place_anywhere(plan, unrestricted, request, total_text)

    def _bind_global_one_off(self, missing_task: MissingTask) -> MissingTask:
        """Choose the node in advance for a one-off command of a global service. Other tasks are unchanged.

        A global service has separate volumes on each node, so the node determines which volumes the command mounts.
        """
        service = self.view.state.services[missing_task.service.id].value
        slot, bound_node = missing_task.key
        has_volumes_per_node = service.spec.mode is ServiceMode.GLOBAL and service.id in self.view.volumes.users
        is_replica = bool(bound_node)  # a global service's replicas are bound to a node, but its commands are not
        if is_replica or not has_volumes_per_node:
            return missing_task
        return replace(missing_task, key=(slot, node_for_one_off(self.view, service)))

    def _place_with_existing_volumes(
        self, plan: Plan, missing_task: MissingTask, request: PlacementRequest, volume_needs: VolumeNeeds
    ) -> None:
        """Place a task on the node that stores its volumes, or report why that node cannot take it."""
        data_nodes = frozenset(volume.node for volume in volume_needs.assigned)
        request = replace(request, data_nodes=data_nodes)
        results = self._schedule(plan, [missing_task], request)
        self._add_creations(plan, results, volume_needs)
        if results.waiting_count or results.unplaced_count:
            self._report_wait_for_data_node(plan, missing_task, request, volume_needs, results)

    def _report_wait_for_data_node(
        self,
        plan: Plan,
        missing_task: MissingTask,
        request: PlacementRequest,
        volume_needs: VolumeNeeds,
        results: _PlacementResults,
    ) -> None:
        """Explain in the plan's report why a task does not fit on the data node, which stores its volumes."""
        # There is normally one data node. If there are several, `describe_wait_for_data_node` says so below.
        data_node = min(volume.node for volume in volume_needs.assigned)
        node_name = self.view.node_name(data_node)
        replica_name = describe_vacancy(self.view, missing_task)
        is_bound_elsewhere = missing_task.node is not None and missing_task.node != data_node

        # The wait is temporary if stopping tasks will make room. That is checked only for a task that may use the data
        # node and does not start alongside the old task that it replaces.
        has_reserved_capacity = results.waiting_count > 0
        may_await_stops = not missing_task.overlaps_old_task and not is_bound_elsewhere
        if has_reserved_capacity or (may_await_stops and self.reservations.fits_after_stops(request, data_node)):
            plan.report.add_message(f"{replica_name} waits until other tasks on {node_name} have stopped")
            return

        # Otherwise the replica is blocked. Report why the node with its volumes rejects it.
        if data_node in self.view.nodes:
            # The scheduler gives no reason for the data's node if the task or its pod is bound to a different one.
            reason_if_untried = "another node" if is_bound_elsewhere else "the rest of its pod is on another node"
            refusal = results.refusals[0].reasons.get(data_node, reason_if_untried)
        else:
            refusal = waits.REMOVED
        explanation = waits.describe_wait_for_data_node(self.view, volume_needs.assigned, refusal)
        plan.blocked_reason = f"{replica_name} waits, {explanation}"
        plan.report.add_message(plan.blocked_reason)
        plan.report.per_node.setdefault(node_name, refusal)

        # The report also counts the unplaceable tasks, by the scheduler rule that rejects them. If its last entry is
        # for the same rule, add this task to that entry's count.
        entries = plan.report.unplaceable
        rule = rule_display_name(data_locality)
        count = 1
        if entries and entries[-1].reason == rule:
            count += entries.pop().count
        entries.append(UnplaceableTasks(count=count, reason=rule, reservations=request.reservations))

    def _place_with_new_volumes(
        self, plan: Plan, missing_task: MissingTask, request: PlacementRequest, volume_needs: VolumeNeeds
    ) -> _PlacementResults:
        """Place a task whose volumes do not exist yet, on a node that also suits all tasks that will share them."""
        companion_nodes = self._volumes.find_companion_nodes(volume_needs)
        request_with_volumes = replace(request, group_refusals=volume_needs.refusals, companion_nodes=companion_nodes)
        results = self._schedule(plan, [missing_task], request_with_volumes)
        self._add_creations(plan, results, volume_needs)

        # If every node is ruled out for the group of tasks that share the volumes, say so. The failure would otherwise
        # be puzzling, because this task alone might fit.
        group = volume_needs.group
        refusals = volume_needs.refusals
        is_every_node_refused = bool(refusals) and self.view.nodes.keys() <= refusals.keys()
        if len(group.replicas) > 1 and is_every_node_refused:
            reasons = [f"{self.view.node_name(node)} {reason}" for node, reason in sorted(refusals.items())]
            plan.report.add_message(
                f"no node can run all {len(group.replicas)} tasks of {waits.list_names(group.services)}, "
                f"which must share one because of volume {waits.list_names(group.volumes)}: {waits.list_names(reasons)}"
            )
        return results

    def _place_anywhere(
        self, plan: Plan, missing_tasks: Sequence[MissingTask], request: PlacementRequest, total_text: str
    ) -> None:
        """Place tasks that no volume restricts, and report those that do not fit."""
        results = self._schedule(plan, missing_tasks, request)
        self._report_unplaced(plan, missing_tasks[-1], request, results, total_text)
        self._add_creations(plan, results)

    def _schedule(
        self, plan: Plan, missing_tasks: Sequence[MissingTask], request: PlacementRequest
    ) -> _PlacementResults:
        """Reserve a node for each of the identical tasks.

        For a task that does not fit now, try to reserve capacity that stopping or preempted tasks will free.
        """
        results = _PlacementResults()
        # Once all nodes have refused one task, they will refuse the identical tasks after it, so the refusal is reused.
        # That holds even after a preemption, because the preempted tasks take longer than this pass to stop.
        earlier_refusal: Unplaceable | None = None
        placement: SuccessfulPlacement | Unplaceable
        for index, missing_task in enumerate(missing_tasks):
            if self.reservations.is_preemption_exhausted:
                break  # preemption per reconcile pass is limited, so the next pass places the remaining tasks

            container_placement = self._place_in_container(missing_task, request)
            if isinstance(container_placement, SuccessfulPlacement):
                placement = container_placement
            elif container_placement is not None and self._waits_for_container(missing_task, request):
                self._wait_for_container(plan, missing_task, request, container_placement, results)
                continue
            else:
                placement = self._place_new_container(missing_task, request, earlier_refusal)

            if isinstance(placement, SuccessfulPlacement):
                self.reservations.record_placement(placement)
                results.placed.append((missing_task, placement))
                continue

            # The task does not fit now. If it was to replace an old task that rebalancing moves to a specific node
            # (`relocate_to`), cancel that move and keep the old task.
            old_task = missing_task.evicted_task
            if old_task is not None and old_task.task.relocate_to:
                plan.cancelled_evictions.append(old_task)
                continue

            # Try to make room by preemption. A task that starts alongside its old task does not preempt, because the
            # old task still serves. Neither does a pod member, which is useless without the rest of its pod.
            may_preempt = not missing_task.overlaps_old_task and not missing_task.pod
            if may_preempt and self.reservations.reserve(plan, request, missing_task.node):
                results.waiting_count += 1
                if not missing_task.node:
                    earlier_refusal = placement  # all nodes have refused, so the next task need not ask them again
                continue

            # The task cannot be placed, and `placement` holds the nodes' reasons.
            results.refusals.append(placement)
            results.unplaced_count += 1
            # A later replica with a container of its own may still fit, since its node may be cordoned.
            could_use_any_node = missing_task.node is None and not missing_task.pod and not missing_task.stopped_task
            if could_use_any_node:
                # No node fits this task, so none fits the identical ones after it.
                untried_count = len(missing_tasks) - index - 1
                results.unplaced_count += untried_count
                break
        return results

    def _place_new_container(
        self, missing_task: MissingTask, request: PlacementRequest, earlier_refusal: Unplaceable | None
    ) -> SuccessfulPlacement | Unplaceable:
        """Place a task on the node that the task itself, its pod or its volumes dictate, or else on the best one."""
        capacity = self.reservations.ledger
        if missing_task.node:
            return capacity.place_on(missing_task.node, request)
        if missing_task.pod:
            return self._place_in_pod(missing_task.pod, missing_task.service, request)
        if request.data_nodes:
            # The volumes are normally on one node. If they are on several, none fits, so it is enough to try one.
            return capacity.place_on(min(request.data_nodes), request)
        return earlier_refusal or capacity.place(request)

    def _place_in_container(
        self, missing_task: MissingTask, request: PlacementRequest
    ) -> SuccessfulPlacement | Unplaceable | None:
        """Try to place a replica on the node of its stopped container. Return None if it cannot use that container."""
        stopped = missing_task.stopped_task
        if stopped is None or not kept_containers.is_node_usable(stopped):
            return None
        # A container's devices are fixed, so the task needs the same ones.
        reservations = request.reservations
        device_ids = {**reservations.device_ids, **stopped.task.devices}
        reservations = reservations.model_copy(update={"device_ids": device_ids})
        request = replace(request, reservations=reservations, has_container=True)
        if missing_task.pod is None:
            return self.reservations.ledger.place_on(stopped.task.node, request)
        if self._pod_nodes.get(missing_task.pod, stopped.task.node) != stopped.task.node:
            return None  # the rest of its pod runs elsewhere
        return self._place_in_pod(missing_task.pod, missing_task.service, request, stopped.task.node)

    def _waits_for_container(self, missing_task: MissingTask, request: PlacementRequest) -> bool:
        """Return whether a replica waits for its container's node. One that has no choice of node waits anyway."""
        stopped = missing_task.stopped_task
        has_choice_of_node = not (missing_task.node or request.data_nodes or request.group_refusals)
        service = self.view.state.services[missing_task.service.id].value
        return stopped is not None and has_choice_of_node and kept_containers.is_awaited_on_its_node(stopped, service)

    def _wait_for_container(
        self,
        plan: Plan,
        missing_task: MissingTask,
        request: PlacementRequest,
        refusal: Unplaceable,
        results: _PlacementResults,
    ) -> None:
        """Make room on the node of a replica's container by preemption, or else report why the replica waits."""
        assert missing_task.stopped_task is not None
        node = missing_task.stopped_task.task.node
        if not missing_task.pod and self.reservations.reserve(plan, replace(request, has_container=True), node):
            results.waiting_count += 1
            return
        node_name = self.view.node_name(node)
        replica_name = describe_vacancy(self.view, missing_task)
        plan.blocked_reason = f"{replica_name} waits for room on {node_name}, which has its container"
        plan.report.add_message(
            f"{plan.blocked_reason} ('swarmlet restart --rolling --force {plan.service.id}' gives it up)"
        )
        plan.report.per_node.setdefault(node_name, refusal.reasons[node])

    def _find_pod_containers(self, pod: PodKey) -> NodeId | None:
        """Return the node on which a pod instance has stopped containers that its members can resume, if any."""
        for member in self.view.pods.members[pod.stack, pod.pod]:
            member_plan = self.reservations.plans.services.get(member.id)
            kept_tasks = member_plan.kept_tasks.get((pod.slot, NO_NODE), ()) if member_plan else ()
            if stopped := kept_containers.select_container(kept_tasks, member):
                return stopped.task.node
        return None

    def _place_in_pod(
        self, pod: PodKey, service: Service, request: PlacementRequest, required_node: NodeId | None = None
    ) -> SuccessfulPlacement | Unplaceable:
        """Place a member on the node of its pod instance. The first member chooses that node for all."""
        capacity = self.reservations.ledger
        if pod not in self._pod_nodes:
            # This is the first member, so look for a node that meets the combined requirements of all members.
            members = self.view.pods.members[pod.stack, pod.pod]
            pod_request = merge_pod_request(request, members)
            pod_placement: SuccessfulPlacement | Unplaceable | None = None
            if container_node := required_node or self._find_pod_containers(pod):
                pod_placement = capacity.place_on(container_node, replace(pod_request, has_container=True))
            if pod_placement is None or (isinstance(pod_placement, Unplaceable) and required_node is None):
                pod_placement = capacity.place(pod_request)
            if isinstance(pod_placement, Unplaceable):
                return pod_placement
            # The node fits the whole pod. Replace that combined reservation with one placeholder per member, because
            # the members are placed one at a time.
            capacity.release(pod_placement.node, pod_placement.request)
            self._pod_nodes[pod] = pod_placement.node
            for member in members:
                self._reserve_placeholder(pod, member)

        # Replace this member's placeholder with its real reservation. A cordon must not keep a member from joining its
        # pod. The scheduler ignores cordons for global services, so the request is marked as global.
        self.reservations.release_held_capacity((service.id, pod.slot))
        placement = capacity.place_on(self._pod_nodes[pod], replace(request, is_global=True))
        if isinstance(placement, Unplaceable):
            self._reserve_placeholder(pod, service)  # restore the placeholder
        return placement

    def _reserve_placeholder(self, pod: PodKey, service: Service) -> None:
        """Reserve a pod member's resources and host ports on the pod's node, as a placeholder until it is placed."""
        request = build_placement_request(service.id, service.spec.template)
        resources = PlacementRequest(service.id, request.reservations, host_ports=request.host_ports)
        self.reservations.hold_capacity((service.id, pod.slot), self._pod_nodes[pod], resources)

    def _report_unplaced(
        self,
        plan: Plan,
        missing_task: MissingTask,
        request: PlacementRequest,
        results: _PlacementResults,
        total_text: str,
    ) -> None:
        """Explain in the plan's report why tasks were not placed. `missing_task` is any of these identical tasks."""
        report = plan.report
        if results.waiting_count:
            report.add_message(f"{results.waiting_count} of {total_text} wait for preempted tasks to stop")
        if not results.unplaced_count:
            return

        # If tasks that are already stopping will make room, report the wait as temporary. That does not apply to a task
        # that starts alongside its old one, or if no node suits the whole group of tasks that share its volumes.
        subject = f"{results.unplaced_count} of {total_text}"
        refusing_rule = results.refusals[-1].rule
        is_group_refused = refusing_rule == rule_display_name(placement_group)
        may_await_stops = not missing_task.overlaps_old_task and not is_group_refused
        if may_await_stops and self.reservations.fits_after_stops(request, missing_task.node):
            report.add_message(f"{subject} wait for stopping tasks to release their resources")
            return

        # Record the tasks' requirements, from which the node autoscaler can tell whether an additional node would help.
        report.unplaceable.append(
            UnplaceableTasks(
                count=results.unplaced_count,
                reason=refusing_rule,
                reservations=request.reservations,
                constraints=request.placement.constraints,
                platform=request.placement.platform,
            )
        )
        plan.blocked_reason = "there is no capacity for new tasks"

        # Summarize the problem. `bound_node` is set only for a global service's task, which has a fixed node.
        _, bound_node = missing_task.key
        if missing_task.overlaps_old_task:
            assert isinstance(plan, ServicePlan)  # a job's tasks never overlap
            has_evictions = any(eviction.evicted_tasks(slot) for slot in plan.slots.values())
            change = "the relocation" if has_evictions else "the rollout"
            report.add_message(f"{change} waits: no capacity for new tasks alongside the old ones")
        elif not self.view.nodes:
            report.add_message("there is no node")
        elif bound_node:
            report.add_message(f"{subject} can't be placed")
        else:
            report.add_message(f"no node can run {subject}")

        # List each node's reason for rejecting the tasks.
        reason_by_node: dict[NodeId, str] = {}
        for refusal in results.refusals:
            reason_by_node.update(refusal.reasons)
        for node, reason in reason_by_node.items():
            report.per_node.setdefault(self.view.node_name(node), reason)

    def _add_creations(self, plan: Plan, results: _PlacementResults, volume_needs: VolumeNeeds | None = None) -> None:
        """Add a task creation to the plan for each missing task that was given a node."""
        for missing_task, placement in results.placed:
            creation = self._build_creation(plan, missing_task, placement, volume_needs)
            plan.creations.append(creation)

    def _build_creation(
        self, plan: Plan, missing_task: MissingTask, placement: SuccessfulPlacement, volume_needs: VolumeNeeds | None
    ) -> TaskCreation:
        """Build a task for its chosen node, and the transaction that creates it together with its volumes."""
        service = missing_task.service
        node = self.view.nodes[placement.node]
        replica_index, _ = missing_task.key

        # A new task must be dated no earlier than its rollout's start, and after the replica's previous task. Either
        # time may be in the future, if an earlier leader's clock was ahead.
        created_at = max(self.view.now, plan.started_at)
        predecessor_id = None
        generation = 0  # counts the replica's successive tasks
        if predecessor := plan.newest_tasks.get(missing_task.key):
            created_at = max(created_at, predecessor.task.created_at + TIMESTAMP_STEP_S)
            predecessor_id = predecessor.id
            generation = predecessor.task.generation + 1

        # New volumes are created in the same transaction as the task, on its node.
        volumes: dict[str, VolumeRef] = {}
        volume_step = Transaction((), ())
        template = service.spec.template
        if volume_needs:
            volumes, volume_step = self._volumes.assign(volume_needs, placement.node)
            template = lease_anonymous_volumes(plan.service, template, volume_needs.claims)

        # The id is deterministic, so that the store rejects a duplicate of this task from another leader.
        store_revision = plan.service_guard.revision
        slot_name = self._name_slot(plan, missing_task)
        task_id = derive_task_id(service.id, store_revision, slot_name, predecessor_id, self.view.state.tasks)
        task = Task(
            id=task_id,
            service=service.id,
            slot=replica_index,
            node=placement.node,
            revision=service.revision,
            template=template,
            image_digest=_image_digest(self.view, service, node),
            created_at=created_at,
            generation=generation,
            incarnation=service.incarnation,  # a counter that each stop or restart of the service increments
            run=plan.run_id,  # empty unless the task belongs to a job run or a one-off command
            is_one_off=plan.run_id in self.view.state.one_off_runs,
            devices=dict(placement.request.allocated),
            volumes=volumes,
        )

        # The store rejects the task if the service, the node or the pod has changed since this pass read them.
        guards = [plan.service_guard, node.unchanged_precondition]
        if missing_task.pod and missing_task.pod in self._pod_guards:
            guards.append(self._pod_guards[missing_task.pod])
        stopped = missing_task.stopped_task
        if stopped is not None and _fits_container(task, stopped):
            # Another leader may have chosen a new task instead, so require that its id is still unused.
            guards.append(RevisionPrecondition(TASKS + task.id, revision=0))
            task = task.model_copy(update={"id": stopped.id, "resumptions": stopped.task.resumptions + 1})
            write = build_write(task, stopped.stored)
        else:
            if stopped is not None:
                guards.append(stopped.unchanged_precondition)  # another leader may have resumed it
            write = build_write(task, None)
        step = write.with_preconditions(*guards)
        return TaskCreation(missing_task, task, step.merge(volume_step), node)

    def _name_slot(self, plan: Plan, missing_task: MissingTask) -> str:
        """Return a text that identifies the replica or job completion, from which the task's id is hashed."""
        slot, node = missing_task.key
        if plan.run_id:
            return f"run {plan.run_id} completion {slot}"
        if node:
            # A global service's task is deleted when its node is lost. `status_since` keeps the task that follows the
            # node's return from getting the same id.
            return f"node {node} up since {self.view.nodes[node].node.status_since}"
        return f"slot {slot}"


def _fits_container(task: Task, stopped: TaskRecord) -> bool:
    """Return whether a placed task can be the resumption of its replica's stopped task."""
    old_task = stopped.task
    has_same_resources = (task.node, task.volumes, task.devices) == (old_task.node, old_task.volumes, old_task.devices)
    has_same_lease = task.template.needs_lease == old_task.template.needs_lease
    return has_same_resources and has_same_lease and kept_containers.is_stop_confirmed(stopped)


def _image_digest(view: ClusterView, service: Service, node: NodeRecord) -> str:
    """Return the image digest that this revision's first tasks pulled on the node's architecture; empty if unknown.

    Later tasks use that digest, so that all replicas run the same image even if its tag has moved.
    """
    facts = node.observed.facts if node.observed else None
    digests = revision_history.image_digests(view.state, service.id, service.revision)
    return digests.get(facts.architecture, "") if facts else ""


def derive_task_id(
    service: ServiceId, service_revision: int, slot: str, predecessor: TaskId | None, existing_ids: Container[TaskId]
) -> TaskId:
    """Derive an unused task id by hashing the service, the replica (`slot`) and the replica's previous task.

    Two leaders that create the same missing task derive the same id, so the store accepts only one of the two tasks.
    """
    for attempt in range(COLLISIONS_MAX):
        hash_input = "\n".join((service, str(service_revision), slot, predecessor or "", str(attempt)))
        task_id = TaskId(hashlib.sha256(hash_input.encode()).hexdigest()[:TASK_ID_CHARACTERS])
        if task_id not in existing_ids:
            return task_id
    raise AssertionError(f"no free task id for {service} {slot} in {COLLISIONS_MAX} attempts")
