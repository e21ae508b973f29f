"""Pack steps (small transactions that must not be split) into a few store transactions of limited size.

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
"""The limit on writes per transaction. Changes to 100 tasks fit in one or two, and none blocks Raft for long."""
BYTES_MAX = 1024 * 1024
"""The size limit of a transaction, which matters for large task templates. A single step may exceed both limits."""


def batch_transactions(
    steps: Iterable[Transaction], reason: str, shared_preconditions: tuple[RevisionPrecondition, ...] = ()
) -> list[Transaction]:
    """Merge the steps, in order, into as few transactions as the limits allow.

    Each resulting transaction is described by `reason`, and has the preconditions of its steps plus
    `shared_preconditions`.
    """
    transactions = []
    for chunk in _split_into_chunks(steps):
        preconditions = list(shared_preconditions)
        operations: list[Operation] = []
        for step in chunk:
            preconditions += step.compares
            operations += step.operations
        distinct_preconditions = tuple(dict.fromkeys(preconditions))
        transactions.append(Transaction(distinct_preconditions, tuple(operations), reason=reason))
    return transactions


def _split_into_chunks(steps: Iterable[Transaction]) -> Iterator[list[Transaction]]:
    """Yield groups of consecutive steps that stay within the limits. An oversized step forms a group by itself."""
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
    """Return the total size of the keys and values that the step writes."""
    size_bytes = 0
    for operation in step.operations:
        size_bytes += len(operation.key)
        if isinstance(operation, Put):
            size_bytes += len(operation.value)
    return size_bytes


class StopDecision(Struct):
    """A decision to stop or delete a task, with its reason and the preconditions under which it may commit."""

    record: TaskRecord
    reason: str
    guards: tuple[RevisionPrecondition, ...]
    drop: bool = False
    """Whether to delete the stored task instead of marking it to stop."""
    outcome: TaskOutcome = TaskOutcome.NONE
    """The outcome to record for a job run's task."""
    if_others_stay: bool = False
    """Whether the stop may commit only if the service's other tasks have not been stopped in the meantime."""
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
        """Whether the stop is based on a node that this pass updates, so that both must commit together."""
        node = self.record.node
        return node is not None and node.has_pending_update and node.unchanged_precondition in self.guards
