"""Size limits for single transactions and for the store as a whole.

Transaction limits are checked by the node that creates the transaction, and again by the leader before proposing it.
`Store.apply` does not check them, because every replica must apply the log identically whatever its version's limits.

The leader enforces the quota on the store's total size:

- Only the leader's setting counts, so replicas with different versions or settings cannot diverge. etcd's quota works
  the same way. etcd's NOSPACE alarm is not copied, since an operator would have to clear it by hand.
- Only growth is limited. A transaction that does not enlarge the store is always accepted, so a full store can be
  emptied. A change of the quota itself is accepted too. So is a small change to existing objects, because a task must
  be marked for shutdown before it can be deleted.
- New user data is refused from `USER_DATA_FRACTION` of the quota on. The rest is reserved for the cluster's own work:
  healing, failover, node status, certificates, and the requests that free space or change a limit.
- Growth is reserved from acceptance until it is applied. A new leader may not have applied its whole log yet, so the
  quota can be exceeded by at most Raft's limit on uncommitted entries.
"""

from swarmlet.cluster.store.codec import encode_transaction
from swarmlet.cluster.store.objects import object_size_bytes
from swarmlet.cluster.store.store import Store
from swarmlet.errors import SwarmletError
from swarmlet.model.kinds import kind_of
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_size
from swarmlet.model.settings import SET_COMMAND, SETTINGS
from swarmlet.model.transaction import STATUS_CHANGE_BYTES, Put, Transaction

OBJECT_SIZE_BYTES_MAX = 1024 * 1024
"""Maximum size of a value. Objects are declarations, not files. etcd allows 1.5 MiB per request."""
TRANSACTION_SIZE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum encoded size of a transaction, which must fit easily into an 8 MiB peer frame."""
OPERATIONS_MAX = 2_000
COMPARES_MAX = 10_000
"""Maximum comparisons per transaction. A decision may depend on more objects than it writes."""
KEY_SIZE_BYTES_MAX = 512
KEY_CHARS_SHOWN_MAX = 60
CLIENT_ID_SIZE_BYTES_MAX = 128
"""Maximum size of a client ID. Every replica keeps up to ten thousand IDs, to recognize retried requests."""

QUOTA_KEY = SETTINGS + "store.size_max"
RAISE_QUOTA = f"{SET_COMMAND} store.size_max=SIZE"
"""The command that error messages suggest for raising the quota."""

MIB = 1024 * 1024
STORE_SIZE_BYTES_MAX = 512 * MIB
"""The default store quota. A node holds the data in memory twice: as objects and as a snapshot."""
NEARLY_FULL_FRACTION = 0.8
"""The fraction of the quota at which operators are warned."""
USER_DATA_FRACTION = 0.875
"""The fraction of the quota that user data may fill. The rest is reserved for the cluster's own writes."""


class TransactionRefused(SwarmletError):
    """A transaction exceeds a store limit and never enters the log. Retrying does not help."""


class InvalidKey(TransactionRefused):
    """A store key is empty, too long or not valid UTF-8."""

    def __init__(self, key: str) -> None:
        shown = repr(key if len(key) <= KEY_CHARS_SHOWN_MAX else key[:KEY_CHARS_SHOWN_MAX] + "…")
        super().__init__(f"key {shown} is refused: a key has 1 to {KEY_SIZE_BYTES_MAX} bytes of UTF-8")


class InvalidRequestId(TransactionRefused):
    """A request's client id or sequence number is outside the allowed range."""

    def __init__(self, client: str, sequence: int) -> None:
        super().__init__(
            f"request id of sequence {sequence} is refused: "
            f"a client has 1 to {CLIENT_ID_SIZE_BYTES_MAX} bytes of UTF-8, "
            "a sequence 0 to 2^63-1"
        )


def check_transaction(transaction: Transaction, encoded_bytes: int | None = None) -> None:
    """Raise `TransactionRefused` for the first limit that a transaction exceeds.

    Pass `encoded_bytes` if the encoded size is known. Otherwise the transaction is encoded to measure it.
    """
    if len(transaction.operations) > OPERATIONS_MAX:
        raise _limit_error(len(transaction.operations), "operations", OPERATIONS_MAX)
    if len(transaction.compares) > COMPARES_MAX:
        raise _limit_error(len(transaction.compares), "comparisons", COMPARES_MAX)

    request = transaction.request
    if request is not None:
        is_valid_id = _fits(request.client, CLIENT_ID_SIZE_BYTES_MAX) and 0 <= request.sequence < 2**63
        if not is_valid_id:
            raise InvalidRequestId(request.client, request.sequence)

    for item in (*transaction.compares, *transaction.operations):
        if not _fits(item.key, KEY_SIZE_BYTES_MAX):
            raise InvalidKey(item.key)
        if isinstance(item, Put) and len(item.value) > OBJECT_SIZE_BYTES_MAX:
            size = f"{len(item.value)} bytes; {OBJECT_SIZE_BYTES_MAX} are allowed"
            raise TransactionRefused(f"object {item.key} has {size}")

    size_bytes = len(encode_transaction(transaction)) if encoded_bytes is None else encoded_bytes
    if size_bytes > TRANSACTION_SIZE_BYTES_MAX:
        raise _limit_error(size_bytes, "bytes", TRANSACTION_SIZE_BYTES_MAX)


