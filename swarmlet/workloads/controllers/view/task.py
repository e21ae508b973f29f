"""One task with what its node says of it and what that means.

Rules: silence is no verdict. A task without a status on a living node is presumed to be starting; the word of
a node that is suspected, or that left a moment ago, is out of date and counts as silence. What has ended for
good (EXITED) stays ended, even when its node is lost.

Slots: the places a service has to fill, and the tasks in each.

A replicated service has N slots, told apart by number; which numbers they carry does not matter. A global
service has one slot per node. A slot holds one task, and for the length of a rollout or an eviction two: the outdated
one, of an old revision or on a node that it is to leave, beside the updated one.
"""

from collections.abc import Iterable, Iterator
from enum import IntEnum

from msgspec import Struct, field

from swarmlet.model.ids import NO_NODE, NodeId, RevisionHash, TaskId
from swarmlet.model.objects import NODES, Desired, NodeStatus, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.spec import Mode
from swarmlet.model.transaction import Compare, Versioned
from swarmlet.workloads.controllers.nodes.records import NodeRecord


class Standing(IntEnum):
    """What a task is worth to its service; the higher, the dearer."""

    LOST = 0
    UNREADY = 1
    """Its node says that it does not (yet) serve."""
    UNKNOWN = 2
    """Its node has not said anything that counts."""
    ENDED = 3
    READY = 4


class TaskRecord(Struct, frozen=True):
    task: Task
    stored: Versioned[Task]
    """The same, as it was read."""
    status: TaskStatus | None
    standing: Standing
    node: NodeRecord | None
    eviction_reason: str = ""
    """Why it is to leave its node; empty while it may stay, and for one that has ended."""
    lease_end: float = 0.0
    """Of an exclusive task: until when (wall time) it may still run, whatever its node says or does not say."""
    lease_is_over: bool = False
    """So it was told to stop, and that time has come."""

    @property
    def id(self) -> TaskId:
        return self.task.id

    @property
    def runs(self) -> bool:
        """It is meant to run; whether it does is another matter."""
        return self.task.desired is Desired.RUN

    @property
    def compare(self) -> Compare:
        return self.stored.compare

    @property
    def node_compare(self) -> Compare:
        return self.node.compare if self.node else Compare(NODES + self.task.node, 0)

    @property
    def on_lost_node(self) -> bool:
        return self.node is None or self.node.gone

    @property
    def phase(self) -> Phase | None:
        return self.status.phase if self.status else None

    @property
    def is_gone(self) -> bool:
        """Nothing of it runs any more, as far as anyone can know; of an exclusive task, for certain."""
        if self.task.template.exclusive:
            return self.lease_is_over or (self.phase is Phase.STOPPED and not self.runs)
        return self.on_lost_node or self.phase is Phase.STOPPED

    @property
    def succeeded(self) -> bool:
        return self.exit_code == 0

    @property
    def exit_code(self) -> int | None:
        """With which it ended for good; None while it has not, or nobody saw how."""
        if self.task.ended_with is not None or self.status is None or self.phase is not Phase.EXITED:
            return self.task.ended_with
        return self.status.exit_code


def standing_of(task: Task, node: NodeRecord | None, status: TaskStatus | None, lease_is_over: bool) -> Standing:
    if task.ended_with is not None or (status is not None and status.phase is Phase.EXITED):
        return Standing.ENDED
    if node is None or node.gone:
        return Standing.LOST
    if task.template.exclusive and lease_is_over and node.node.status is NodeStatus.LEFT:
        return Standing.LOST  # killed by its guard: its agent's return would find nothing
    if status is None or not node.is_alive or status.out_of_sight:
        return Standing.UNKNOWN
    return Standing.READY if status.ready else Standing.UNREADY


SlotKey = tuple[int, NodeId]
"""The slot and no node, or slot 0 and the node."""


def slot_key(task: Task, mode: Mode) -> SlotKey:
    """A service that changed its mode keeps its tasks: a global one's are slots of their own in a replicated one."""
    if mode is Mode.GLOBAL or task.slot == 0:
        return 0, task.node
    return task.slot, NO_NODE


class Slot(Struct):
    key: SlotKey
    updated: list[TaskRecord] = field(default_factory=list)
    """Tasks of the wanted revision. More than one only after a mishap."""
    outdated: list[TaskRecord] = field(default_factory=list)
    """Tasks of older revisions, and those that are to leave their node: both serve until another one does. The oldest
    first."""

    @property
    def new_task(self) -> TaskRecord | None:
        return self.updated[0] if len(self.updated) == 1 else max(self.updated, key=worth, default=None)

    @property
    def best(self) -> TaskRecord:
        tasks = [*self.updated, *self.outdated]
        return tasks[0] if len(tasks) == 1 else max(tasks, key=worth)

    def __iter__(self) -> Iterator[TaskRecord]:
        yield from self.outdated
        yield from self.updated

    def __len__(self) -> int:
        return len(self.outdated) + len(self.updated)


def worth(record: TaskRecord) -> tuple[Standing, float, str]:
    """The better standing, then the older, then the smaller id: the same on every peer."""
    return record.standing, -record.task.created_at, record.id


def slots_of(tasks: Iterable[TaskRecord], mode: Mode, revision: RevisionHash) -> dict[SlotKey, Slot]:
    slots: dict[SlotKey, Slot] = {}
    for each in tasks:
        key = slot_key(each.task, mode)
        slot = slots.setdefault(key, Slot(key))
        stays = each.task.revision == revision and not each.eviction_reason
        (slot.updated if stays else slot.outdated).append(each)
    return dict(sorted(slots.items()))
