"""Preemption: stop lower-priority tasks and reserve the capacity they free for the preemptor.

- Services and jobs are placed in priority order.
- A stopping task holds its resources until it is gone. Meanwhile the waiting task is booked as if it ran there, so no
  lower priority moves in and nothing else is preempted for it.
- A preempted service places a replacement wherever it fits. A rollout's surge tasks never preempt. No state is kept:
  the next pass sees the same stopping tasks and makes the same reservations.
- Preemption per pass is limited because it blocks the agent. Once the limit is reached nothing else is placed; the
  pass's writes trigger the next one.
- A preempted job task is restarted and does not count as a failure.
- Pod members neither preempt nor are preempted, since a partial pod is useless. Capacity held for pending members is
  never given away, which could deadlock.
- None of this happens if all services have the same priority.
"""

from collections import defaultdict
from collections.abc import Container

from msgspec import Struct, field

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import StopCode
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.isolation import NeedsFullPass
from swarmlet.workloads.controllers.placement.allocations import Allocation, Allocations
from swarmlet.workloads.controllers.plans import ReconcilePlans
from swarmlet.workloads.controllers.services.plan import Plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest, SuccessfulPlacement
from swarmlet.workloads.scheduler.preemption import Preemption, PreemptionCandidate, PreemptionPlan

ServiceSlot = tuple[ServiceId, int]
"""One replica: its service and its index."""

EXTRA_NODE_SEARCHES_MAX = 32
"""A pass may make one search for preemption victims per node in the cluster, plus this many.

Each search covers one node and blocks the agent for about 0.25 ms.
"""


def lowest_priority(state: ClusterState, quarantined: Container[ServiceId] = ()) -> int:
    """Return the lowest priority among all services and all jobs with runs. A task needs a higher one to preempt.

    Quarantined services, which the pass leaves unchanged, do not count, because their tasks are never preempted.
    """
    priorities = []
    for service_id, stored in state.services.items():
        if service_id in quarantined:
            continue
        service = stored.value
        if service.spec.job is None or state.job_runs_of(service.id):
            priorities.append(service.spec.priority)
    return min(priorities, default=0)


