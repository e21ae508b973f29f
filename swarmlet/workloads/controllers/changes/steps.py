"""From decisions to transactions: steps that must not be torn apart, packed into few transactions.

A step is the smallest thing that is right on its own; a transaction holds whole steps, up to a limit. Every
transaction carries the comparisons of all its steps, each once. Within one outcome no object is written by
two steps, and none that a later transaction compares is written by an earlier one.

A stop decision says what becomes of a task that exists, why, and what must still hold for it to be right.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from swarmlet.model.objects import Desired
from swarmlet.model.service.job import TaskOutcome
from swarmlet.model.transaction import Compare, Put, Transaction
from swarmlet.workloads.controllers.view.cluster import TaskRecord

OPERATIONS_MAX = 200
"""Per transaction: a hundred tasks take one or two, and none keeps the log busy for long."""
BYTES_MAX = 1024 * 1024
"""Likewise, for services with large templates. A single step may be larger than both limits."""


def pack(steps: Iterable[Transaction], reason: str, shared: tuple[Compare, ...] = ()) -> list[Transaction]:
    """The steps in their order, as few transactions as the limits allow; `shared` must hold for each of them."""
    packed = []
    for chunk in _chunks(steps):
        compares = dict.fromkeys((*shared, *(compare for step in chunk for compare in step.compares)))
        operations = tuple(operation for step in chunk for operation in step.operations)
        packed.append(Transaction(tuple(compares), operations, reason=reason))
    return packed


def _chunks(steps: Iterable[Transaction]) -> Iterator[list[Transaction]]:
    chunk: list[Transaction] = []
    operations = size_bytes = 0
    for step in steps:
        step_bytes = sum(len(each.key) + (len(each.value) if isinstance(each, Put) else 0) for each in step.operations)
        operations += len(step.operations)
        size_bytes += step_bytes
        if chunk and (operations > OPERATIONS_MAX or size_bytes > BYTES_MAX):
            yield chunk
            chunk, operations, size_bytes = [], len(step.operations), step_bytes
        chunk.append(step)
    if chunk:
        yield chunk


SERVICE_REMOVED = "service removed"


class StopDecision(Struct):
    record: TaskRecord
    reason: str
    because: tuple[Compare, ...]
    drop: bool = False
    """Its object is deleted; otherwise it is told to stop."""
    outcome: TaskOutcome = TaskOutcome.NONE
    """Of a run's task, what is written down of how it ended."""
    if_others_stay: bool = False
    """It is right only as long as the service's other tasks stay."""

    def step(self, now: float) -> Transaction:
        stored, outcome = self.record.stored, self.outcome or self.record.task.outcome
        stopped = {"desired": Desired.STOP, "stop_reason": self.reason, "stopped_at": now, "outcome": outcome}
        return (stored.deleted() if self.drop else stored.changed(**stopped)).given(*self.because)

    @property
    def rests_on_change(self) -> bool:
        """Of its node, by this pass: then both are one commit."""
        node = self.record.node
        return node is not None and node.changes and node.compare in self.because
