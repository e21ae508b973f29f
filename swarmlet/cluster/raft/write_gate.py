"""What every transaction passes on its way to the log: nothing that a member could not read gets in.

Rules:
- While the cluster's feature level is below this release's, what is newer is replaced, or the write refused
  (`model.releases`, and `model.kinds` for whole kinds of objects).
- Who writes an object that a newer agent wrote gives back the parts of it that are not understood here.
- What many objects have is written once (`model.references`).
"""

from msgspec.structs import replace

from swarmlet.cluster.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import encode
from swarmlet.model.kinds import Kind, Writer, kind_of
from swarmlet.model.references import referring
from swarmlet.model.releases.features import NeedsUpgrade, at_level
from swarmlet.model.releases.reading import carried_over, read
from swarmlet.model.releases.versions import LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Operation, Put, Transaction


class WorkerCannotWrite(SwarmletError):
    def __init__(self) -> None:
        super().__init__("this node may not change the cluster's state: do that on a node with the role voter")


def passed(transaction: Transaction, state: ClusterState, store: Store) -> Transaction:
    """The transaction as it may be written; the very same mostly. Raises `NeedsUpgrade`."""
    if not _kinds_written(transaction):
        return transaction  # people's own objects, thousands of times a second
    if state.level < LEVEL or state.unreadable:
        operations = tuple(_passed(operation, state, store) for operation in transaction.operations)
        transaction = replace(transaction, operations=operations)
    return referring(transaction, state)


def _passed(operation: Operation, state: ClusterState, store: Store) -> Operation:
    kind = kind_of(operation.key)
    if kind is None or not isinstance(operation, Put):
        return operation
    if kind.since > state.level:
        raise NeedsUpgrade(f"an object under '{kind.prefix}'", kind.since)
    wanted = read(kind.model, operation.value)
    if wanted.value is None or wanted.problem:
        return operation  # it is not this release's own
    lowered = at_level(wanted.value, state.level)
    value = operation.value if lowered is wanted.value else encode(lowered)
    if operation.key in state.unreadable and (before := store.get(operation.key)) is not None:
        value = carried_over(kind.model, before.value, value, state.referred)
    return Put(operation.key, value)


def only_the_leader_writes(transaction: Transaction) -> bool:
    """Whether it writes what no other peer may write, not even for people who ask it."""
    kinds = _kinds_written(transaction)
    return bool(kinds) and any(kind.writer is Writer.LEADER for kind in kinds)


def _kinds_written(transaction: Transaction) -> list[Kind]:
    return [kind for operation in transaction.operations if (kind := kind_of(operation.key)) is not None]