class CapacityReservations(Struct):
    """The nodes' free capacity during one reconcile pass, both now and in the near future.

    `ledger` tracks the capacity that is free now. `_future` tracks the capacity that will be free once all stopping
    tasks are gone, and is built only when a task does not fit now. Every reservation is entered in both.
    """

    view: ClusterView
    plans: ReconcilePlans
    allocations: Allocations
    is_full_pass: bool = True
    """Whether `plans` covers all services, which preemption requires."""
    _ledger: ClusterCapacity | None = None
    _future: "_FutureState | None" = None
    _searched_node_count: int = 0
    """The number of nodes that successful preemptions have searched in this pass."""
    _placements: list[SuccessfulPlacement] = field(default_factory=list)
    """The tasks placed in this pass, which must be entered in `_future` if that is built later."""
    _placeholders: dict[ServiceSlot, SuccessfulPlacement] = field(default_factory=dict)
    """Placeholder reservations for tasks that are not placed yet, but must join others on a particular node."""

    @property
    def ledger(self) -> ClusterCapacity:
        """The nodes' current free capacity, computed on first use because most reconcile passes place nothing."""
        if self._ledger is None:
            self._ledger = self.allocations.build_cluster_capacity(self.view)
        return self._ledger

    @property
    def is_preemption_exhausted(self) -> bool:
        """Whether this reconcile pass has exhausted its preemption budget and must place nothing more."""
        return self._searched_node_count > len(self.view.nodes) + EXTRA_NODE_SEARCHES_MAX

    def record_placement(self, placed: SuccessfulPlacement) -> None:
        """Count a placed task against the nodes' projected future capacity as well."""
        self._placements.append(placed)
        if self._future is not None:
            self._future.capacity.assign(placed.node, placed.request)

    def hold_capacity(self, slot: ServiceSlot, node: NodeId, resources: PlacementRequest) -> None:
        """Reserve resources on a node as a placeholder for a replica that must run there but is not placed yet."""
        # Book it in both the current capacity (`ledger`) and the future capacity. With `leaving`, it occupies resources
        # without counting as a task for spreading and affinities.
        booked_request = self.ledger.reserve(node, resources, leaving=True)
        self._placeholders[slot] = SuccessfulPlacement(node, booked_request)
        if self._future is not None:
            self._future.capacity.assign(node, booked_request, leaving=True)

    def release_held_capacity(self, slot: ServiceSlot) -> None:
        """Remove the placeholder that `hold_capacity` has reserved for the replica, if there is one."""
        placeholder = self._placeholders.pop(slot, None)
        if placeholder is None:
            return
        self.ledger.release(placeholder.node, placeholder.request, leaving=True)
        if self._future is not None:
            self._future.capacity.release(placeholder.node, placeholder.request, leaving=True)

    def reserve(self, plan: Plan, request: PlacementRequest, required_node: NodeId | None) -> bool:
        """Reserve future capacity for a task that does not fit now, preempting lower priorities if necessary.

        Returns whether capacity was reserved. `required_node` is None if the task may run on any node.
        """
        if request.priority <= lowest_priority(self.view.state, self.view.quarantined):
            return False  # no task has a lower priority, so none can be preempted
        if not self.is_full_pass:
            # This reconcile pass covers only some services, and the task to preempt may belong to another.
            raise NeedsFullPass

        # First try the future capacity: what will be free once the tasks that are already stopping are gone. Preempt
        # further tasks only if that is not enough.
        future = self._ensure_future_state()
        placement = future.place(request, required_node)
        if placement is None:
            searched_before = future.preemption.searched_node_count
            preemption = future.preemption.find_victims(request, required_node)
            if preemption is None:
                return False
            # Searching blocks the agent, so the nodes searched count against a limit per pass.
            self._searched_node_count += future.preemption.searched_node_count - searched_before
            self._stop_victims(future, plan, preemption)
            booked_request = future.capacity.reserve(preemption.node, request)
            placement = SuccessfulPlacement(preemption.node, booked_request)

        # Reserve the waiting task's resources in the current capacity (`ledger`) too, so that no task of lower priority
        # takes them as they become free.
        self.ledger.assign(placement.node, placement.request)
        return True

    def fits_after_stops(self, request: PlacementRequest, required_node: NodeId | None) -> bool:
        """Return whether the task will fit once stopping tasks are gone, without reserving anything."""
        if all(allocation.task.should_run for allocation in self.allocations.all(self.view)):
            return False  # no task is stopping
        future = self._ensure_future_state()
        placement = future.place(request, required_node)
        if placement is None:
            return False
        future.capacity.release(placement.node, placement.request)  # it was only a trial
        return True

    def _stop_victims(self, future: "_FutureState", preemptor: Plan, preemption: PreemptionPlan) -> None:
        """Plan to stop the preempted tasks, and update the current and the projected capacity accordingly."""
        reason = f"preempted by {preemptor.service.id}, whose priority is {preemptor.service.spec.priority}"
        node = preemption.node
        for victim in preemption.victims:
            # The victim's resources will become free, and it must not be chosen a second time.
            future.capacity.release(node, victim.request)
            future.candidates[node].remove(victim)

            # The stop commits only if the preempting service is unchanged (`service_guard`).
            record = future.allocations[victim.task].task
            if record.task.run:  # the victim belongs to a job run rather than to a service
                self.plans.runs[record.task.run].preempt(record, reason, preemptor.service_guard)
            else:
                victim_plan = self.plans.services[record.task.service]
                victim_plan.stop_task(record, reason, preemptor.service_guard, code=StopCode.PREEMPTED)

            # In the current capacity (`ledger`), book the victim again as `leaving`: it occupies its resources until it
            # has stopped, but no longer counts when its service's tasks are spread across nodes.
            self.ledger.release(node, victim.request)
            self.ledger.assign(node, victim.request, leaving=True)

    def _ensure_future_state(self) -> "_FutureState":
        """Return the capacity that will be free once all stopping tasks are gone, computing it on first use."""
        if self._future is not None:
            return self._future

        # Separate the tasks that stay from those that this pass or an earlier one has marked to stop.
        stopped_in_this_pass = self.plans.collect_stopped_tasks()
        remaining: dict[TaskId, Allocation] = {}
        stopping: list[Allocation] = []
        for allocation in self.allocations.all(self.view):
            if allocation.task.should_run and allocation.task.id not in stopped_in_this_pass:
                remaining[allocation.task.id] = allocation
            else:
                stopping.append(allocation)

        # List the tasks that may be preempted. This excludes tasks whose service is removed or skipped after an error
        # (not `is_planned`), tasks that are being replaced anyway (`leaving`), and pod members, since the rest of their
        # pod would be useless without them.
        candidates: dict[NodeId, list[PreemptionCandidate]] = defaultdict(list)
        for task_id, allocation in remaining.items():
            is_pod_member = bool(allocation.task.task.template.pod)
            if allocation.is_planned and not allocation.leaving and not is_pod_member:
                candidates[allocation.node].append(PreemptionCandidate(task_id, allocation.request))

        # The allocations cover only tasks that are already stored, so add the reservations made in this pass.
        capacity = self.allocations.build_cluster_capacity(self.view, without=stopping)
        for placement in self._placements:
            capacity.assign(placement.node, placement.request)
        for placeholder in self._placeholders.values():
            # With `leaving`, a placeholder occupies resources but does not count for spreading.
            capacity.assign(placeholder.node, placeholder.request, leaving=True)

        self._future = _FutureState(capacity, candidates, remaining, Preemption(capacity, candidates))
        return self._future


class _FutureState(Struct, frozen=True):
    """The cluster's projected capacity once all stopping tasks are gone."""

    capacity: ClusterCapacity
    candidates: dict[NodeId, list[PreemptionCandidate]]
    """The tasks on each node that may still be preempted."""
    allocations: dict[TaskId, Allocation]
    """The resources that each remaining task occupies."""
    preemption: Preemption
    """The search for tasks to preempt."""

    def place(self, request: PlacementRequest, required_node: NodeId | None) -> SuccessfulPlacement | None:
        """Book the request on `required_node`, or on the best node if that is None. Return None if it does not fit."""
        if required_node is None:
            return self.capacity.try_place(request)
        placement = self.capacity.place_on(required_node, request)
        return placement if isinstance(placement, SuccessfulPlacement) else None
