"""The key-value state machine to which every peer applies the Raft log.

Rules:

- The state depends only on the applied transactions and their order.
- Transactions are atomic, and each one that changes something creates exactly one revision. Writing an unchanged value
  counts as a change (as in etcd). Deleting a missing key does not.
- If a transaction has several operations on one key, the last one wins.
- A retried request gets its earlier result and changes nothing, whether it succeeded or failed.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeVar

import msgpack
from msgspec import MsgspecError, Struct, convert

from swarmlet.cluster.store.codec import ClientRow, SnapshotHeader, UnreadableSnapshot, encode_snapshot_chunks
from swarmlet.cluster.store.history import ChangeHistory
from swarmlet.cluster.store.objects import (
    FAILED_COMPARES_MAX,
    Change,
    StoredObject,
    TransactionResult,
    object_digest,
    object_size_bytes,
    state_digest,
)
from swarmlet.cluster.store.requests import RequestDeduplicationTable
from swarmlet.model.chunked_bytes import SnapshotData, iter_chunks
from swarmlet.model.releases.versions import SNAPSHOT_FORMAT
from swarmlet.model.transaction import Transaction

T = TypeVar("T")
_Row = tuple[bytes, int, int, int]
"""A stored object as (value, created revision, modified revision, digest).

The garbage collector skips plain tuples of plain values. 100,000 class instances would cost it tens of milliseconds.
"""
# The positions of the fields in a `_Row`. All fields before `_DIGEST` are also those of a `StoredObject`.
_VALUE: Final = 0
_CREATED_REVISION: Final = 1
_MODIFIED_REVISION: Final = 2
_DIGEST: Final = 3


class StoreView(Struct, frozen=True):
    """An immutable point-in-time view of the store, made by a shallow copy."""

    applied_index: int
    revision: int
    _keys: list[str]
    _rows: dict[str, _Row]
    _requests: RequestDeduplicationTable

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Lazily yield the view's serialized snapshot in chunks."""
        header = SnapshotHeader(self.applied_index, self.revision, len(self._keys), len(self._requests))
        return encode_snapshot_chunks(
            header, (StoredObject(key, *self._rows[key][:_DIGEST]) for key in self._keys), self._requests
        )


class Store:
    """The in-memory key-value store that holds the cluster's replicated state."""

    def __init__(self) -> None:
        self.revision = 0
        self.applied_index = 0
        """The log index of the last applied transaction."""
        self.last_changes: list[Change] = []
        """The changes made by the last applied transaction."""
        self.size_bytes = 0
        """The total size of all objects, as counted by `object_size_bytes`."""
        self._rows: dict[str, _Row] = {}
        self._sorted_keys: list[str] = []
        self._requests = RequestDeduplicationTable()
        self._history = ChangeHistory()
        self._hash = 0
        """The sum of the digests of all objects, which is updated with every write (see `state_hash`)."""

    @property
    def object_count(self) -> int:
        """The number of keys in the store."""
        return len(self._rows)

    # Writing

    def apply(self, index: int, transaction: Transaction) -> TransactionResult:
        """Apply a committed transaction and return its result. `index` is its log index, which must increase."""
        assert index > self.applied_index, f"entry {index} comes after {self.applied_index} was applied"
        self.applied_index = index
        self.last_changes = []

        # A retried request gets its earlier result, and is not executed again.
        request = transaction.request
        if request is not None and (earlier := self._requests.earlier_result(request, self.revision)) is not None:
            return earlier

        result = self._execute(transaction)
        if request is not None:
            # Failures are recorded too. Otherwise a delayed duplicate of the request could succeed after the client has
            # been told that it failed.
            self._requests.record_result(request, result)
        return result

    def _execute(self, transaction: Transaction) -> TransactionResult:
        """Apply a transaction's writes as one new revision, unless one of its revision comparisons fails."""
        if transaction.compares:
            failed = [
                compare for compare in transaction.compares if self._modified_revision(compare.key) != compare.revision
            ]
            if failed:
                return TransactionResult(
                    succeeded=False, revision=self.revision, failed=tuple(failed[:FAILED_COMPARES_MAX])
                )

        revision = self.revision + 1
        changes = []
        for key, value in transaction.final_values().items():
            # A value of None deletes the key. Deleting a key that does not exist is not a change.
            if value is not None or key in self._rows:
                changes.append(Change(revision, key, value, transaction.reason))
                self._write(key, value, revision)
        if changes:
            self.revision = revision
            self.last_changes = changes
            self._history.record(changes)
        return TransactionResult(succeeded=True, revision=self.revision)

    def _modified_revision(self, key: str) -> int:
        row = self._rows.get(key)
        # No object has revision 0, so a comparison with 0 requires the key to be absent.
        return row[_MODIFIED_REVISION] if row else 0

    def _write(self, key: str, value: bytes | None, revision: int) -> None:
        """Set a key, or delete it if `value` is None, and update the store's size, hash and sorted key list."""
        existing = self._rows.get(key)
        if existing is not None:
            self.size_bytes -= object_size_bytes(key, existing[_VALUE])
            self._hash -= existing[_DIGEST]
        if value is None:
            del self._rows[key]
            del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        else:
            if existing is None:
                insort(self._sorted_keys, key)
            created_revision = existing[_CREATED_REVISION] if existing else revision
            self._put_row(key, value, created_revision, revision)

    def _put_row(self, key: str, value: bytes, created: int, modified: int) -> None:
        digest = object_digest(key, value, created, modified)
        self._rows[key] = (value, created, modified, digest)
        # A sum is independent of order, so a replica that loads a snapshot reaches the same hash.
        self._hash += digest
        self.size_bytes += object_size_bytes(key, value)

    # Reading

    def get(self, key: str) -> StoredObject | None:
        """Return the object stored under a key, or None."""
        row = self._rows.get(key)
        return StoredObject(key, *row[:_DIGEST]) if row else None  # all fields of the row except its digest

    def size_bytes_of(self, key: str) -> int:
        """Return how many bytes a key's object counts towards the store's size, or 0 if it is absent."""
        row = self._rows.get(key)
        return object_size_bytes(key, row[_VALUE]) if row else 0

    def scan(self, prefix: str, after: str | None = None, limit: int | None = None) -> list[StoredObject]:
        """Return the objects whose keys start with `prefix`, sorted by key.

        For pagination, `after` skips all keys up to and including that key, and `limit` caps the number of results.
        """
        objects: list[StoredObject] = []
        first = bisect_left(self._sorted_keys, prefix)
        if after is not None:
            first = max(first, bisect_right(self._sorted_keys, after))
        for position in range(first, len(self._sorted_keys)):
            key = self._sorted_keys[position]
            if not key.startswith(prefix) or len(objects) == limit:
                break
            objects.append(StoredObject(key, *self._rows[key][:_DIGEST]))  # all fields of the row except its digest
        return objects

    @property
    def compacted_revision(self) -> int:
        """The oldest revision that `changes_since` accepts."""
        return self._history.floor

    def changes_since(self, revision: int) -> list[Change]:
        """Return all changes after a revision, in order. Empty if this replica has not reached it.

        Raises:
            RevisionCompacted: If some of the changes are no longer kept.
        """
        return self._history.changes_since(revision)

    def state_hash(self) -> str:
        """Return a hash of all objects, remembered requests and the revision, for comparing replicas."""
        return state_digest(self.revision, self._hash, self._requests.hash)

    # Snapshots

    def _load_objects(self, objects: Iterable[StoredObject]) -> None:
        """Load objects from a snapshot, which must be in key order."""
        keys = self._sorted_keys
        for stored in objects:
            if keys and stored.key <= keys[-1]:
                raise UnreadableSnapshot(f"its objects are not in order at {stored.key!r}")
            keys.append(stored.key)
            self._put_row(stored.key, stored.value, stored.created_revision, stored.modified_revision)

    def _finish_restore(self, header: SnapshotHeader, clients: Iterable[ClientRow]) -> None:
        """Set the revision, log index and remembered client requests after a snapshot's objects were loaded."""
        self.revision = header.revision
        self.applied_index = header.applied_index
        self._requests = RequestDeduplicationTable(clients)
        self._history = ChangeHistory(floor=header.revision)

    def view(self) -> StoreView:
        """Return a point-in-time view that later transactions do not affect."""
        return StoreView(
            self.applied_index, self.revision, self._sorted_keys.copy(), self._rows.copy(), self._requests.copy()
        )

    def snapshot(self) -> bytes:
        """Serialize the whole store at once. For a large store, use `view` and its chunks instead."""
        return b"".join(self.view().snapshot_chunks())

    @classmethod
    def restore(cls, data: SnapshotData) -> "Store":
        """Create a store from a snapshot. Raises `UnreadableSnapshot`."""
        loader = SnapshotLoader()
        for chunk in iter_chunks(data):
            loader.feed(chunk)
        return loader.finish()


