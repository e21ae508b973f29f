"""Create tasks for vacancies, using the scheduler and one capacity ledger for all services and jobs.

Empty slots are filled before any rollout, by priority. Tasks that do not fit may reserve capacity (see `reservations`).
Each creation is guarded by its service, its node and the absence of its key. Volumes restrict the choice of node
and are assigned in the same step (see `volumes`).

All members of a pod instance run on one node:

- The first member placed picks a node that fits the whole pod and satisfies every member. Capacity is then held there
  for members that are pending (`depends_on`) or being replaced.
- Later members join that node even if it is cordoned. Nothing is added while the pod is being evicted.

Task ids are deterministic: two leaders that see the same empty slot derive the same id, and the store rejects the
second creation. The id includes the slot's previous task, which is always kept (see `dead_tasks`), so later tasks get
new ids.
"""

import hashlib
from collections.abc import Container, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import NO_NODE, NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.objects import Service, Task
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
from swarmlet.workloads.controllers.services import eviction, revision_history
from swarmlet.workloads.controllers.services.plan import MissingTask, Plan, ServicePlan, TaskCreation
from swarmlet.workloads.controllers.services.revision_history import TIMESTAMP_STEP_S
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey, pod_key_of
from swarmlet.workloads.controllers.view.task import TaskRecord
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.scheduler import PlacementRequest, SuccessfulPlacement, Unplaceable
from swarmlet.workloads.scheduler.filters import data_locality, placement_group
from swarmlet.workloads.scheduler.rules import rule_display_name

COLLISIONS_MAX = 100
"""48-bit ids rarely collide; 100 collisions in a row indicate a bug."""


class _PlacementResults(Struct):
    """The scheduler's results for a group of identical tasks."""

    placed: list[tuple[MissingTask, SuccessfulPlacement]] = field(default_factory=list)
    reserved: int = 0
    """Tasks that wait for capacity which stopping tasks will free."""
    refused: list[Unplaceable] = field(default_factory=list)
    unplaced: int = 0

    def add(self, other: "_PlacementResults") -> None:
        """Count the tasks that another request could not place."""
        self.reserved += other.reserved
        self.unplaced += other.unplaced
        self.refused += other.refused


