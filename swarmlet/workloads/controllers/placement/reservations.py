"""Room for what is important: tasks of lower priority are told to stop, and what they leave is kept for it.

Rules:
- Services and jobs are filled in the order of their priority, so nobody takes what a more important one could have.
- A task that is told to stop takes its room until it is gone. Until then its room is reserved: whoever waits for it is
  counted as if it were there already (so nobody lesser moves in), and nobody else is displaced for it.
- The service of a displaced task places a new one where there is room. A rollout's extra tasks displace
  nobody. Nothing is remembered: the next pass finds the same ones stopping and makes the same reservations.
- A pass displaces a limited number of tasks, since the agent stands still for it. Its writes bring about the next pass,
  in which the remaining services have their turn. Until then no lesser service takes what is left, either.
- A displaced task of a job has lost its work: its run starts it again where there is room, and counts no failure.
- Members of pods neither displace nor are displaced: a pod is placed as a whole, and a part of it is no use. The room
  that is kept for those of them which are still to come is nobody else's, however important: else both would wait for
  what the other one has reserved.
- Without services of different priorities nothing of this takes place.
"""

from collections import defaultdict
from collections.abc import Container

from msgspec import Struct, field

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.isolation import NeedsWholePass
from swarmlet.workloads.controllers.placement.allocations import Allocation, Allocations
from swarmlet.workloads.controllers.plans import Plans
from swarmlet.workloads.controllers.services.plan import Plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.scheduler import ClusterCapacity, Placed, PlacementRequest
from swarmlet.workloads.scheduler.preemption import Displacement, Preemption, Resident

ServiceSlot = tuple[ServiceId, int]

SEARCHED_AGAIN_MAX = 32
"""Nodes that one pass may search for tasks to displace, beyond as many as there are: one search of all of them, and
some more for further tasks like the first. A node takes a quarter of a millisecond, and meanwhile the agent does
nothing else."""


def lowest_priority(state: ClusterState, aside: Container[ServiceId] = ()) -> int:
    """Of any service, or job that has runs: who is no more important than this displaces nobody."""
    services = (each.value for id_, each in state.services.items() if id_ not in aside)
    priorities = (each.spec.priority for each in services if each.spec.job is None or state.runs_of(each.id))
    return min(priorities, default=0)


class ReservationLedger(Struct):
    """The ledger in which a pass places all tasks, and who waits for what others leave."""

    view: ClusterView
    plans: Plans
    allocations: Allocations
    is_whole: bool = True
    """The plans are those of all services, not of some."""
    _ledger: ClusterCapacity | None = None
    _future: "_Future | None" = None
    _searched: int = 0
    """Nodes, for those who made somebody give way."""
    _placed: list[Placed] = field(default_factory=list)
    _kept: dict[ServiceSlot, Placed] = field(default_factory=dict)

    @property
    def ledger(self) -> ClusterCapacity:
        """Made when somebody asks for the first time: most passes place nothing."""
        if self._ledger is None:
            self._ledger = self.allocations.ledger(self.view)
        return self._ledger

    @property
    def used_up(self) -> bool:
        """This pass has displaced what it may: nobody else has a turn in it."""
        return self._searched > len(self.view.nodes) + SEARCHED_AGAIN_MAX

    def note(self, placed: Placed) -> None:
        """A task got a place in the ledger: it is there in the future, too."""
        self._placed.append(placed)
        if self._future is not None:
            self._future.ledger.assign(placed.node, placed.request)

    def keep(self, slot: ServiceSlot, node: NodeId, room: PlacementRequest) -> None:
        """Now and in the future, for a task that is to come there."""
        kept = self._kept[slot] = Placed(node, self.ledger.reserve(node, room, leaving=True))
        if self._future is not None:
            self._future.ledger.assign(node, kept.request, leaving=True)

    def keep_no_longer(self, slot: ServiceSlot) -> None:
        if kept := self._kept.pop(slot, None):
            for ledger in [self.ledger, *([self._future.ledger] if self._future else [])]:
                ledger.release(kept.node, kept.request, leaving=True)

    def reserve(self, plan: Plan, request: PlacementRequest, only: NodeId | None) -> bool:
        """Whether a task that finds no room now will have some: then it is kept for it."""
        if request.priority <= lowest_priority(self.view.state, self.view.aside):
            return False
        if not self.is_whole:
            raise NeedsWholePass  # whoever is to give way may be of a service that this one does not look at
        future = self._projected()
        placed = future.place(request, only)
        if placed is None:
            searched = future.preemption.searched
            found = future.preemption.displace(request, only)
            if found is None:
                return False
            self._searched += future.preemption.searched - searched
            self._displace(future, plan, found)
            placed = Placed(found.node, future.ledger.reserve(found.node, request))
        self.ledger.assign(placed.node, placed.request)
        return True

    def has_room_soon(self, request: PlacementRequest, only: NodeId | None) -> bool:
        """Whether a task that finds no room now fits once those that are stopping have left. Nothing is kept for it."""
        if all(each.task.runs for each in self.allocations.all(self.view)):
            return False
        future = self._projected()
        placed = future.place(request, only)
        if placed is not None:
            future.ledger.release(placed.node, placed.request)
        return placed is not None

    def _displace(self, future: "_Future", plan: Plan, found: Displacement) -> None:
        reason = f"displaced by {plan.service.id}, whose priority is {plan.service.spec.priority}"
        for victim in found.victims:
            future.ledger.release(found.node, victim.request)
            future.residents[found.node].remove(victim)
            task = future.tasks[victim.task].task
            if task.task.run:
                self.plans.runs[task.task.run].displace(task, reason, plan.compare)
            else:
                self.plans.services[task.task.service].stop(task, reason, plan.compare)
            self.ledger.release(found.node, victim.request)
            self.ledger.assign(found.node, victim.request, leaving=True)

    def _projected(self) -> "_Future":
        if self._future is not None:
            return self._future
        plans = (*self.plans.services.values(), *self.plans.runs.values())
        stopping = {task for plan in plans for task in plan.stops}
        there = self.allocations.all(self.view)
        tasks = {each.task.id: each for each in there if each.task.runs and each.task.id not in stopping}
        residents: dict[NodeId, list[Resident]] = defaultdict(list)
        for each in tasks.values():
            # Those of what was removed go anyhow; about what is set aside nothing is decided.
            if each.is_planned and not each.leaving and not each.task.task.template.pod:
                residents[each.node].append(Resident(each.task.id, each.request))
        ledger = self.allocations.ledger(self.view, without=(each for each in there if each.task.id not in tasks))
        for placed in self._placed:
            ledger.assign(placed.node, placed.request)
        for placed in self._kept.values():
            ledger.assign(placed.node, placed.request, leaving=True)
        self._future = _Future(ledger, residents, tasks, Preemption(ledger, residents))
        return self._future


class _Future(Struct, frozen=True):
    """As it will be when all that was told to stop is gone."""

    ledger: ClusterCapacity
    residents: dict[NodeId, list[Resident]]
    tasks: dict[TaskId, Allocation]
    preemption: Preemption

    def place(self, request: PlacementRequest, only: NodeId | None) -> Placed | None:
        if only is None:
            return self.ledger.take_best(request)
        answer = self.ledger.place_on(only, request)
        return answer if isinstance(answer, Placed) else None
