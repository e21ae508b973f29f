"""Relocation: how tasks leave their nodes. Who leaves and why is in `eligibility`; who goes where, in `placement`.

Rules:
- A successor starts elsewhere beside the task, which stops when the successor is ready: it is a former of its seat
  (`view.task.Seat`), and what ends formers ends it. So many may do so at once as a rollout may replace, whatever one
  is doing.
- Where both must not be at once (`runs_alone`) it is stopped first, within the disruption budget, and its seat is
  filled again when nothing of it runs any more. One that need not go stays while no node is what its service asks for.
- Members of a pod leave together (see `plans`).
- What a rollout has given up, and what never served at all, uses up no budget: nobody knows whether it ever will.
- A task that serves nobody stops at once. Past the deadline of a drain everything does.
- A global service's task belongs to its node and has no successor. It goes last: others may need it till they are gone.
- A mark with a target is a proposal: where the target refuses the task, the mark is taken off and the task stays. What
  that allows to others (its part of the surge) is for the next look.
"""

from collections.abc import Collection, Container, Iterable

from msgspec import Struct

from swarmlet.controllers.nodes.eligibility import must_leave, runs_alone
from swarmlet.controllers.services.rollout import Course, follower, is_freed_by_switch
from swarmlet.controllers.view.cluster import ClusterView, Standing, TaskView
from swarmlet.controllers.view.pods import key_of
from swarmlet.controllers.view.task import Seat
from swarmlet.model.ids import NO_NODE, NodeId, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.spec import MaxUnavailable, Mode
from swarmlet.model.state import Versioned
from swarmlet.model.transaction import Transaction

SERVING = (Standing.READY, Standing.ENDED)


class Budget(Struct):
    """The disruption budget: how many of a service's seats may be kept from serving by the cluster's own doing.

    `max_unavailable` holds for all that swarmlet does by itself or on people's behalf: evictions, rollouts that stop
    first. Seats that do not serve already, whatever the cause, count against it. A task of which its node says that it
    does not serve may go at any time; one of which nothing is known is taken for one that serves, and its seat for one
    that does not. What people ask for by number (a scale-down), and a drain past its deadline, need no budget.
    """

    allowed: int
    unavailable: int
    """Seats that do not serve, as far as is known, and those taken by this look."""

    @classmethod
    def of(
        cls, limit: MaxUnavailable, seats: Collection[Seat], wanted: int, excused: Container[TaskId] = ()
    ) -> "Budget":
        """`excused`: tasks that count against nobody, though they do not serve."""
        serving = sum(seat.best.standing in SERVING or seat.best.id in excused for seat in seats)
        return cls(limit.of(wanted), max(0, wanted - serving))

    def allows(self, view: TaskView) -> bool:
        """Whether the only task of its seat may be stopped now."""
        return view.standing is Standing.UNREADY or self.unavailable < self.allowed

    def take(self, view: TaskView) -> bool:
        """The same; if so, its seat is counted, unless it was already: as one that is not known to serve."""
        allowed = self.allows(view)
        if allowed and view.standing in SERVING:
            self.unavailable += 1
        return allowed

    def __str__(self) -> str:
        return f"max_unavailable is {self.allowed}, and {self.unavailable} do not serve"


def marked(task: Versioned[Task], reason: str, to: NodeId = NO_NODE) -> Transaction:
    """Let the task leave its node, for a given node or for the one that the scheduler finds best."""
    return task.changed(relocate=reason, relocate_to=to)


def is_overdue(view: ClusterView, task: TaskView) -> bool:
    """The deadline of its node's drain has passed."""
    drain = task.node.node.drain if task.node else None
    return drain is not None and drain.deadline is not None and view.now >= drain.deadline


def may_stop_first(view: ClusterView, task: TaskView, services: Collection[Service]) -> bool:
    """Whether the task has to go in any case, or some node is what all of these services ask for."""
    if task.node is None or any(must_leave(task.node.node, service.spec) for service in services):
        return True
    return has_somewhere_to_go(view, services)


def has_somewhere_to_go(view: ClusterView, services: Collection[Service]) -> bool:
    """Whether some node is what all of these ask for and open to them, however full it is."""
    return any(all(view.belonging.is_open(node, service.spec) for service in services) for node in view.nodes)


def leaves_with_its_pod(view: ClusterView, service: Service, seat: Seat) -> bool:
    """The task of the seat; of two there, the one that leaves makes place for the other like any former."""
    if not view.pods.leaving:
        return False
    tasks = leaving(seat)
    return len(seat) == len(tasks) == 1 and key_of(tasks[0].task) in view.pods.leaving and runs_alone(service.spec)


def to_be_followed(service: Service, seats: Iterable[Seat], course: Course) -> list[tuple[Seat, TaskView]]:
    """Seats that wait for a successor to start beside the leaving task: not beside two of them."""
    if service.spec.mode is Mode.GLOBAL or runs_alone(service.spec):
        return []
    waiting = [seat for seat in seats if len(leaving(seat)) == 1 and len(seat) <= 2 and follower(seat, course) is None]
    return [(seat, leaving(seat)[0]) for seat in waiting if not is_freed_by_switch(seat, course)]


def leaving(seat: Seat) -> list[TaskView]:
    return [each for each in seat.formers if each.leaves]
