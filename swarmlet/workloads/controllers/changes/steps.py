"""Pack atomic steps into a few size-limited transactions.

A step is the smallest change that is correct by itself and is never split. A transaction carries the deduplicated
comparisons of all its steps. Within one pass, no two steps write the same object, and no transaction compares an object
that an earlier one writes.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from swarmlet.model.objects import DesiredTaskState, StopCode
from swarmlet.model.service.job import TaskOutcome
from swarmlet.model.transaction import Operation, Put, RevisionPrecondition, Transaction
from swarmlet.workloads.controllers.view.task import TaskRecord

OPERATIONS_MAX = 200
"""Per transaction: 100 tasks fit in one or two, and none blocks the Raft log for long."""
BYTES_MAX = 1024 * 1024
"""Per transaction, for services with large templates. A single step may exceed both limits."""


def batch_transactions(
    steps: Iterable[Transaction], reason: str, shared: tuple[RevisionPrecondition, ...] = ()
) -> list[Transaction]:
    """Merge small transactions, in order, into as few as the limits allow, each with the preconditions `shared`."""
    transactions = []
    for chunk in _split_into_chunks(steps):
        compares = list(shared)
        operations: list[Operation] = []
        for step in chunk:
            compares += step.compares
            operations += step.operations
        distinct_compares = tuple(dict.fromkeys(compares))
        transactions.append(Transaction(distinct_compares, tuple(operations), reason=reason))
    return transactions


def _split_into_chunks(steps: Iterable[Transaction]) -> Iterator[list[Transaction]]:
    """Yield runs of consecutive steps within the limits. A step that exceeds them alone is a chunk of its own."""
    chunk: list[Transaction] = []
    chunk_operations = 0
    chunk_bytes = 0
    for step in steps:
        step_operations = len(step.operations)
        step_bytes = _size_bytes(step)
        fits = chunk_operations + step_operations <= OPERATIONS_MAX and chunk_bytes + step_bytes <= BYTES_MAX
        if chunk and not fits:
            yield chunk
            chunk = []
            chunk_operations = 0
            chunk_bytes = 0
        chunk.append(step)
        chunk_operations += step_operations
        chunk_bytes += step_bytes
    if chunk:
        yield chunk


def _size_bytes(step: Transaction) -> int:
    size_bytes = 0
    for operation in step.operations:
        size_bytes += len(operation.key)
        if isinstance(operation, Put):
            size_bytes += len(operation.value)
    return size_bytes


class StopDecision(Struct):
    """A decision to stop or delete a task, with its reason and the comparisons that guard it."""

    record: TaskRecord
    reason: str
    guards: tuple[RevisionPrecondition, ...]
    drop: bool = False
    """Delete the task object instead of marking it to stop."""
    outcome: TaskOutcome = TaskOutcome.NONE
    """The outcome to record for a job run's task."""
    if_others_stay: bool = False
    """The stop is valid only while the service's other tasks keep running."""
    code: StopCode = StopCode.OTHER

    def to_transaction(self, now: float) -> Transaction:
        """Return the guarded transaction that stops or deletes the task."""
        stored = self.record.stored
        if self.drop:
            return stored.build_delete().with_preconditions(*self.guards)
        update = stored.build_update(
            desired=DesiredTaskState.STOP,
            stop_reason=self.reason,
            stop_code=self.code,
            stopped_at=now,
            outcome=self.outcome or self.record.task.outcome,
        )
        return update.with_preconditions(*self.guards)

    @property
    def depends_on_node_update(self) -> bool:
        """Whether stopping the task depends on a node update in this reconcile pass, so both must commit together."""
        node = self.record.node
        return node is not None and node.changes and node.unchanged_precondition in self.guards
