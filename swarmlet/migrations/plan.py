"""Commit a converted state that is larger than one transaction, so that any leader can complete it. Pure.

1. The leader *stages* each write under a key of its own, which changes nothing that any version reads.
2. One transaction *decides*. Until then the cluster can go back to the old version, and afterwards it cannot.
3. The leader moves the staged writes to their places, and deletes the decision with the last of them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from swarmlet.cluster.store import Store
from swarmlet.cluster.store.limits import OPERATIONS_MAX, TRANSACTION_SIZE_BYTES_MAX
from swarmlet.model.transaction import Delete, Operation, Put, RevisionPrecondition, Transaction

PREFIX = "migration/"
DECISION_KEY = PREFIX + "decided"
_PUTS = PREFIX + "put/"
_DELETIONS = PREFIX + "delete/"
_UNDECIDED = RevisionPrecondition(DECISION_KEY, 0)
_BATCH_BYTES_MAX = TRANSACTION_SIZE_BYTES_MAX // 2
"""This leaves room for the last object of a batch, and for the encoding."""
_REASON = "migrate the cluster's state"


def is_decided(store: Store) -> bool:
    """Return whether a migration has passed the point of no return, and has not ended."""
    return store.get(DECISION_KEY) is not None


def build_staging(writes: Mapping[str, bytes | None]) -> Iterator[Transaction]:
    """Yield the transactions that stage some writes, in which None deletes a key."""
    steps = []
    for key, value in sorted(writes.items()):
        steps.append([Put(_DELETIONS + key, b"") if value is None else Put(_PUTS + key, value)])
    return _batch(steps, _UNDECIDED)


def build_discard(store: Store) -> Iterator[Transaction]:
    """Yield the transactions that delete what an undecided migration has staged."""
    return _batch(([Delete(entry.key)] for entry in store.scan(PREFIX)), _UNDECIDED)


def build_decision(unchanged: RevisionPrecondition) -> Transaction:
    """Return the transaction that decides for the staged writes, unless the record of going back has changed."""
    return Transaction((_UNDECIDED, unchanged), (Put(DECISION_KEY, b""),), reason=_REASON)


def unless_decided(transaction: Transaction) -> Transaction:
    """Return a transaction that fails once the migration is decided."""
    return transaction.with_preconditions(_UNDECIDED)


def build_completion(store: Store) -> Iterator[Transaction]:
    """Yield the transactions that carry out the rest of a decided migration."""
    decision = store.get(DECISION_KEY)
    assert decision is not None, "only a decided migration is completed"
    steps: list[list[Operation]] = []
    for entry in store.scan(_PUTS):
        steps.append([Put(entry.key.removeprefix(_PUTS), entry.value), Delete(entry.key)])
    for entry in store.scan(_DELETIONS):
        steps.append([Delete(entry.key.removeprefix(_DELETIONS)), Delete(entry.key)])
    steps.append([Delete(DECISION_KEY)])
    # A transaction of a former leader that arrives late must not overwrite what the cluster has done since.
    return _batch(steps, RevisionPrecondition(DECISION_KEY, decision.modified_revision))


def _batch(steps: Iterable[Sequence[Operation]], precondition: RevisionPrecondition) -> Iterator[Transaction]:
    """Join steps into transactions within the store's limits. No step is divided."""
    operations: list[Operation] = []
    size_bytes = 0
    for step in steps:
        if size_bytes > _BATCH_BYTES_MAX or len(operations) + len(step) > OPERATIONS_MAX:
            yield Transaction((precondition,), tuple(operations), reason=_REASON)
            operations = []
            size_bytes = 0
        operations += step
        for operation in step:
            size_bytes += len(operation.key.encode()) + (len(operation.value) if isinstance(operation, Put) else 0)
    if operations:
        yield Transaction((precondition,), tuple(operations), reason=_REASON)
