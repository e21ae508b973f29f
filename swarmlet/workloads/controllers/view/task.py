"""Task records, which join a stored task with its reported status, and slots, which group the tasks of one replica.

A missing status is not a failure: on a live node the task is presumed to be starting. Reports from a suspected or
recently departed node are stale and count as missing. An EXITED task stays ended even if its node is lost.

A replicated service has N numbered slots, whose numbers need not be consecutive. A global service has one slot per
node. A slot holds one task, or during a rollout or eviction an outdated and an updated one.
"""

from collections.abc import Iterable, Iterator
from enum import IntEnum

from msgspec import Struct, field

from swarmlet.model.ids import NO_NODE, NodeId, RevisionHash, TaskId
from swarmlet.model.objects import NODES, DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.service.job import TaskOutcome
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import RevisionPrecondition, Versioned
from swarmlet.workloads.controllers.nodes.records import NodeRecord


class TaskReadiness(IntEnum):
    """How useful a task currently is to its service. When tasks must be stopped, higher values are kept."""

    LOST = 0
    """Its node has failed or was removed."""
    UNREADY = 1
    """Its node reports that it is not ready."""
    UNKNOWN = 2
    """Its node has reported no current status."""
    ENDED = 3
    """It has exited and will not be restarted."""
    READY = 4


class TaskRecord(Struct, frozen=True):
    """A stored task joined with its observed status and its node."""

    task: Task
    stored: Versioned[Task]
    """The task with its store revision."""
    status: TaskStatus | None
    readiness: TaskReadiness
    node: NodeRecord | None
    """The task's node, or None if that was removed from the cluster."""
    eviction_reason: str = ""
    """Why the task must leave its node; empty if it may stay or has exited."""
    lease_end: float = 0.0
    """When the task's lease expires (wall-clock time); 0 if it needs none.

    A task that must never run twice holds a lease, and is killed on its node when the lease expires.
    """
    is_stopped_by_lease: bool = False
    """Whether the task is marked to stop and its lease has expired, which proves that it no longer runs."""

    @property
    def id(self) -> TaskId:
        """The task's id."""
        return self.task.id

    @property
    def should_run(self) -> bool:
        """Whether the task's desired state is to run, regardless of its observed state."""
        return self.task.desired is DesiredTaskState.RUN

    @property
    def unchanged_precondition(self) -> RevisionPrecondition:
        """The transaction precondition that the stored task is unchanged."""
        return self.stored.unchanged_precondition

    @property
    def node_unchanged_precondition(self) -> RevisionPrecondition:
        """The transaction precondition that the task's node is unchanged, or still absent."""
        if self.node is None:
            return RevisionPrecondition(NODES + self.task.node, revision=0)  # revision 0 means that the key is absent
        return self.node.unchanged_precondition

    @property
    def on_lost_node(self) -> bool:
        """Whether the task's node has failed or been removed."""
        return self.node is None or self.node.is_lost

    @property
    def phase(self) -> Phase | None:
        """The task's reported lifecycle phase, or None without a status."""
        return self.status.phase if self.status else None

    @property
    def is_gone(self) -> bool:
        """Whether the task can be regarded as no longer running."""
        # A task with a lease (a time-limited permission to run) must never run twice. Losing its node is no proof that
        # it has stopped, since it may keep running behind a network partition.
        if self.task.template.needs_lease:
            has_node_confirmed_stop = self.phase is Phase.STOPPED and not self.should_run
            return self.is_stopped_by_lease or has_node_confirmed_stop
        return self.on_lost_node or self.phase is Phase.STOPPED

    @property
    def succeeded(self) -> bool:
        """Whether the task has exited with code 0."""
        return self.exit_code == 0

    def is_retired(self, service: Service) -> bool:
        """Return whether a stop or restart of its service requires the task to stop. A completed task is exempt."""
        # Each stop or restart of a service increments its `incarnation`, so a task with an older one predates it.
        if self.task.incarnation == service.incarnation:
            return False
        has_completed = self.should_run and self.succeeded  # it has exited with code 0, and nothing has stopped it
        return not has_completed

    @property
    def exit_code(self) -> int | None:
        """The task's final exit code; None if it has not exited or the code is unknown."""
        # The leader copies a reported exit code into the stored task, so that it outlives the node that reported it.
        if self.task.final_exit_code is not None:
            return self.task.final_exit_code
        if self.status is not None and self.status.phase is Phase.EXITED:
            return self.status.exit_code
        return None