def _limit_error(count: int, unit: str, count_max: int) -> TransactionRefused:
    return TransactionRefused(f"the transaction has {count} {unit}; {count_max} are allowed: split it")


def _fits(text: str, size_bytes_max: int) -> bool:
    """Return whether text is non-empty, encodable as UTF-8 (no lone surrogates) and within the size limit."""
    try:
        return 0 < len(text.encode()) <= size_bytes_max
    except UnicodeEncodeError:
        return False


class StoreFull(TransactionRefused):
    """A transaction would exceed the store's quota. Transactions that free space are still accepted."""

    def __init__(self, size_bytes: int, growth_bytes: int, size_bytes_max: int) -> None:
        super().__init__(
            f"the store is full: it holds {size_bytes} bytes, this would add {growth_bytes}, and {size_bytes_max} are "
            f"allowed; delete objects, or raise the limit: {RAISE_QUOTA}"
        )


class StoreQuota:
    """Enforces the store's size limit on the leader, counting transactions that are not yet applied."""

    def __init__(self, size_bytes_max: int = STORE_SIZE_BYTES_MAX) -> None:
        self.size_bytes_max = size_bytes_max
        self._reserved_bytes = 0

    @property
    def user_bytes_max(self) -> int:
        """The size up to which users may fill the store."""
        return int(USER_DATA_FRACTION * self.size_bytes_max)

    def reserve(self, store: Store, transaction: Transaction) -> int:
        """Reserve the bytes that a transaction adds and return them for `release`. Raises `StoreFull`."""
        growth_bytes = store_growth_bytes(store, transaction)
        # Always accept a transaction that adds nothing or only changes the quota. Never reserve a negative amount: a
        # shrinking transaction may still fail its comparisons, so the space that it would free is not available yet.
        if growth_bytes <= 0 or all(operation.key == QUOTA_KEY for operation in transaction.operations):
            return 0

        size_bytes = store.size_bytes + self._reserved_bytes
        adds_user_data = _adds_user_data(store, transaction)
        allowed_bytes = self.user_bytes_max if adds_user_data else self.size_bytes_max
        # Small status changes may exceed the quota, because a task must be marked for shutdown before it can be deleted
        # to free space.
        if size_bytes + growth_bytes > allowed_bytes:
            may_exceed_quota = not adds_user_data and _is_status_change(store, transaction)
            if not may_exceed_quota:
                raise StoreFull(size_bytes, growth_bytes, allowed_bytes)
        self._reserved_bytes += growth_bytes
        return growth_bytes

    def release(self, growth_bytes: int) -> None:
        """Release a reservation after its transaction was applied or abandoned."""
        self._reserved_bytes -= growth_bytes

    def nearly_full_warning(self, store: Store) -> str | None:
        """Return a warning for operators if the store is nearly full, otherwise None."""
        if store.size_bytes < NEARLY_FULL_FRACTION * self.size_bytes_max:
            return None
        return (
            f"the store holds {format_size(store.size_bytes)} of {format_size(self.size_bytes_max)}: from "
            f"{format_size(self.user_bytes_max)} on, deploys, pushes and job runs are refused; delete objects, or "
            f"raise the limit: {RAISE_QUOTA}"
        )


def _adds_user_data(store: Store, transaction: Transaction) -> bool:
    """Return whether a transaction is a deploy or writes other data of a user.

    A deploy is recognized by its write to a stack object. A key without an object kind is a user's own key.
    """
    for key, value in transaction.final_values().items():
        if value is None:
            continue  # a deletion
        kind = kind_of(key)
        is_new = store.size_bytes_of(key) == 0
        if kind is None:
            return True  # a user's own key
        is_deploy = kind.prefix == STACKS
        if is_deploy or (kind.is_user_data and is_new):
            return True
    return False


def _is_status_change(store: Store, transaction: Transaction) -> bool:
    """Return whether a transaction creates no object but an event, and grows none beyond `STATUS_CHANGE_BYTES`."""
    for key, value in transaction.final_values().items():
        kind = kind_of(key)
        if value is None or (kind is not None and kind.is_bounded):
            continue  # a deletion, or the event that tells of the change
        old_size_bytes = store.size_bytes_of(key)
        is_new = old_size_bytes == 0
        if is_new or object_size_bytes(key, value) > old_size_bytes + STATUS_CHANGE_BYTES:
            return False
    return True


def store_growth_bytes(store: Store, transaction: Transaction) -> int:
    """Return by how many bytes a transaction would grow the store if it succeeded. Negative if it shrinks."""
    growth_bytes = 0
    for key, value in transaction.final_values().items():
        growth_bytes += (0 if value is None else object_size_bytes(key, value)) - store.size_bytes_of(key)
    return growth_bytes
