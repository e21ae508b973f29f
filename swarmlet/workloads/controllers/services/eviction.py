"""Eviction: how tasks leave their nodes. `eligibility` says which tasks leave and why, `placement` where they go.

Rules:
- A successor starts elsewhere beside the task, which stops when the successor is ready: it counts as outdated in its
  slot (`view.task.Slot`), and ends like any outdated task. As many tasks may leave at once as a rollout may replace,
  whether or not one is under way.
- Where both must not be at once (`runs_alone`) it is stopped first, within the disruption budget, and its slot is
  filled again when nothing of it runs any more. One that need not go stays while no node is what its service asks for.
- Members of a pod leave together (see `plans`).
- A task that a rollout has given up, or that never served, uses up no budget: nobody knows whether it ever will serve.
- A task that serves nobody stops at once. Past the deadline of a drain everything does.
- A global service's task belongs to its node and has no successor. It goes last: others may need it till they are gone.
- A request for eviction that names a target is a proposal: where the target refuses the task, the request is withdrawn
  and the task stays. Other tasks get its part of the surge in the next pass.
"""

from collections.abc import Collection, Container, Iterable

from msgspec import Struct

from swarmlet.model.ids import NO_NODE, NodeId, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import MaxUnavailable, Mode
from swarmlet.model.state import Versioned
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.nodes.eligibility import must_leave, runs_alone
from swarmlet.workloads.controllers.services.rollout import RolloutContext, follower, is_freed_by_switch
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing, TaskRecord
from swarmlet.workloads.controllers.view.pods import key_of
from swarmlet.workloads.controllers.view.task import Slot

SERVING = (Standing.READY, Standing.ENDED)


class DisruptionBudget(Struct):
    """The disruption budget: how many of a service's slots may be kept from serving by the cluster's own doing.

    `max_unavailable` holds for all that swarmlet does by itself or on people's behalf: evictions, rollouts that stop
    first. Slots that do not serve already, whatever the cause, count against it. A task of which its node says that it
    does not serve may go at any time; one of which nothing is known is taken for one that serves, and its slot for one
    that does not. What people ask for by number (a scale-down), and a drain past its deadline, need no budget.
    """

    allowed: int
    unavailable: int
    """Slots that do not serve, as far as is known, and those taken by this pass."""

    @classmethod
    def of(
        cls, limit: MaxUnavailable, slots: Collection[Slot], wanted: int, excused: Container[TaskId] = ()
    ) -> "DisruptionBudget":
        """`excused`: tasks that count against nobody, though they do not serve."""
        serving = sum(slot.best.standing in SERVING or slot.best.id in excused for slot in slots)
        return cls(limit.of(wanted), max(0, wanted - serving))

    def allows(self, record: TaskRecord) -> bool:
        """Whether the only task of its slot may be stopped now."""
        return record.standing is Standing.UNREADY or self.unavailable < self.allowed

    def take(self, record: TaskRecord) -> bool:
        """The same; if so, its slot is counted, unless it was already: as one that is not known to serve."""
        allowed = self.allows(record)
        if allowed and record.standing in SERVING:
            self.unavailable += 1
        return allowed

    def __str__(self) -> str:
        return f"max_unavailable is {self.allowed}, and {self.unavailable} do not serve"


def request_eviction(task: Versioned[Task], reason: str, to: NodeId = NO_NODE) -> Transaction:
    """Let the task leave its node, for a given node or for the one that the scheduler finds best."""
    return task.changed(relocate=reason, relocate_to=to)


def is_overdue(view: ClusterView, task: TaskRecord) -> bool:
    """The deadline of its node's drain has passed."""
    drain = task.node.node.drain if task.node else None
    return drain is not None and drain.is_overdue(view.now)


def may_stop_first(view: ClusterView, task: TaskRecord, services: Collection[Service]) -> bool:
    """Whether the task has to go in any case, or some node is what all of these services ask for."""
    if task.node is None or any(must_leave(task.node.node, service.spec) for service in services):
        return True
    return has_somewhere_to_go(view, services)


def has_somewhere_to_go(view: ClusterView, services: Collection[Service]) -> bool:
    """Whether some node is what all of these ask for and open to them, however full it is."""
    return any(all(view.eligibility.is_open(node, service.spec) for service in services) for node in view.nodes)


def leaves_with_its_pod(view: ClusterView, service: Service, slot: Slot) -> bool:
    """The task of the slot; of two there, the one that leaves makes place for the other like any outdated task."""
    if not view.pods.leaving:
        return False
    tasks = leaving(slot)
    return len(slot) == len(tasks) == 1 and key_of(tasks[0].task) in view.pods.leaving and runs_alone(service.spec)


def to_be_followed(service: Service, slots: Iterable[Slot], context: RolloutContext) -> list[tuple[Slot, TaskRecord]]:
    """Slots that wait for a successor to start beside the leaving task: not beside two of them."""
    if service.spec.mode is Mode.GLOBAL or runs_alone(service.spec):
        return []
    waiting = [slot for slot in slots if len(leaving(slot)) == 1 and len(slot) <= 2 and follower(slot, context) is None]
    return [(slot, leaving(slot)[0]) for slot in waiting if not is_freed_by_switch(slot, context)]


def leaving(slot: Slot) -> list[TaskRecord]:
    return [each for each in slot.outdated if each.eviction_reason]