class SnapshotLoader:
    """Builds a store incrementally from snapshot chunks of any size. All errors are `UnreadableSnapshot`."""

    def __init__(self) -> None:
        self._store = Store()
        self._clients: list[ClientRow] = []
        self._header: SnapshotHeader | None = None
        self._unpacker = msgpack.Unpacker(max_buffer_size=0, use_list=False)  # 0 selects the largest buffer limit
        self._objects_left = 0
        self._clients_left = 0

    def feed(self, chunk: bytes) -> None:
        """Decode the next chunk of the snapshot."""
        try:
            self._unpacker.feed(chunk)
            for value in self._unpacker:
                self._load_value(value)
        except (msgpack.UnpackException, MsgspecError, ValueError, TypeError) as error:
            raise UnreadableSnapshot(" ".join(str(error).split()) or type(error).__name__) from error

    def finish(self) -> Store:
        """Return the restored store after the last chunk, checking that the snapshot was complete."""
        if self._header is None:
            raise UnreadableSnapshot("its header is missing")
        if self._objects_left or self._clients_left:
            raise UnreadableSnapshot(f"{self._objects_left} objects and {self._clients_left} clients are missing")
        self._store._finish_restore(self._header, self._clients)
        return self._store

    def _load_value(self, value: Any) -> None:
        """Load one top-level value of the snapshot: first the header, then lists of objects, then lists of clients."""
        if self._header is None:
            self._load_header(value)
        elif self._objects_left:
            self._store._load_objects(_convert_unpacked(value, tuple[StoredObject, ...]))
            self._objects_left -= len(value)
        else:
            self._clients += _convert_unpacked(value, tuple[ClientRow, ...])
            self._clients_left -= len(value)
        if self._objects_left < 0 or self._clients_left < 0:
            raise UnreadableSnapshot("it holds more data than its header declares")

    def _load_header(self, value: Any) -> None:
        version, *fields = value
        if version != SNAPSHOT_FORMAT:
            raise UnreadableSnapshot(f"its format is {version!r}, this version knows {SNAPSHOT_FORMAT}")
        self._header = SnapshotHeader(*fields)
        self._objects_left = self._header.objects
        self._clients_left = self._header.clients


def _convert_unpacked(value: Any, kind: type[T]) -> T:
    """Convert unpacked msgpack data to `kind`, keeping bytes as bytes. Raises `MsgspecError`."""
    return convert(value, kind, builtin_types=(bytes,))