def classify_readiness(
    task: Task, node: NodeRecord | None, status: TaskStatus | None, has_lease_ended: bool
) -> TaskReadiness:
    """Classify a task as lost, unready, unknown, ended or ready from its status and its node."""
    # An exit is final, so it counts even if the node is lost afterwards.
    is_exit_reported = status is not None and status.phase is Phase.EXITED
    if task.final_exit_code is not None or is_exit_reported:
        return TaskReadiness.ENDED
    if node is None or node.is_lost:
        return TaskReadiness.LOST

    # A task that must never run twice runs under a time-limited lease. If the node's agent has shut down, nothing
    # renews the lease, and a watchdog on the node kills the task when it expires.
    has_agent_stopped = node.node.status is NodeStatus.LEFT
    if task.template.needs_lease and has_lease_ended and has_agent_stopped:
        return TaskReadiness.LOST

    # A status is not current if its node is unresponsive, or if the agent has restarted and the container engine has
    # not confirmed the status since (`is_unobserved`).
    if status is None or not node.is_alive or status.is_unobserved:
        return TaskReadiness.UNKNOWN
    return TaskReadiness.READY if status.ready else TaskReadiness.UNREADY


def occupies_node(task: Task, status: TaskStatus | None) -> bool:
    """Return whether a task runs or may still run on its node. A drain is complete when no such task is left.

    A finished task stays assigned to its node, so that it is not run again, but it does not count here.
    """
    if task.final_exit_code is not None:
        return False
    if status is None:
        # Without a report, assume that the task runs, unless it is a job task whose outcome is already recorded.
        return task.outcome is TaskOutcome.NONE
    return status.phase not in (Phase.STOPPED, Phase.EXITED)


SlotKey = tuple[int, NodeId]
"""The identity of one replica: (index from 1, NO_NODE) in a replicated service, or (0, node) in a global one."""


def slot_key(task: Task, mode: ServiceMode) -> SlotKey:
    """Return the key of the replica to which the task belongs."""
    # `task.slot` is the replica index. A task with index 0 was created while its service was global, and keeps its
    # per-node key after a change of mode.
    if mode is ServiceMode.GLOBAL or task.slot == 0:
        return 0, task.node
    return task.slot, NO_NODE


class ReplicaSlot(Struct):
    """The tasks of one replica. During a rollout or an eviction, it has both an old task and its replacement."""

    key: SlotKey
    updated: list[TaskRecord] = field(default_factory=list)
    """The tasks of the desired revision that are not being evicted. There is more than one only after a fault."""
    outdated: list[TaskRecord] = field(default_factory=list)
    """Evicted tasks and tasks of older revisions, oldest first. They serve until they are replaced."""

    @property
    def new_task(self) -> TaskRecord | None:
        """The slot's best task of the desired revision, if any."""
        # The usual single task needs no ranking.
        return self.updated[0] if len(self.updated) == 1 else max(self.updated, key=task_rank, default=None)

    @property
    def best_task(self) -> TaskRecord:
        """The slot's highest-ranked task of any revision."""
        tasks = [*self.updated, *self.outdated]
        return tasks[0] if len(tasks) == 1 else max(tasks, key=task_rank)

    def __iter__(self) -> Iterator[TaskRecord]:
        yield from self.outdated
        yield from self.updated

    def __len__(self) -> int:
        return len(self.outdated) + len(self.updated)


def task_rank(record: TaskRecord) -> tuple[TaskReadiness, float, str]:
    """Return a sort key by which the task most worth keeping is the greatest: the readiest, then the oldest."""
    return record.readiness, -record.task.created_at, record.id


def group_into_slots(
    tasks: Iterable[TaskRecord], mode: ServiceMode, revision: RevisionHash
) -> dict[SlotKey, ReplicaSlot]:
    """Group a service's tasks by replica. A task is outdated unless it has `revision` and may stay on its node."""
    slots: dict[SlotKey, ReplicaSlot] = {}
    for record in tasks:
        key = slot_key(record.task, mode)
        slot = slots.setdefault(key, ReplicaSlot(key))
        if record.task.revision == revision and not record.eviction_reason:
            slot.updated.append(record)
        else:
            slot.outdated.append(record)
    return dict(sorted(slots.items()))