class TaskPlacer:
    """The placer that assigns one reconcile pass's new tasks to nodes."""

    def __init__(self, view: ClusterView, reservations: CapacityReservations) -> None:
        self.view = view
        self.reservations = reservations
        self._pod_nodes: dict[PodKey, NodeId] = {}
        """The current or planned node of each pod instance."""
        self._pod_guards: dict[PodKey, RevisionPrecondition] = {}
        """Per pod, a guard that an existing member is unchanged, required to place another beside it."""
        self._volumes = VolumeAssigner(view, reservations, self._pod_nodes)
        for pod, oldest_task in view.pods.anchors.items():
            self._register_existing_pod(pod, oldest_task.task.node)

    def _register_existing_pod(self, pod: PodKey, node: NodeId) -> None:
        """Tie a pod instance to the node that it runs on, and hold capacity there for its missing members."""
        plans = self.reservations.plans.services
        members = self.view.pods.members.get((pod.stack, pod.pod), ())
        if any(member.id not in plans for member in members):
            return  # a pass that places any task has planned all pod members

        # The plans' slots leave out the tasks that this pass stops.
        slot_key = (pod.slot, NO_NODE)
        remaining_tasks: list[TaskRecord] = []
        for member in members:
            for record in plans[member.id].slots.get(slot_key, ()):
                is_in_pod = pod_key_of(record.task) == pod
                if is_in_pod and record.task.node == node:
                    remaining_tasks.append(record)
        if not remaining_tasks:
            return  # the whole instance may start anew on any node

        self._pod_nodes[pod] = node
        self._pod_guards[pod] = remaining_tasks[0].unchanged_precondition
        # A missing member can run nowhere else, so other services must not fill the node before it is placed.
        for member in members:
            if slot_key not in plans[member.id].slots and pod.slot <= member.spec.replicas:
                self._hold_capacity(pod, member)

    def place_missing_tasks(self, plan: ServicePlan, *, beside: bool) -> None:
        """Place the plan's surge tasks (`beside`) or missing replicas on nodes, and report those that do not fit."""
        # Only tasks of one revision have the same requirements. During a rollout, several revisions may have vacancies.
        vacancies_by_revision: dict[RevisionHash, list[MissingTask]] = {}
        for vacancy in plan.vacancies:
            if vacancy.overlaps_old_task is beside and vacancy.pod not in self.view.pods.leaving:
                vacancies_by_revision.setdefault(vacancy.service.revision, []).append(vacancy)
        for vacancies in vacancies_by_revision.values():
            self.place(plan, vacancies, f"{plan.desired_replicas} tasks")

    def place(self, plan: Plan, vacancies: Sequence[MissingTask], total_text: str) -> None:
        """Place new tasks with identical requirements on nodes.

        `total_text` completes messages such as "2 of 5 tasks can't be placed", where it is "5 tasks".
        """
        if not vacancies:
            return
        service = vacancies[0].service
        request = build_placement_request(service.id, service.spec.template, service.spec)
        may_use_volumes = bool(service.spec.template.mounts) or self.view.volumes.concerns(service.id)
        if not may_use_volumes:
            self._place_anywhere(plan, vacancies, request, total_text)
            return

        # Each replica may have volumes of its own, and thus its own choice of nodes.
        unrestricted: list[MissingTask] = []
        failures = _PlacementResults()
        for vacancy in map(self._with_node_of_volumes, vacancies):
            needs = self._volumes.needs_of(plan, vacancy)
            if needs is None:
                continue  # it has to wait for its volumes
            if needs.assigned:
                self._place_with_data(plan, vacancy, request, needs)
            elif needs.claims or needs.refusals:
                results = self._place_with_new_volumes(plan, vacancy, request, needs)
                failures.add(results)
            else:
                unrestricted.append(vacancy)
        self._report_unplaced(plan, vacancies[-1], request, failures, total_text)
        if unrestricted:
            self._place_anywhere(plan, unrestricted, request, total_text)

    def _with_node_of_volumes(self, vacancy: MissingTask) -> MissingTask:
        """Bind a one-off command of a global service to a node, since each node has its own volumes."""
        service = self.view.state.services[vacancy.service.id].value
        slot, bound_node = vacancy.key
        if bound_node or service.spec.mode is not ServiceMode.GLOBAL or service.id not in self.view.volumes.users:
            return vacancy
        return replace(vacancy, key=(slot, node_for_one_off(self.view, service)))

    def _place_with_data(self, plan: Plan, vacancy: MissingTask, request: PlacementRequest, needs: VolumeNeeds) -> None:
        """Place a task on the node that has its volumes, or report why it waits for that node."""
        data_nodes = frozenset(volume.node for volume in needs.assigned)
        request = replace(request, data_nodes=data_nodes)
        results = self._schedule(plan, [vacancy], request)
        self._add_creations(plan, results, needs)
        if not results.reserved and not results.unplaced:
            return

        # The wait is only temporary if tasks that are stopping already will make room.
        data_node = min(data_nodes)
        node_name = self.view.node_name(data_node)
        replica_name = describe_vacancy(self.view, vacancy)
        is_bound_elsewhere = vacancy.node not in (None, data_node)
        may_await_stops = not vacancy.overlaps_old_task and not is_bound_elsewhere
        if results.reserved or (may_await_stops and self.reservations.fits_after_stops(request, data_node)):
            plan.report.add_message(f"{replica_name} waits until other tasks on {node_name} have stopped")
            return

        if data_node in self.view.nodes:
            # The scheduler has no reason for the data's node if it was asked about another one.
            fallback = "another node" if is_bound_elsewhere else "the rest of its pod is on another node"
            refusal = results.refused[0].reasons.get(data_node, fallback)
        else:
            refusal = waits.REMOVED
        explanation = waits.describe_wait_for_data_node(self.view, needs.assigned, refusal)
        plan.blocked_reason = f"{replica_name} waits, {explanation}"
        plan.report.add_message(plan.blocked_reason)
        plan.report.per_node.setdefault(node_name, refusal)

        # Consecutive replicas that wait for their data share one entry in the report.
        entries = plan.report.unplaceable
        rule = rule_display_name(data_locality)
        count = 1
        if entries and entries[-1].reason == rule:
            count += entries.pop().count
        entries.append(UnplaceableTasks(count=count, reason=rule, reservations=request.reservations))

    def _place_with_new_volumes(
        self, plan: Plan, vacancy: MissingTask, request: PlacementRequest, needs: VolumeNeeds
    ) -> _PlacementResults:
        """Place a task whose volumes have no node yet, on a node that suits their whole placement group."""
        results = self._schedule(plan, [vacancy], replace(request, group_refusals=needs.refusals))
        self._add_creations(plan, results, needs)

        # The task alone might fit, so explain that the obstacle is the group.
        group = needs.group
        if len(group.replicas) > 1 and needs.refusals and self.view.nodes.keys() <= needs.refusals.keys():
            reasons = [f"{self.view.node_name(node)} {reason}" for node, reason in sorted(needs.refusals.items())]
            plan.report.add_message(
                f"no node can run all {len(group.replicas)} tasks of {waits.list_names(group.services)}, "
                f"which must share one because of volume {waits.list_names(group.volumes)}: {waits.list_names(reasons)}"
            )
        return results

    def _place_anywhere(
        self, plan: Plan, vacancies: Sequence[MissingTask], request: PlacementRequest, total_text: str
    ) -> None:
        """Place tasks that no volume restricts, and report those that do not fit."""
        results = self._schedule(plan, vacancies, request)
        self._report_unplaced(plan, vacancies[-1], request, results, total_text)
        self._add_creations(plan, results)

    def _schedule(self, plan: Plan, vacancies: Sequence[MissingTask], request: PlacementRequest) -> _PlacementResults:
        """Book a node for each of the identical tasks. For a task that does not fit, try to reserve future capacity."""
        results = _PlacementResults()
        ledger = self.reservations.ledger
        # Reservations free no capacity now. Once all nodes have refused a task, the next one needs no search.
        earlier_refusal: Unplaceable | None = None
        for index, vacancy in enumerate(vacancies):
            if self.reservations.is_preemption_exhausted:
                break

            if vacancy.node:
                placement = ledger.place_on(vacancy.node, request)
            elif vacancy.pod:
                placement = self._place_in_pod(vacancy.pod, vacancy.service, request)
            elif request.data_nodes:
                placement = ledger.place_on(min(request.data_nodes), request)
            else:
                placement = earlier_refusal or ledger.place(request)

            if isinstance(placement, SuccessfulPlacement):
                self.reservations.record_placement(placement)
                results.placed.append((vacancy, placement))
                continue

            if vacancy.evicted_task is not None and vacancy.evicted_task.task.relocate_to:
                # The node that rebalancing chose no longer accepts the task, so the old task stays.
                plan.cancelled_evictions.append(vacancy.evicted_task)
                continue

            # A surge task's predecessor still serves, and a partial pod is useless, so neither may preempt.
            may_preempt = not vacancy.overlaps_old_task and not vacancy.pod
            if may_preempt and self.reservations.reserve(plan, request, vacancy.node):
                results.reserved += 1
                if not vacancy.node:
                    earlier_refusal = placement
                continue

            results.refused.append(placement)
            results.unplaced += 1
            if vacancy.node is None and not vacancy.pod:
                # No node fits this task, so none fits the identical ones after it.
                results.unplaced += len(vacancies) - index - 1
                break
        return results

    def _place_in_pod(
        self, pod: PodKey, service: Service, request: PlacementRequest
    ) -> SuccessfulPlacement | Unplaceable:
        """Place a member on the node of its pod instance. The first member chooses that node for all."""
        ledger = self.reservations.ledger
        if pod not in self._pod_nodes:
            members = self.view.pods.members[pod.stack, pod.pod]
            pod_placement = ledger.place(merge_pod_request(request, members))
            if isinstance(pod_placement, Unplaceable):
                return pod_placement
            # Split the pod's booking into one hold per member, because the members are placed one by one.
            ledger.release(pod_placement.node, pod_placement.request)
            self._pod_nodes[pod] = pod_placement.node
            for member in members:
                self._hold_capacity(pod, member)

        # Exchange this member's hold for a real booking. Like a global task, it joins its node despite a cordon.
        self.reservations.release_held_capacity((service.id, pod.slot))
        placement = ledger.place_on(self._pod_nodes[pod], replace(request, is_global=True))
        if isinstance(placement, Unplaceable):
            self._hold_capacity(pod, service)
        return placement

    def _hold_capacity(self, pod: PodKey, service: Service) -> None:
        """Set aside a member's resources and host ports on the node of its pod instance."""
        request = build_placement_request(service.id, service.spec.template)
        resources = PlacementRequest(service.id, request.reservations, host_ports=request.host_ports)
        self.reservations.hold_capacity((service.id, pod.slot), self._pod_nodes[pod], resources)

    def _report_unplaced(
        self, plan: Plan, vacancy: MissingTask, request: PlacementRequest, results: _PlacementResults, total_text: str
    ) -> None:
        """Explain in the plan's report why tasks were not placed. `vacancy` represents all of them."""
        report = plan.report
        if results.reserved:
            report.add_message(f"{results.reserved} of {total_text} wait for preempted tasks to stop")
        if not results.unplaced:
            return

        # The wait is only temporary if tasks that are stopping already will make room.
        subject = f"{results.unplaced} of {total_text}"
        refusing_rule = results.refused[-1].rule
        is_group_refused = refusing_rule == rule_display_name(placement_group)
        may_await_stops = not vacancy.overlaps_old_task and not is_group_refused
        if may_await_stops and self.reservations.fits_after_stops(request, vacancy.node):
            report.add_message(f"{subject} wait for stopping tasks to release their resources")
            return

        # Record the requirements too: they show whether an additional node would help.
        report.unplaceable.append(
            UnplaceableTasks(
                count=results.unplaced,
                reason=refusing_rule,
                reservations=request.reservations,
                constraints=request.placement.constraints,
                platform=request.placement.platform,
            )
        )
        plan.blocked_reason = "there is no capacity for new tasks"

        _, bound_node = vacancy.key
        if vacancy.overlaps_old_task:
            assert isinstance(plan, ServicePlan)
            has_evictions = any(eviction.evicted_tasks(slot) for slot in plan.slots.values())
            change = "the relocation" if has_evictions else "the rollout"
            report.add_message(f"{change} waits: no capacity for new tasks alongside the old ones")
        elif not self.view.nodes:
            report.add_message("there is no node")
        elif bound_node:
            report.add_message(f"{subject} can't be placed")
        else:
            report.add_message(f"no node can run {subject}")

        reason_by_node: dict[NodeId, str] = {}
        for refusal in results.refused:
            reason_by_node.update(refusal.reasons)
        for node, reason in reason_by_node.items():
            report.per_node.setdefault(self.view.node_name(node), reason)

    def _add_creations(self, plan: Plan, results: _PlacementResults, needs: VolumeNeeds | None = None) -> None:
        for vacancy, placement in results.placed:
            creation = self._build_creation(plan, vacancy, placement, needs)
            plan.creations.append(creation)

    def _build_creation(
        self, plan: Plan, vacancy: MissingTask, placement: SuccessfulPlacement, needs: VolumeNeeds | None
    ) -> TaskCreation:
        """Build the task that fills a vacancy, and the transaction that creates it together with its volumes."""
        service = vacancy.service
        node = self.view.nodes[placement.node]
        slot, _ = vacancy.key

        # A task is never older than its predecessor, which a leader with a fast clock may have timestamped.
        created_at = max(self.view.now, plan.started_at)
        predecessor_id = None
        generation = 0
        if predecessor := plan.newest_tasks.get(vacancy.key):
            created_at = max(created_at, predecessor.task.created_at + TIMESTAMP_STEP_S)
            predecessor_id = predecessor.id
            generation = predecessor.task.generation + 1

        volumes: dict[str, VolumeRef] = {}
        volume_step = Transaction((), ())
        if needs:
            volumes, volume_step = self._volumes.assign(needs, placement.node)

        slot_name = self._name_slot(plan, vacancy)
        task = Task(
            id=derive_task_id(
                service.id, plan.service_guard.revision, slot_name, predecessor_id, self.view.state.tasks
            ),
            service=service.id,
            slot=slot,
            node=placement.node,
            revision=service.revision,
            template=service.spec.template,
            image_digest=_image_digest(self.view, service, node),
            created_at=created_at,
            generation=generation,
            incarnation=service.incarnation,
            run=plan.run_id,
            is_one_off=plan.run_id in self.view.state.one_off_runs,
            devices=dict(placement.request.allocated),
            volumes=volumes,
        )

        # The store rejects the task if the service, the node or the pod has changed since this pass read them.
        guards = [plan.service_guard, node.unchanged_precondition]
        if vacancy.pod and vacancy.pod in self._pod_guards:
            guards.append(self._pod_guards[vacancy.pod])
        step = build_write(task, None).with_preconditions(*guards)
        return TaskCreation(vacancy, task, step.merge(volume_step), node)

    def _name_slot(self, plan: Plan, vacancy: MissingTask) -> str:
        """Return the name of the vacancy's slot, from which the task's id is derived."""
        slot, node = vacancy.key
        if plan.run_id:
            return f"run {plan.run_id} completion {slot}"
        if node:
            return f"node {node} up since {self.view.nodes[node].node.status_since}"
        return f"slot {slot}"


def _image_digest(view: ClusterView, service: Service, node: NodeRecord) -> str:
    """Return the digest that the revision's first tasks pulled, so later tasks ignore a moved tag."""
    facts = node.observed.facts if node.observed else None
    digests = revision_history.image_digests(view.state, service.id, service.revision)
    return digests.get(facts.architecture, "") if facts else ""


def derive_task_id(
    service: ServiceId, service_revision: int, slot: str, predecessor: TaskId | None, taken: Container[TaskId]
) -> TaskId:
    """Derive a deterministic, unused task id. `slot` names the replica index, or the node and its uptime start."""
    for attempt in range(COLLISIONS_MAX):
        basis = "\n".join((service, str(service_revision), slot, predecessor or "", str(attempt)))
        derived = TaskId(hashlib.sha256(basis.encode()).hexdigest()[:12])
        if derived not in taken:
            return derived
    raise AssertionError(f"no free task id for {service} {slot} in {COLLISIONS_MAX} attempts")
