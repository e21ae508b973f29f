"""Store transactions, modeled on etcd's: a list of comparisons, and the writes to apply if all of them hold."""

from collections.abc import Iterable
from functools import reduce
from typing import Any, Generic

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.frozen import FieldOf, FrozenModel, ModelT, encode

STATUS_CHANGE_BYTES = 256
"""The growth of an existing object that size limits always allow, because stopping or cancelling adds a few fields."""


class RevisionPrecondition(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A precondition that a key was last modified at this store revision. 0 means that the key must not exist."""

    key: str
    revision: int


class Put(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An operation that writes a value to a key."""

    key: str
    value: bytes


class Delete(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An operation that deletes a key. Deleting a missing key does nothing."""

    key: str


Operation = Put | Delete


class RequestId(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An idempotency key: each client sequence number is applied at most once, even across leader changes."""

    client: str
    sequence: int


class Transaction(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A set of operations that are applied atomically if all comparisons hold."""

    compares: tuple[RevisionPrecondition, ...]
    operations: tuple[Operation, ...]
    request: RequestId | None = None
    reason: str = ""
    """Human-readable purpose, shown in the event stream."""

    def final_values(self) -> dict[str, bytes | None]:
        """Return the final value of each key that the transaction touches, with None for deleted keys."""
        written = {}
        for operation in self.operations:
            written[operation.key] = operation.value if isinstance(operation, Put) else None
        return written

    def merge(self, other: "Transaction") -> "Transaction":
        """Combine two transactions into one atomic transaction."""
        return replace(self, compares=self.compares + other.compares, operations=self.operations + other.operations)

    def with_preconditions(self, *compares: RevisionPrecondition) -> "Transaction":
        """Return a copy with additional preconditions."""
        return replace(self, compares=(*self.compares, *compares))


def put(key: str, value: FrozenModel) -> Put:
    """Build an operation that writes an encoded model to a key."""
    return Put(key, encode(value))


class Versioned(Struct, Generic[ModelT], frozen=True):
    """A stored object with its modification and creation revisions."""

    value: ModelT
    revision: int
    """Store revision of the last modification, for use in a `RevisionPrecondition`."""
    created: int = 0
    """Store revision at which it was created."""

    @property
    def key(self) -> str:
        """The object's key in the store."""
        stored: Any = self.value
        key: str = stored.key
        return key

    @property
    def unchanged_precondition(self) -> RevisionPrecondition:
        """A precondition that the object has not been modified since it was read."""
        return RevisionPrecondition(self.key, self.revision)

    def build_update(self, reason: str = "", /, **fields: FieldOf[ModelT]) -> Transaction:
        """Build a transaction that updates fields of the object unless it was modified concurrently."""
        return build_write(self.value.model_copy(update=fields), self, reason)

    def build_delete(self, reason: str = "") -> Transaction:
        """Build a transaction that deletes the object unless it was modified concurrently."""
        return Transaction((self.unchanged_precondition,), (Delete(self.key),), reason=reason)


def build_write(after: FrozenModel, before: Versioned[Any] | None, reason: str = "") -> Transaction:
    """Build a compare-and-swap transaction that replaces `before`, or creates the object if `before` is None."""
    expected_revision = before.revision if before else 0  # 0 requires that the key does not exist
    written = Versioned(after, expected_revision)
    return Transaction((written.unchanged_precondition,), (put(written.key, after),), reason=reason)


def merge_all(transactions: Iterable[Transaction], reason: str = "") -> Transaction:
    """Combine transactions into one atomic transaction."""
    return reduce(Transaction.merge, transactions, Transaction((), (), reason=reason))
