"""Preparation of transactions for the log, so that every member can read them.

- While the cluster's feature level is below this release's, newer features are downgraded or the write is rejected
  (`model.releases`; `model.kinds` for whole object kinds).
- Overwriting an object from a newer agent preserves the parts that this version does not understand.
- Data that many objects share is written once (`model.references`).
"""

from functools import partial

from msgspec.structs import replace

from swarmlet.cluster.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import encode
from swarmlet.model.kinds import AllowedWriter, ObjectKind, kind_of
from swarmlet.model.references import deduplicate_templates
from swarmlet.model.releases.features import NeedsUpgrade, downgrade_to_level
from swarmlet.model.releases.tolerant_decoding import decode_tolerantly, preserve_unknown_fields
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Operation, Put, Transaction


class WorkerCannotWrite(SwarmletError):
    """A worker node tried to change the cluster state, which only voters may do."""

    def __init__(self) -> None:
        super().__init__("this node may not change the cluster's state: do that on a node with the role voter")


class OutdatedWriter(SwarmletError):
    """A voter tried to change a cluster whose formats its release does not know."""

    def __init__(self) -> None:
        super().__init__(
            "this node's version is too old to change the cluster's state: upgrade it, or use another node"
        )


def prepare_transaction(transaction: Transaction, state: ClusterState, store: Store) -> Transaction:
    """Return the transaction adapted to the cluster's feature level, usually unchanged. Raises `NeedsUpgrade`."""
    if not _kinds_written(transaction):
        return transaction  # fast path for users' own keys
    # Writes need adapting only in a cluster with mixed releases: some member is older, or a newer one wrote objects.
    if state.active_feature_level < SUPPORTED_LEVEL or state.unreadable:
        operations = tuple(_prepare_operation(operation, state, store) for operation in transaction.operations)
        transaction = replace(transaction, operations=operations)
    return deduplicate_templates(transaction, state)


def _prepare_operation(operation: Operation, state: ClusterState, store: Store) -> Operation:
    """Rewrite one write so that the oldest member can read it, and no field of a newer release is lost."""
    kind = kind_of(operation.key)
    if kind is None or not isinstance(operation, Put):
        return operation
    if kind.since > state.active_feature_level:
        raise NeedsUpgrade(f"an object under '{kind.prefix}'", kind.since)

    decoded = decode_tolerantly(kind.model, operation.value)
    if decoded.value is None or decoded.problem:
        return operation  # this release cannot fully decode the value, so it leaves it unchanged
    downgraded = downgrade_to_level(decoded.value, state.active_feature_level)
    value = operation.value if downgraded is decoded.value else encode(downgraded)

    # If a newer release wrote the stored object, keep the fields that this release does not know.
    if operation.key in state.unreadable and (stored := store.get(operation.key)) is not None:
        resolve_extension = partial(state.resolve_extension, operation.key)
        value = preserve_unknown_fields(kind.model, stored.value, value, resolve_extension)
    return Put(operation.key, value)


def is_leader_only(transaction: Transaction) -> bool:
    """Return whether the transaction writes an object kind that only the leader may write."""
    kinds = _kinds_written(transaction)
    # Users' own keys have no kind. Testing for that first saves creating the generator.
    return bool(kinds) and any(kind.writer is AllowedWriter.LEADER for kind in kinds)


def _kinds_written(transaction: Transaction) -> list[ObjectKind]:
    kinds = (kind_of(operation.key) for operation in transaction.operations)
    return [kind for kind in kinds if kind is not None]
