"""What may enter the log: the limits on a transaction, and on the store as a whole.

The former are checked where a transaction is made and again by the leader, before it is proposed. `Store.apply` does
not check again: what is in the log has to be applied alike by every replica, whatever limits its version has.

The store's total size is held by whoever leads:
- The leader alone decides, by its own setting; what is in the log is applied by everybody, whatever their limits. So
  replicas of different versions or settings can't diverge over it (etcd's quota works so too; its alarm, which is
  state of its own, would be one more thing to be cleared by hand).
- What counts is the growth: a transaction that makes the store no larger is always taken, so a full store can be
  emptied.
- Growth is set aside from the moment it is taken until it is applied. A leader that has just been elected may not have
  applied all of its log yet; so the limit may be passed by what was under way then, at most Raft's own limit on it.
"""

from swarmlet.cluster.store.codec import encode_transaction
from swarmlet.cluster.store.objects import object_size_bytes
from swarmlet.cluster.store.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.model.transaction import Put, Transaction

OBJECT_SIZE_BYTES_MAX = 1024 * 1024
"""An object is a declaration, not a file; etcd draws the line near (1.5 MiB a request)."""
TRANSACTION_SIZE_BYTES_MAX = 4 * 1024 * 1024
"""Encoded; a log entry has to fit well into one frame (8 MiB) between peers."""
OPERATIONS_MAX = 2_000
COMPARES_MAX = 10_000
"""A decision may rest on more objects than it writes."""
KEY_SIZE_BYTES_MAX = 512
CLIENT_SIZE_BYTES_MAX = 128
"""Of a request's client id: ten thousand of them are kept in every replica."""

MIB = 1024 * 1024
STORE_SIZE_BYTES_MAX = 512 * MIB
"""The default. A node's memory holds all of it twice: the objects, and the snapshot of them."""
NEARLY_FULL = 0.8
"""From this part on people are told."""


class TransactionRefused(SwarmletError):
    """It breaks a limit of the store and never enters the log; trying again does not help."""


class InvalidKey(TransactionRefused):
    def __init__(self, key: str) -> None:
        shown = repr(key if len(key) <= 60 else key[:60] + "…")
        super().__init__(f"key {shown} is refused: a key has 1 to {KEY_SIZE_BYTES_MAX} bytes of UTF-8")


class InvalidRequestId(TransactionRefused):
    def __init__(self, client: str, sequence: int) -> None:
        super().__init__(
            f"request id of sequence {sequence} is refused: a client has 1 to {CLIENT_SIZE_BYTES_MAX} bytes of UTF-8, "
            "a sequence 0 to 2^63-1"
        )


def check_transaction(transaction: Transaction, encoded_bytes: int | None = None) -> None:
    """Raises a `TransactionRefused` for the first limit that the transaction breaks.

    `encoded_bytes` is the size of its encoding, from whoever has it; else it is encoded to know.
    """
    if len(transaction.operations) > OPERATIONS_MAX:
        raise _too_much(len(transaction.operations), "operations", OPERATIONS_MAX)
    if len(transaction.compares) > COMPARES_MAX:
        raise _too_much(len(transaction.compares), "comparisons", COMPARES_MAX)
    if (request := transaction.request) is not None and not (
        _fits(request.client, CLIENT_SIZE_BYTES_MAX) and 0 <= request.sequence < 2**63
    ):
        raise InvalidRequestId(request.client, request.sequence)
    for step in (*transaction.compares, *transaction.operations):
        if not _fits(step.key, KEY_SIZE_BYTES_MAX):
            raise InvalidKey(step.key)
        if isinstance(step, Put) and len(step.value) > OBJECT_SIZE_BYTES_MAX:
            size = f"{len(step.value)} bytes; {OBJECT_SIZE_BYTES_MAX} are allowed"
            raise TransactionRefused(f"object {step.key} has {size}")
    size_bytes = len(encode_transaction(transaction)) if encoded_bytes is None else encoded_bytes
    if size_bytes > TRANSACTION_SIZE_BYTES_MAX:
        raise _too_much(size_bytes, "bytes", TRANSACTION_SIZE_BYTES_MAX)


def _too_much(count: int, of: str, count_max: int) -> TransactionRefused:
    return TransactionRefused(f"the transaction has {count} {of}; {count_max} are allowed: split it")


def _fits(text: str, size_bytes_max: int) -> bool:
    """Whether it is text that can be written down (no lone surrogates), not empty and not too long."""
    try:
        return 0 < len(text.encode()) <= size_bytes_max
    except UnicodeEncodeError:
        return False


class StoreFull(TransactionRefused):
    """It would make the store larger than is allowed. Transactions that free room are still taken."""

    def __init__(self, size_bytes: int, growth_bytes: int, size_bytes_max: int) -> None:
        super().__init__(
            f"the store is full: it holds {size_bytes} bytes, this would add {growth_bytes}, and {size_bytes_max} are "
            "allowed; delete objects, or raise store.size_max on all nodes"
        )


class Quota:
    def __init__(self, size_bytes_max: int = STORE_SIZE_BYTES_MAX) -> None:
        self.size_bytes_max = size_bytes_max
        self._set_aside_bytes = 0

    def take(self, store: Store, transaction: Transaction) -> int:
        """Set aside what the transaction adds, to be given to `release`. Raises `StoreFull`."""
        growth_bytes = growth_of(store, transaction)
        if growth_bytes <= 0:
            return 0
        size_bytes = store.size_bytes + self._set_aside_bytes
        if size_bytes + growth_bytes > self.size_bytes_max:
            raise StoreFull(size_bytes, growth_bytes, self.size_bytes_max)
        self._set_aside_bytes += growth_bytes
        return growth_bytes

    def release(self, growth_bytes: int) -> None:
        """It is applied, or will not be."""
        self._set_aside_bytes -= growth_bytes

    def problem(self, store: Store) -> str | None:
        """For people, when there is little left."""
        if store.size_bytes < NEARLY_FULL * self.size_bytes_max:
            return None
        return (
            f"the store holds {store.size_bytes // MIB} of {self.size_bytes_max // MIB} MiB: beyond that only writes "
            "that free room are taken; delete objects, or raise store.size_max on all nodes"
        )


def growth_of(store: Store, transaction: Transaction) -> int:
    """How many bytes larger the store will be, negative if smaller; as if the comparisons held."""
    growth_bytes = 0
    for key, value in transaction.written().items():
        growth_bytes += (0 if value is None else object_size_bytes(key, value)) - store.size_bytes_of(key)
    return growth_bytes
